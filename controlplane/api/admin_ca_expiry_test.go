package api

import (
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/identity"
)

// TestBundleWarning checks that a federated bundle is reported only if its last CA certificate expires soon.
func TestBundleWarning(t *testing.T) {
	now := time.Now()
	soon, later := rootEnding(t, now.Add(20*day), identity.NewRoot).Raw, rootEnding(t, now.Add(40*day), identity.NewRoot).Raw
	if w := bundleWarning(view.TrustedDomain{Name: "bank.example", X509Authorities: [][]byte{soon}}, now); w.GetSubject() != "bank.example" {
		t.Errorf("with a root that expires soon: %v", w)
	}
	if w := bundleWarning(view.TrustedDomain{Name: "bank.example", X509Authorities: [][]byte{later, soon}}, now); w != nil {
		t.Errorf("with a successor: %v", w)
	}
}
