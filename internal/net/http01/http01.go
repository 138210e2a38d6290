// Package http01 describes the paths and responses of ACME's HTTP-01 challenges (RFC 8555, section 8.3).
package http01

import (
	"regexp"
	"strings"
)

// Prefix is the part of a challenge's path that precedes its token.
const Prefix = "/.well-known/acme-challenge/"

// PathExpr matches the path of a challenge, whose token has at least 128 bits.
const PathExpr = `/\.well-known/acme-challenge/` + tokenExpr

const tokenExpr = `[A-Za-z0-9_-]{22,256}`

var response = regexp.MustCompile(`^` + tokenExpr + `\.[A-Za-z0-9_-]{43}$`)

// IsResponse reports whether a text is a key authorization, which is a token, a dot, and the thumbprint of an account's key.
func IsResponse(text string) bool { return response.MatchString(text) }

// Response returns the key authorization for a list that has only the path of one challenge, and otherwise "".
func Response(paths []string, thumbprint string) string {
	if len(paths) == 1 {
		if token, ok := strings.CutPrefix(paths[0], Prefix); ok && IsResponse(token+"."+thumbprint) {
			return token + "." + thumbprint
		}
	}
	return ""
}
