package xds

import (
	"testing"
	"time"
)

func TestPortThatDeniesRequestsRefusesNobody(t *testing.T) {
	t.Parallel()
	const caller = "spiffe://td.example/ns/shop/sa/web"
	for name, c := range map[string]struct {
		methods   []string
		refusable bool
	}{"the whole port": {nil, true}, "one method": {[]string{"GET"}, false}} {
		built, err := Build(&Config{
			TrustDomain: "td.example", Workload: "shop/db", ID: "spiffe://td.example/ns/shop/sa/db", MaxConnectionAge: time.Hour,
			Interception: Interception{Mode: InterceptMesh, Virtual: "240.77.0.0/16"},
			Inbound: []Inbound{{
				Name: "site", Port: 8080, Target: "127.0.0.1:8080", Protocol: HTTP, Hosts: []string{"db.shop.mesh"},
				Rules:     []Rule{{Grant: "shop/reads", Callers: Callers{IDs: []string{caller}}, Methods: c.methods}},
				Plaintext: []Plaintext{{Exception: "shop/all", CIDRs: []string{"10.0.0.0/24"}, Until: time.Date(2099, 1, 1, 0, 0, 0, 0, time.UTC)}},
			}},
		}, Instance{
			ID: "0123456789abcdef0123456789abcdef", Address: "10.0.0.1", Egress: "127.0.0.1", Secrets: FromAgent,
			Features: Features{Intercepts: true, InternalListeners: true, Transparent: true, CountsTraffic: true, ChecksListening: true},
		})
		if err != nil {
			t.Fatal(err)
		}
		// The rules need the admitted callers in both cases, in order to open the host's other IP family to them.
		ranges, _, refusable := ReadAdmitted((*built)[ExtensionType][MarksName("shop/db", "site")].Any(), time.Now())
		if len(ranges) != 1 || refusable != c.refusable {
			t.Errorf("with a Grant for %s, the port admits %v, and refusable is %t", name, ranges, refusable)
		}
	}
}
