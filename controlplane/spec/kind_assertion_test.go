package spec_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

func TestURLRequests(t *testing.T) {
	for _, tt := range []struct{ caller, request, problem string }{
		{"gateway", "GET https://shop.example:8443/a?b=c", ""},
		{"gateway", "https://Shop.Example.", ""},
		{"gateway", "wss://shop.example/a@b", ""},
		{"gateway", "GRPC https://shop.example/shop.v1.Stock/Get", ""},
		{"gateway", "GRPC https://shop.example/", "must have the form pkg.Service/Method"},
		{"gateway", "GET https://", "METHOD https://HOST/PATH"},
		{"gateway", "GET https://shop.example:0/", "from 1 to 65535"},
		{"gateway", "GET https://*.shop.example/", "must not be a wildcard"},
		{"gateway", "GET https://192.0.2.1/", "is an IP address"},
		{"gateway", "GET https://shop.example/a b", "must not contain a space"},
		{"gateway", "GET https://ada:hunter2@shop.example/", "must not contain a user name"},
		{"gateway", "TCP https://shop.example", "a tunnel has no URL"},
		{"workload", "GET https://shop.example/", "only a request through a gateway"},
	} {
		_, problems := spec.Parse([]spec.File{{Name: "a.yaml", Content: fmt.Appendf(nil,
			"{apiVersion: ztmesh.dev/v1alpha1, kind: Assertion, metadata: {namespace: shop, name: a}, spec: {tests: [{as: {%s: a}, request: %q, want: deny}]}}",
			tt.caller, tt.request)}})
		if got := fmt.Sprint(problems); (len(problems) == 0) != (tt.problem == "") || !strings.Contains(got, tt.problem) || strings.Contains(got, "hunter2") {
			t.Errorf("parsing %q: got the problems %s, want %q", tt.request, got, tt.problem)
		}
	}
}
