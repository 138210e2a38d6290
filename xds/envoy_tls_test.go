package xds_test

import (
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestNoPeers checks that an empty list of peers denies all clients. Envoy would allow all clients if the
// list were omitted.
func TestNoPeers(t *testing.T) {
	roots := map[string][]byte{td: []byte("roots")}
	nobody := xds.Peers(xdstest.GreeterConfig("127.0.0.1:1"), "tcp", roots)
	if m, err := nobody.Body.UnmarshalNew(); err != nil || !strings.Contains(string(stableJSON(t, m)), "match_typed_subject_alt_names") {
		t.Errorf("without a matcher: %v, %v", m, err)
	}
	other := xds.Peers(xdstest.GreeterConfig("127.0.0.1:1", "shop/web"), "other", roots)
	if nobody.Version == other.Version || nobody.Name == other.Name {
		t.Error("two ports share a secret")
	}
	if a, b := xds.Peers(xdstest.GreeterConfig("127.0.0.1:1", "shop/web", "shop/cart"), "tcp", roots), xds.Peers(xdstest.GreeterConfig("127.0.0.1:1", "shop/cart", "shop/web"), "tcp", roots); a.Version != b.Version {
		t.Error("the secret depends on the order of peers")
	}
}
