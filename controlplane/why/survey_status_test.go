package why_test

import (
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/controlplane/internal/warnings"
	"github.com/ztmesh/ztmesh/controlplane/why"
)

// TestEveryWarningHasSeverity makes the author of a status warning decide whether it fails "ztctl check".
func TestEveryWarningHasSeverity(t *testing.T) {
	notFailing := []string{
		"backend-down", "backend-moved", "bundle-expires", "certificate-expiring", "certificate-renewal", "consent-missing", "credential-expiring",
		"destinations-unsupported", "documents-withheld", "exception-expires", "foreign-address", "gateway-old-envoy", "grant-expires",
		"instance-ca-missing", "listeners-draining", "login-refused", "login-unchecked", "network-unreachable", "oauth-tokens-revoked", "old-root-expires",
		"port-ranges-unsupported", "quota", "root-expires", "root-prepared", "route-bypassed", "routing-by-name", "routing-old-agents",
		"source-failing", "streams-unverified", "unusable-bundle", "unusable-ca", "unusable-keys", "virtual-range",
	}
	listed := slices.Concat(why.FailingWarnings, notFailing)
	slices.Sort(listed)
	if diff := cmp.Diff(warnings.Codes(), listed); diff != "" {
		t.Errorf("each code in the table of warnings must be in either failingWarnings or notFailing (-table +lists):\n%s", diff)
	}
}
