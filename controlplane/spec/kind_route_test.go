package spec_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// TestRouteExpressionLimits checks that no namespace can give a gateway expressions that Envoy rejects or loads slowly.
func TestRouteExpressionLimits(t *testing.T) {
	const head = "---\napiVersion: ztmesh.dev/v1alpha1\n"
	const others = head + `kind: Credential
metadata: {namespace: edge, name: wild}
spec: {hosts: ["*.corp.example"], certificate: {}}
` + head + `kind: EdgeGateway
metadata: {namespace: edge, name: public}
spec: {listeners: [{host: "*.corp.example", certificate: wild, namespaces: [shop]}]}
`
	var workloads, backends, large string
	for i := range 16 {
		workloads += fmt.Sprintf("%skind: Workload\nmetadata: {namespace: shop, name: w%d}\nspec: {serves: [{name: http, port: 8080, protocol: http}]}\n", head, i)
		backends += fmt.Sprintf("{service: w%d}, ", i)
	}
	for i := range 40 {
		large += fmt.Sprintf("{paths: [/%d/%s], to: [%s]}, ", i, strings.Repeat("a", 2000), backends)
	}
	path := func(n int) string { return "{paths: [/" + strings.Repeat("a", n-1) + "], to: [{service: w0}]}" }
	header := func(n int) string {
		return "{requestHeaders: {remove: [x" + strings.Repeat("-a", n) + "]}, to: [{service: w0}]}"
	}
	for name, tt := range map[string]struct {
		rules string
		want  []string
	}{
		"longest path":        {path(2048), nil},
		"path too long":       {path(2049), []string{"ZT1410"}},
		"most separators":     {header(8), nil},
		"too many separators": {header(9), []string{"ZT1417"}},
		"copies for backends": {large, []string{"ZT2859"}},
	} {
		route := head + "kind: EdgeRoute\nmetadata: {namespace: shop, name: web}\nspec: {gateways: [edge/public], hosts: [shop.corp.example], rules: [" + tt.rules + "]}\n"
		docs, problems := spec.Parse([]spec.File{{Name: "a.yaml", Content: []byte(others + workloads + route)}})
		var got []string
		for _, p := range spec.Join(problems, spec.Check(docs, "shop.example")) {
			got = append(got, p.Code)
		}
		if !slices.Equal(got, tt.want) {
			t.Errorf("%s: got the problems %v, want %v", name, got, tt.want)
		}
	}
}
