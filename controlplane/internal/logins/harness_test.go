package logins

import (
	"encoding/json"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/policy"
)

var corp = &policy.Provider{Name: "corp", Claims: map[string]policy.Claim{
	"groups": {Name: "groups", Path: []string{"groups"}, Kind: policy.ListClaim},
	"roles":  {Name: "roles", Path: []string{"realm", "roles"}, Kind: policy.WordsClaim},
	"level":  {Name: "level", Path: []string{"realm", "level"}, Kind: policy.NumberClaim},
	"aud":    {Name: "aud", Path: []string{"aud"}, Kind: policy.StringClaim},
}}

func decode(t testing.TB, object string) (claims map[string]any) {
	t.Helper()
	if err := json.Unmarshal([]byte(object), &claims); err != nil {
		t.Fatal(err)
	}
	return claims
}
