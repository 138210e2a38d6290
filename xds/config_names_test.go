package xds_test

import (
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/xds"
)

// TestGateKey pins the gate key format. Servers of different versions must compute the same keys, because a
// different key would reopen a closed gate.
func TestGateKey(t *testing.T) {
	const web = "spiffe://shop.example/ns/shop/sa/web"
	if got := xds.GateKey("shop/orders", "http", web); got != "zt.efad8251ad435fc9ec20bcb305b03ee1" {
		t.Errorf("got %s", got)
	}
	seen := map[string]bool{}
	for _, key := range []string{
		xds.GateKey("shop/orders", "http", web), xds.GateKey("shop/orders", "http2", web), xds.GateKey("shop/orders", "http", web+"2"),
		xds.GateKey("sho/porders", "http", web),
	} {
		if seen[key] || !strings.HasPrefix(key, "zt.") {
			t.Errorf("key %s is not unique, or does not begin with zt.", key)
		}
		seen[key] = true
	}
}
