package console

import (
	"fmt"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/console/consolev1"
	"github.com/ztmesh/ztmesh/controlplane/explain"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestProposals checks the grants that are proposed for forbidden and unusual requests.
func TestProposals(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	m.Submit(doc("Workload", "shop/web", "") + doc("Workload", "shop/orders", servesHTTP) +
		doc("Assertion", "shop/no-deletes", "tests: [{as: {workload: web}, request: DELETE orders /orders/7, want: deny}]"))
	b := open(t, m.Contexts(m.Servers[0]))
	explanation := func(method, path string) *consolev1.ExplainDenialResponse {
		d := &ztv1.Denial{Caller: "spiffe://shop.example/ns/shop/sa/web", Service: "shop/orders", Port: "http", Method: method, Path: path, Reason: "default"}
		return get(b, &consolev1.ExplainDenialResponse{}, "/console/v1/explanation", explanationQuery(d)...)
	}

	x := explanation("DELETE", "/orders/7")
	if strings.Contains(fmt.Sprint(x.Notes), explain.NoteInvalid) {
		t.Errorf("the notes repeat the conflict: %q", x.Notes)
	}
	fixes := map[string]*consolev1.Fix{"explanation": x.Fix}
	for question, request := range map[string]string{"can": "DELETE shop/orders /orders/7", "why": "DELETE http://orders.shop.mesh/orders/7"} {
		resp := &consolev1.CheckAccessResponse{}
		body := fmt.Sprintf(`{"question": %q, "caller": "shop/web", "request": %q}`, question, request)
		if failed := b.decode(b.send("POST", "/console/v1/check", body), resp); failed != nil {
			t.Fatalf("%s: %v", question, failed)
		}
		fixes[question] = resp.Fix
	}
	for source, fix := range fixes {
		if !strings.Contains(fmt.Sprint(fix.GetConflicts()), "no-deletes") {
			t.Errorf("the fix from %s does not name the Assertion that it breaks: %v", source, fix)
		}
	}

	for _, path := range []string{"/a\tb", "/a\x1b[2J", "/a\u0085b", "/a\nEOF", "/a\u202eb"} {
		x := explanation("GET", path)
		if command := strings.ReplaceAll(x.Fix.GetCommand(), "\n", ""); x.Record.Path != path || !isText(command) {
			t.Errorf("the explanation for %q is %v", path, x)
		}
	}
}
