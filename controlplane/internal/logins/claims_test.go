package logins

import (
	"encoding/json"
	"testing"

	"github.com/google/go-cmp/cmp"
)

func TestDeclaredClaims(t *testing.T) {
	claims := decode(t, `{"groups": ["a", "b", 3], "realm": {"roles": "x y", "level": 2, "secret": "s"}, "aud": "edge/other/wiki", "acr": "mfa", "phone": "1"}`)
	token := Token{Gateway: "edge/public", Host: "wiki", Provider: "corp", Claims: declaredClaims(corp, claims)}
	raw, _ := json.Marshal(token.payload())
	got, ok := parsePayload(raw)
	if !ok || got.Gateway != "edge/public" || got.Host != "wiki" {
		t.Fatalf("a provider's claim has changed the audience: %s", raw)
	}
	if diff := cmp.Diff(decode(t, `{"groups": ["a", "b", 3], "realm": {"roles": "x y", "level": 2}}`), got.Claims); diff != "" {
		t.Error(diff)
	}
}
