package xds_test

import (
	"testing"

	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestSocketOptionsStay checks that listeners have no new socket options. Envoy rejects an
// update that changes the socket options of a running listener.
func TestSocketOptionsStay(t *testing.T) {
	listeners := 0
	for _, r := range xdstest.MustBuild(t, serveAndCall()).All() {
		if r.Type != xds.ListenerType {
			continue
		}
		listeners++
		var l listenerv3.Listener
		if err := r.Any().UnmarshalTo(&l); err != nil {
			t.Fatal(err)
		}
		if l.GetEnableReusePort().GetValue() || l.TcpKeepalive != nil || l.SocketOptions != nil || l.TcpFastOpenQueueLength != nil || l.Transparent != nil || l.Freebind != nil {
			t.Errorf("%s has other socket options", r.Name)
		}
	}
	if listeners < 2 {
		t.Errorf("%d listeners", listeners)
	}
}
