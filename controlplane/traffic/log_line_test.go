package traffic_test

import (
	"testing"

	"github.com/google/go-cmp/cmp"
)

// TestDenialDetails checks that Envoy's details prove a denial, even if the log has no response flags and the status is not 403.
func TestDenialDetails(t *testing.T) {
	for details, want := range map[string]string{
		"rbac_access_denied_matched_policy[none]": "denied",
		"jwt_authn_access_denied{Jwt_is_expired}": "denied",
		"ext_authz_denied":                        "denied",
		"ext_authz_error":                         "denied",
		"upgrade_failed":                          "denied",
		"via_upstream":                            "allowed",
	} {
		line := `{"method":"GET","path":"/a","authority":"orders.shop.mesh","status":200,"details":"` + details + `"}`
		if diff := cmp.Diff([]string{"1: any GET orders:http /a " + want}, read(t, []byte(line))); diff != "" {
			t.Errorf("%s (-want +got):\n%s", details, diff)
		}
	}
}
