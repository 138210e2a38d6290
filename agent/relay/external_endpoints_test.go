package relay

import (
	"net/netip"
	"strings"
	"testing"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"

	"github.com/ztmesh/ztmesh/xds"
)

// fakeHosts is a HostResolver whose first lookup is pending until it has addresses.
type fakeHosts struct {
	addresses []netip.Addr
	watchers  int
}

func (f *fakeHosts) Watch(*xds.HostLookup) func() {
	f.watchers++
	return func() { f.watchers-- }
}

func (f *fakeHosts) Addresses(*xds.HostLookup) ([]netip.Addr, bool) {
	return f.addresses, f.addresses != nil
}

func (f *fakeHosts) Changed() <-chan struct{} { return nil }

// TestExternalEndpoints checks that a pending lookup withholds only its own endpoints, and that the server sees neither
// the relay's responses nor its versions.
func TestExternalEndpoints(t *testing.T) {
	var sent []*discoveryv3.DeltaDiscoveryResponse
	hosts := &fakeHosts{}
	e := &externalEndpoints{
		resolver: hosts, store: &store{}, watched: map[string]bool{}, hosts: map[string]*externalHost{},
		out: func(m *discoveryv3.DeltaDiscoveryResponse, _ []byte) error {
			sent = append(sent, m)
			return nil
		},
	}
	lookup := &xds.HostLookup{Host: "api.example", Port: 443, Addresses: []netip.Addr{netip.MustParseAddr("192.0.2.9")}}
	e.handle(&discoveryv3.DeltaDiscoveryRequest{ResourceNamesSubscribe: []string{"ext/api", "svc/orders"}})
	_ = e.write(&discoveryv3.DeltaDiscoveryResponse{TypeUrl: xds.EndpointType, Nonce: "1", Resources: []*discoveryv3.Resource{
		{Name: "ext/api", Version: "v1", Resource: lookup.Assignment("ext/api").ForZone("").Any()}, {Name: "svc/orders", Version: "v1"},
	}}, nil)
	_ = e.sendChanges()
	if len(sent) != 1 || sent[0].Nonce != "1" || len(sent[0].Resources) != 1 || sent[0].Resources[0].Name != "svc/orders" {
		t.Fatalf("during the first lookup: got %v, want one response with only svc/orders", sent)
	}

	hosts.addresses = []netip.Addr{netip.MustParseAddr("192.0.2.1")}
	_, _ = e.sendChanges(), e.sendChanges()
	if len(sent) != 2 || !strings.Contains(string(sent[1].Resources[0].Resource.Value), "192.0.2.1") {
		t.Fatalf("after the lookup: got %v, want one further response with the agent's address", sent)
	}
	if e.handle(&discoveryv3.DeltaDiscoveryRequest{ResponseNonce: sent[1].Nonce}) {
		t.Error("the ACK of the relay's own response is forwarded, want it dropped")
	}
	reconnect := &discoveryv3.DeltaDiscoveryRequest{InitialResourceVersions: map[string]string{"ext/api": sent[1].Resources[0].Version}}
	if e.handle(reconnect); reconnect.InitialResourceVersions["ext/api"] != "v1" {
		t.Errorf("the versions of a reconnecting Envoy: got %v, want the server's v1", reconnect.InitialResourceVersions)
	}
	combined := &discoveryv3.DeltaDiscoveryRequest{ResponseNonce: sent[1].Nonce, ResourceNamesUnsubscribe: []string{"ext/api"}}
	if !e.handle(combined) || combined.ResponseNonce != "" || hosts.watchers != 0 {
		t.Errorf("an ACK that also unsubscribes: got %v and %d watchers, want it forwarded without the nonce, and no watcher", combined, hosts.watchers)
	}
}
