// Package jwtscan finds the JWTs that an application could read from an Authorization header. It verifies nothing, so
// its results may only deny a request. Proxies do the same in xds/authz_block.lua.
package jwtscan

import (
	"encoding/base64"
	"encoding/json"
	"iter"
	"strings"
)

// Payloads returns the payload of each JWT in a header that names an issuer, both as sent and decoded. The scheme and
// the text around a JWT do not matter. Neither does white space within a JWT, because some JWT libraries ignore it.
func Payloads(header string) iter.Seq2[string, map[string]any] {
	return func(yield func(string, map[string]any) bool) {
		for part := range strings.FieldsFuncSeq(strings.Map(dropSpace, header), isDelimiter) {
			var claims map[string]any
			if text, err := base64.RawURLEncoding.DecodeString(part); err != nil || json.Unmarshal(text, &claims) != nil {
				continue
			}
			if _, issued := claims["iss"].(string); issued && !yield(part, claims) {
				return
			}
		}
	}
}

// dropSpace removes ASCII white space and all other characters that could be white space.
func dropSpace(r rune) rune {
	if r >= 0x80 || strings.ContainsRune(" \t\n\v\f\r", r) {
		return -1
	}
	return r
}

func isDelimiter(r rune) bool {
	return !strings.ContainsRune("ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_", r)
}
