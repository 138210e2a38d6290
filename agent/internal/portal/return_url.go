package portal

import (
	"bytes"
	"compress/flate"
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"io"
	"net/url"
	"path"
	"strings"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

// An attempt travels in the provider's state parameter, whose length providers limit. A long return address waits in a
// cookie instead, and the attempt holds the path and a hash of the whole address.
const (
	maxInlineTarget = 1000
	maxTarget       = 32 << 10
	maxParked       = 3800
	parkedSeconds   = 3600
	parkedMark      = "#\x00" // parseTarget accepts no such address
)

func hashOf(target string) string {
	sum := sha256.Sum256([]byte(target))
	return base64.RawURLEncoding.EncodeToString(sum[:9])
}

// park returns the form of a return address that an attempt can hold.
func (r *request) park(target string) string {
	if len(target) <= maxInlineTarget {
		return target
	}
	var packed bytes.Buffer
	const level = 7                         // the faster levels leave text uncompressed if it has few repetitions
	w, _ := flate.NewWriter(&packed, level) // the level is valid
	_, _ = io.WriteString(w, target)        // writing to a buffer cannot fail
	w.Close()
	if value := base64.RawURLEncoding.EncodeToString(packed.Bytes()); len(value) <= maxParked {
		r.setCookie(targetCookie, value, parkedSeconds)
	}
	return shortTarget(target) + parkedMark + hashOf(target)
}

// shortTarget returns a return address that fits in another address. It drops the query, and then the path, if necessary.
func shortTarget(target string) string {
	for _, short := range []string{target, pathOf(target)} {
		if len(short) <= maxInlineTarget {
			return short
		}
	}
	return "/"
}

// unpark reverses park. If the cookie is missing or belongs to another tab, it returns only the path.
func (r *request) unpark(held string) string {
	target, hash, parked := strings.Cut(held, parkedMark)
	if parked {
		packed := base64.NewDecoder(base64.RawURLEncoding, strings.NewReader(r.cookie(targetCookie)))
		if whole, err := io.ReadAll(io.LimitReader(flate.NewReader(packed), maxTarget)); err == nil && hashOf(string(whole)) == hash {
			target = string(whole)
			r.clearCookie(targetCookie)
		}
	}
	if target, ok := parseTarget(target); ok {
		return target
	}
	return "/"
}

// parseTarget checks the path, query and fragment at which a browser continues. It returns them in a form that stays on
// the current host in every browser. An empty target stands for the root.
func parseTarget(target string) (string, bool) {
	if target == "" {
		return "/", true
	}
	// Browsers read "//x" and "/\x" as another host, and they remove tabs and newlines first.
	if target[0] != '/' || strings.HasPrefix(target, "//") || strings.HasPrefix(target, `/\`) {
		return "", false
	}
	var out strings.Builder
	for i := range len(target) {
		switch c := target[i]; {
		case c < ' ' || c == 0x7f:
			return "", false
		case c == ' ' || c > 0x7f:
			fmt.Fprintf(&out, "%%%02X", c)
		default:
			out.WriteByte(c)
		}
	}
	if isLoginStep(pathOf(target)) {
		return "/", true
	}
	return out.String(), true
}

func pathOf(target string) string {
	if i := strings.IndexAny(target, "?#"); i >= 0 {
		return target[:i]
	}
	return target
}

// isLoginStep reports whether a path may lead to a step of a login, to which a login must not return.
func isLoginStep(raw string) bool {
	decoded, err := url.PathUnescape(raw)
	if err != nil {
		decoded = strings.NewReplacer("%2e", ".", "%2E", ".").Replace(raw)
	}
	clean := path.Clean(strings.ReplaceAll(decoded, `\`, "/")) + "/"
	for _, step := range []string{logintoken.LoginPath, startPath, finishPath, logintoken.CallbackPath, logintoken.DeniedPath, logintoken.RefreshPath, signOutPath, logintoken.CLILoginPath} {
		if strings.HasPrefix(clean, step) {
			return true
		}
	}
	return false
}
