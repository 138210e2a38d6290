package xds_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// testSessions checks that a gateway divides sessions among subsets, and that each session stays with its subset.
func (a *retriedApp) testSessions(t *testing.T) {
	affinities := map[string]xds.Affinity{"cookie": {Cookie: "session"}, "header": {Header: "x-session"}}
	sites := a.conf.Gateway.Ingress.Sites
	site := &sites[len(sites)-1]
	for port, affinity := range affinities {
		a.conf.Destinations = append(a.conf.Destinations, xds.Destination{
			Service: "shop/orders", Port: port, ID: id("shop/orders"), Protocol: xds.HTTP, Host: port + ".mesh", PortNumber: 8080, Affinity: affinity,
		})
		stable := xds.Backend{Service: "shop/orders", Port: port, Weight: 1, Anonymous: true}
		canary := stable
		stable.Without, canary.Subset = "canary", "canary"
		site.Rules = append(site.Rules, xds.SiteRule{Paths: xdstest.Patterns("/" + port), Backends: []xds.Backend{stable, canary}})
		a.c.set("i-edge-public", xds.Endpoints(xds.ClusterName(stable.Service, port), a.instances[:]),
			xds.Endpoints(stable.Cluster(), a.instances[:1]), xds.Endpoints(canary.Cluster(), a.instances[1:]))
	}
	a.update()
	for port := range affinities {
		ready := map[string]bool{}
		a.until(func() bool {
			if send, received := a.start("GET", "/"+port, ""); send().status == http.StatusOK {
				ready[received()[0]] = true
			}
			return len(ready) == 2
		})
		sessions := map[string]int{} // by instance
		for n := 0; n < 200 && (n < 8 || len(sessions) < 2); n++ {
			headers, first := []string{"X-Session", fmt.Sprint("user", n)}, ""
			for i := range 5 {
				send, received := a.start("GET", "/"+port, "", headers...)
				got := send().expect(t, http.StatusOK)
				instance := strings.Join(received(), " ")
				if i > 0 && instance != first {
					t.Fatalf("a session by %s moved from %s to %s", port, first, instance)
				} else if i > 0 {
					continue
				}
				first = instance
				for _, c := range (&http.Response{Header: got.header}).Cookies() {
					headers = append(headers, "Cookie", c.Name+"="+c.Value)
				}
			}
			sessions[first]++
		}
		if len(sessions) != 2 {
			t.Errorf("the sessions by %s went to %v, want both subsets", port, sessions)
		}
	}
}
