package apply

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func TestOpenStreams(t *testing.T) {
	base := document("Workload", "web", "") + document("Workload", "cart", "") +
		document("Workload", "orders", "serves: [{name: http, port: 80, protocol: http}, {name: live, port: 81, protocol: http, continuous: true}, {name: pg, port: 82, protocol: tcp}]") +
		document("Service", "pay", "external: {hosts: [a.example, b.example], port: 443}") +
		document("EdgeGateway", "public", "listeners: [{host: shop.example, certificate: c}], destinations: [{hosts: [c.example], ports: [443], namespaces: [shop]}]") +
		document("Service", "saas", "external: {hosts: [c.example], port: 443}") +
		document("Grant", "saas", "from: {gateways: [public], anonymous: true}, to: {services: [saas], paths: [/g, /h]}") +
		document("EdgeRoute", "site", "gateways: [public], hosts: [shop.example], rules: [{to: [{service: orders, port: http}]}]") +
		document("Grant", "http", "from: {workloads: [web, cart]}, to: {services: [orders], ports: [http, live], paths: [/a, /b]}") +
		document("Grant", "site", "from: {gateways: [public], anonymous: true}, to: {services: [orders], ports: [http], paths: [/c, /d]}") +
		document("Grant", "pg", "from: {workloads: [web]}, to: {services: [orders], ports: [pg]}, when: {sourceCIDRs: [10.0.0.0/8]}") +
		document("Grant", "pay", "from: {workloads: [web]}, to: {services: [pay], paths: [/e, /f]}")
	var changed []spec.Key
	for _, name := range []string{"http", "site", "pg", "pay"} {
		changed = append(changed, spec.Key{Kind: spec.KindGrant, Namespace: "shop", Name: name})
	}
	for name, tt := range map[string]struct{ old, replacement, outdated, want string }{
		"a wider Grant":                    {"/a, /b", "/a, /b, /x", "shop/orders", ""},
		"a further caller":                 {"[web, cart]", "[web, cart, orders]", "shop/orders", ""},
		"a caller whose gate closes":       {"[web, cart]", "[web]", "shop/orders", ""},
		"a narrower Grant":                 {"/a, /b", "/a", "", "shop/orders:http not-continuous"},
		"the same with an old callee":      {"/a, /b", "/a", "shop/orders", "shop/orders:http not-continuous, shop/orders:live proxy"},
		"a narrower Grant for a gateway":   {"/c, /d", "/c", "", "shop/orders:http waiting"},
		"the same with an old gateway":     {"/c, /d", "/c", "shop/public", "shop/orders:http proxy"},
		"a gateway's external service":     {"/g, /h", "/g", "", "shop/public:shop/saas waiting"},
		"fewer addresses for TCP":          {"10.0.0.0/8", "10.0.0.0/16", "", "shop/orders:pg tcp"},
		"a narrower external Grant":        {"/e, /f", "/e", "", ""},
		"the same with an old caller":      {"/e, /f", "/e", "shop/web", "shop/web:shop/pay proxy"},
		"a removed host and an old caller": {"a.example, ", "", "shop/web", "shop/web:shop/pay proxy"},
	} {
		before, after, now := indexOf(t, base), indexOf(t, strings.Replace(base, tt.old, tt.replacement, 1)), time.Now()
		e := effectOf(before, after)
		e.Revision, e.ClosedSets, e.lost = &logv1.Revision{When: timestamppb.New(now)}, after.ClosedSets(before, changed, now, now), e.findLostStreams
		e.Affected = []*ztv1.InstanceRef{{Workload: "shop/orders"}, {Workload: "shop/web"}, {Workload: "shop/public"}, {Workload: "shop/orders"}}
		var got []string
		for _, o := range e.OpenStreams(func(workload string) bool { return workload == tt.outdated }) {
			got = append(got, fmt.Sprint(o.Workload, ":", o.Port, o.ExternalService, " ", o.Cause))
		}
		if got := strings.Join(got, ", "); got != tt.want {
			t.Errorf("%s: got %q, want %q", name, got, tt.want)
		}
	}
}
