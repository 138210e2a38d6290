package certcheck_test

import (
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/certcheck"
)

// TestKeySet checks that only the checked members of usable signing keys remain in a JWK Set.
func TestKeySet(t *testing.T) {
	const key = `{"kty":"OKP","crv":"Ed25519","x":"11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"}`
	set := func(keys ...string) string { return `{"keys":[` + strings.Join(keys, ",") + `]}` }
	for name, tt := range map[string]struct{ text, safe, problem string }{
		"other members":  {set(strings.Replace(key, "{", `{"x5c":[1e999],"n":"!",`, 1)), set(key), ""},
		"line break":     {set(strings.Replace(key, "11q", `1\n1q`, 1)), set(key), ""},
		"duplicate":      {set(key, key), set(key), ""},
		"encryption key": {set(`{"use":"enc","kty":7}`, key), set(key), ""},
		"one bad key":    {set(key, `{"kty":"oct"}`), set(key), `key 2: "kty" must be`},
		"only a bad key": {set(`{"kty":"oct"}`), certcheck.NoKeys, `key 1: "kty" must be`},
	} {
		safe, err := certcheck.KeySet(tt.text)
		wantProblem(t, name, err, tt.problem)
		if safe != tt.safe {
			t.Errorf("%s: proxies would receive %s", name, safe)
		}
	}
}
