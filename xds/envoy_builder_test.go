package xds_test

import (
	"crypto/sha256"
	"encoding/hex"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestListenerVersions checks that a listener's version is the hash of its complete bytes for each of several addresses.
func TestListenerVersions(t *testing.T) {
	p, err := xds.Prepare(xdstest.RulesConfig("127.0.0.1:8080"), xdstest.Instance.HostFeatures())
	if err != nil {
		t.Fatal(err)
	}
	for _, address := range []string{"10.0.0.1", "10.0.0.2"} {
		in := xdstest.Instance
		in.Address = address
		resources, err := p.ForInstance(in)
		if err != nil {
			t.Fatal(err)
		}
		for name, l := range (*resources)[xds.ListenerType] {
			sum := sha256.Sum256(l.Any().GetValue())
			if want := hex.EncodeToString(sum[:16]); l.Version != want {
				t.Errorf("%s at %s: got version %s, want %s", name, address, l.Version, want)
			}
		}
	}
}
