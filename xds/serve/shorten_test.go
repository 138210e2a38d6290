package serve

import (
	"context"
	"fmt"
	"testing"
	"time"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/internal/wire/xdswire"
	"github.com/ztmesh/ztmesh/internal/zttest/adsclient"
	"github.com/ztmesh/ztmesh/xds"
)

// TestShortResponses checks that only a client that asks for the current encoding receives it, and that every client
// ends up with the same resource.
func TestShortResponses(t *testing.T) {
	port := xds.Inbound{Name: "db", Port: 5432, Target: "127.0.0.1:1", Protocol: xds.TCP}
	for i := range 2000 {
		port.GateSet = append(port.GateSet, fmt.Sprint("spiffe://test/ns/shop/sa/w", i))
	}
	config := &xds.Config{TrustDomain: "test", Workload: "shop/db", ID: "spiffe://test/ns/shop/sa/db", MaxConnectionAge: time.Minute, Inbound: []xds.Inbound{port}}
	p, err := xds.Prepare(config, xds.HostFeatures{})
	if err != nil {
		t.Fatal(err)
	}
	resources := p.WithListeners(nil)
	gate := resources.Get(xds.ExtensionType, xds.GateName("shop/db", "db"))
	s := newServer(t)
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	for _, version := range []string{"", "future", xdswire.Version} {
		instance := "db" + version
		stream, err := adsclient.Open(metadata.AppendToOutgoingContext(ctx, xdswire.Header, version), s.dial("node/"+instance), instance)
		c := &client{stream, t}
		c.must(err)
		c.subscribe(xds.ExtensionType, gate.Name)
		s.await(instance)
		s.SetResources(1, map[string]*xds.Resources{instance: resources})
		m, err := c.Recv()
		c.must(err)
		size := proto.Size(m)
		changed, err := xdswire.Restore(m)
		c.must(err)
		if want := version == xdswire.Version; changed != want || size < proto.Size(m)/20 != want {
			t.Errorf("version %q: received %d of %d bytes", version, size, proto.Size(m))
		}
		if got := m.Resources[0]; got.Version != gate.Version || m.SystemVersionInfo != gate.Version || !proto.Equal(got.Resource, gate.Any()) {
			t.Errorf("version %q: the restored gate differs", version)
		}
	}
}
