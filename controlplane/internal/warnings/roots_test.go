package warnings

import (
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/identity"
)

// rootEnding returns the certificate of a ten-year root that expires at the given time.
func rootEnding(t *testing.T, end time.Time) []byte {
	t.Helper()
	root, err := identity.NewRoot("shop.example", identity.Signing{
		Now: func() time.Time { return end.Add(-identity.RootLife) }, Log: func(identity.Issuance) error { return nil },
	})
	if err != nil {
		t.Fatal(err)
	}
	return root.Certificate().Raw
}

// TestBundleWarning checks that a federated bundle is reported only if its last CA certificate expires soon.
func TestBundleWarning(t *testing.T) {
	now := time.Now()
	soon, later := rootEnding(t, now.Add(20*day)), rootEnding(t, now.Add(40*day))
	if w := bundleWarning(view.TrustedDomain{Name: "bank.example", X509Authorities: [][]byte{soon}}, now); w.GetSubject() != "bank.example" {
		t.Errorf("with a root that expires soon: %v", w)
	}
	if w := bundleWarning(view.TrustedDomain{Name: "bank.example", X509Authorities: [][]byte{later, soon}}, now); w != nil {
		t.Errorf("with a successor: %v", w)
	}
}
