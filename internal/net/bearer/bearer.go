// Package bearer checks the static bearer tokens that protect the metrics ports of servers and agents.
package bearer

import (
	"crypto/sha256"
	"crypto/subtle"
	"fmt"
	"strings"

	"github.com/ztmesh/ztmesh/internal/disk/textfile"
)

// minToken is the minimum length of a token. Attempts are not rate limited, so a token must be too long to guess.
const minToken = 16

// Read returns the token in a file, without surrounding white space. Its errors include the fix.
func Read(file string) (string, error) {
	const fix = `to create a token, run "openssl rand -hex 32" and save the output in that file`
	text, err := textfile.Read(file)
	if err != nil {
		return "", fmt.Errorf("%w; %s", err, fix)
	}
	token := strings.TrimSpace(string(text))
	if len(token) < minToken || strings.ContainsFunc(token, func(r rune) bool { return r <= ' ' || r > '~' }) {
		return "", fmt.Errorf("%s must contain one token of at least %d printable ASCII characters; %s", file, minToken, fix)
	}
	return token, nil
}

// Matches reports whether the value of an Authorization header has the token.
func Matches(authorization, token string) bool {
	scheme, shown, _ := strings.Cut(authorization, " ")
	// Comparing hashes also hides the token's length.
	got, want := sha256.Sum256([]byte(strings.TrimSpace(shown))), sha256.Sum256([]byte(token))
	return subtle.ConstantTimeCompare(got[:], want[:]) == 1 && strings.EqualFold(scheme, "Bearer")
}
