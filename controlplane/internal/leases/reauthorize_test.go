package leases

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/leasecall"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
)

// TestReservedAddresses checks that a tunnel to an external service lasts only as long as the Exceptions that it may need.
func TestReservedAddresses(t *testing.T) {
	exception := func(service, peers string, hour int) string {
		return fmt.Sprintf("{finding: reserved-address, subject: shop/%s, peers: [%s], owner: o, reason: r, until: '2000-01-01T%02d:00:00Z'}", service, peers, hour)
	}
	synctest.Test(t, func(t *testing.T) {
		b := newBed(t)
		b.apply(map[string]string{
			"EdgeGateway edge/public": "{" + listener + ", login: {provider: corp, host: login.corp.example, client: edge}, " +
				"destinations: [{hosts: [db.example], addresses: [127.0.0.0/24, 10.0.0.0/24], ports: [22], namespaces: [shop]}]}",
			"Service shop/fleet":   "{external: {addresses: [127.0.0.0/24, 10.0.0.0/24], port: 22, tls: {passthrough: true}}}",
			"Service shop/db":      "{external: {hosts: [db.example], port: 22, protocol: tcp, tls: {passthrough: true}}}",
			"Grant shop/ssh":       "{" + fmt.Sprintf(users, "") + ", to: {services: [fleet, db]}}",
			"Exception shop/fleet": exception("fleet", "127.0.0.0/24", 3), "Exception edge/fleet": exception("fleet", "127.0.0.0/8", 2),
			"Exception shop/db": exception("db", "127.0.0.0/24", 1), "Exception edge/db": exception("db", "127.0.0.0/8", 2),
		})
		tunnel := func(service, server string) *edgev1.Lease {
			return &edgev1.Lease{
				Started: timestamppb.Now(), Service: "shop/" + service, Port: spec.ExternalPort, Kind: leasecall.Tunnel, LoginToken: b.login("anna", service+".shop.mesh"),
				Headers: []*edgev1.LeaseHeader{{Name: leasecall.TargetHostHeader, Value: []byte(server)}, {Name: leasecall.TargetPortHeader, Value: []byte("22")}},
			}
		}
		a := b.connect(public, &edgev1.HoldLeasesRequest{})
		a.open(map[string]*edgev1.Lease{
			"one": tunnel("fleet", "127.0.0.1"), "two": tunnel("fleet", "127.0.0.2"), "ordinary": tunnel("fleet", "10.0.0.1"), "name": tunnel("db", "db.example"),
		})
		a.want("one=route@02:00:00 two=route@02:00:00 name=route@01:00:00")
		b.apply(map[string]string{"Exception shop/fleet": exception("fleet", "127.0.0.1/32", 3), "Exception shop/db": exception("db", "127.0.0.0/16", 4)})
		a.want("one=route@02:00:00 two=route name=route@02:00:00")
		unseen := tunnel("db", "db.example") // like the lease of an agent that has lost its server
		time.Sleep(time.Second)
		b.apply(map[string]string{"Exception shop/fleet": "", "Exception shop/db": ""})
		a.open(map[string]*edgev1.Lease{"late": tunnel("fleet", "127.0.0.1"), "resolved-later": tunnel("db", "db.example"), "unseen": unseen})
		a.want("one=route two=route name=route late=route unseen=route")
	})
}
