package plan_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

func TestRoutesThatShareAHost(t *testing.T) {
	const (
		api = "EdgeRoute shop/api {gateways: [edge/public], hosts: [shop.corp.example], requestsPerMinute: 60, rules: [{paths: [/api/**], to: [{service: stock}]}]}"
		web = "EdgeRoute shop/orders {gateways: [edge/public], hosts: [shop.corp.example], rules: [{paths: [/api/old], to: [{service: orders}]}, {to: [{service: orders}]}]}"
	)
	base := withGateway(web, "Grant shop/g {from: {gateways: [edge/public], anonymous: true}, to: {services: [orders], methods: [GET]}}")
	retried := strings.Replace(api, "to:", "timeout: 3s, retry: {attemptTimeout: 1s}, to:", 1)
	for name, tt := range map[string]struct{ before, after, want []string }{
		"added": {nil, []string{api}, []string{
			"- gateway edge/public > orders: GET /api/** at https://shop.corp.example; except /api/old",
			"Calls to shop.corp.example on edge/public (/api/**; except /api/old) go to rule 1 of EdgeRoute shop/api instead of rule 2 of EdgeRoute shop/orders.",
			"The routing of shop.corp.example on edge/public gains /api/** to shop/stock:rpc (EdgeRoute shop/api). Some of its requests need no user.",
			"The rate limit of shop.corp.example on edge/public is added: 60 requests per minute (EdgeRoute shop/api).",
		}},
		"deleted": {[]string{api}, nil, []string{
			"+ gateway edge/public > orders: GET /api/** at https://shop.corp.example; except /api/old",
			"Calls to shop.corp.example on edge/public (/api/**; except /api/old) go to rule 2 of EdgeRoute shop/orders instead of rule 1 of EdgeRoute shop/api.",
			"The routing of shop.corp.example on edge/public loses /api/** to shop/stock:rpc (EdgeRoute shop/api). Some of its requests need no user.",
			"The rate limit of shop.corp.example on edge/public is removed.",
		}},
		"retries": {[]string{api}, []string{retried}, []string{
			"The routing of shop.corp.example on edge/public has /api/** to shop/stock:rpc, timeout 3s, up to 2 retries (after 502, 503, 504, 1s; backoff 25ms; budget 20%) " +
				"(EdgeRoute shop/api) instead of /api/** to shop/stock:rpc (EdgeRoute shop/api). Some of its requests need no user.",
		}},
	} {
		p, plain := makePlan(t, slices.Concat(base, tt.before), slices.Concat(base, tt.after)), func(s string) string { return s }
		if diff := cmp.Diff(tt.want, slices.Concat(lines(p), p.RerouteLines(plain), p.EdgeLines(plain))); diff != "" {
			t.Errorf("%s (-want +got):\n%s", name, diff)
		}
	}
}
