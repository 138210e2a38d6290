package pathparam_test

import (
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/internal/pathparam"
)

func TestName(t *testing.T) {
	for segment, want := range map[string]string{
		":id": "id", "$id": "id", ":order_id": "order_id", ":order-id": "order-id", "$orderId": "orderId", ":metadata": "metadata",
		":id.json": "id", ":id(.:format)": "id", ":path+": "path",
		"": "", ":": "", "$": "", "id": "", "orders:batchGet": "", "@me": "", ":8080": "", "::1": "", ":x:": "", "$1": "", "a$id": "",
		"$metadata": "", "$Metadata": "", "$batch": "", "$value": "", "$everything": "", "$meta-add": "", "$discovery": "",
	} {
		if got := pathparam.Name(segment); got != want {
			t.Errorf("Name(%q) = %q, want %q", segment, got, want)
		}
	}
}
