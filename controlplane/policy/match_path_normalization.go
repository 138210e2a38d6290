package policy

import (
	"fmt"
	"regexp"
	"strings"
)

// HealthPath is a reserved path. The callee's proxy responds to it directly, for any caller that may connect.
const HealthPath = "/.well-known/ztmesh/health"

// maxPath is the maximum length of a path that needs decoding. The query does not count toward the length.
// The limit exists because decoding is slow in the proxy.
const maxPath = 64 << 10

// readPath converts a request's raw :path to the canonical path that rules match against. The canonical path
// has no query and uses a single encoding for each character. Applications still receive the raw path
// unchanged.
//
// The second result is the canonical path with its encoded slashes and backslashes decoded, as some
// applications would read it. ok is false if the path is invalid, or if it is ambiguous because an
// application could interpret it differently than the rules do.
//
// readPath mirrors authz_path_normalization.lua in package xds. Envoy itself rejects fragments and, over HTTP/1.1,
// bytes that are not visible ASCII.
//
//	/%7Ebob/caf%c3%a9/{x}  → /~bob/caf%C3%A9/%7Bx%7D
//	/a%2fb                 → /a%2Fb, decoded /a/b
//	/a//b                  → /a//b, which is not /a/b
func readPath(raw string) (path, decoded string, ok bool) {
	if !strings.HasPrefix(raw, "/") {
		return "", "", false // "*", an absolute URL, or an empty path
	}
	if isPlain(raw) {
		return raw, raw, true
	}
	if !isSendable(raw) {
		return "", "", false
	}
	if raw, _, _ = strings.Cut(raw, "?"); isPlain(raw) {
		return raw, raw, true
	}
	if len(raw) > maxPath && strings.ContainsFunc(raw, func(c rune) bool { return c == ';' || c != '/' && !isPathByte(byte(c)) }) {
		return "", "", false
	}
	var out strings.Builder
	for i := 0; i < len(raw); {
		c, width, encoded := next(raw[i:])
		if c == '%' && !encoded {
			return "", "", false
		}
		if isPathByte(c) || c == '/' && !encoded {
			out.WriteByte(c)
		} else {
			fmt.Fprintf(&out, "%%%02X", c)
		}
		i += width
	}
	path = out.String()
	decoded = strings.ReplaceAll(strings.ReplaceAll(path, "%2F", "/"), "%5C", "/")
	if isAmbiguous(path) || decoded != path && isAmbiguous(decoded) {
		return "", "", false
	}
	return path, decoded, true
}

// isSendable reports whether Envoy accepts a :path.
func isSendable(raw string) bool {
	return strings.HasPrefix(raw, "/") && !strings.ContainsFunc(raw, func(c rune) bool { return c <= ' ' || c >= 0x7f || c == '#' })
}

// ambiguousPath stands for every ambiguous path when rules are matched. Because of its empty segment, only "/**" matches
// it, and every rule that excepts paths excludes it. No canonical path starts with it.
const ambiguousPath = "//./"

// matchedPath is like readPath, but returns ambiguousPath for an ambiguous path. It appends an encoded slash if the path
// has one.
func matchedPath(raw string) (path, decoded string, ok bool) {
	if path, decoded, ok = readPath(raw); ok || !isSendable(raw) {
		return path, decoded, ok
	}
	if raw, _, _ = strings.Cut(raw, "?"); encodedSlash.MatchString(raw) {
		return ambiguousPath + "%2F", ambiguousPath + "/", true
	}
	return ambiguousPath, ambiguousPath, true
}

var encodedSlash = regexp.MustCompile(`%2[Ff]|%5[Cc]|\\`)

// wasAmbiguous reports whether a result of matchedPath stands for an ambiguous path.
func wasAmbiguous(path string) bool { return strings.HasPrefix(path, ambiguousPath) }

// ambiguousHint explains the denial of an invalid or ambiguous path.
func ambiguousHint(raw string) string {
	return fmt.Sprintf("the path %q is rejected because an application could interpret it as a different path", raw)
}

// isPlain reports whether a path is its own canonical form for the simple reason that it has only slashes and
// unreserved characters, and no segment that starts with a dot.
func isPlain(path string) bool {
	for i := range len(path) {
		if !plainBytes[path[i]] {
			return false
		}
	}
	return !strings.Contains(path, "/.")
}

var plainBytes = func() (plain [256]bool) {
	for c := range plain {
		plain[c] = c == '/' || unreserved(byte(c))
	}
	return plain
}()

func isAmbiguous(path string) bool {
	return strings.ContainsAny(path, ".%") && ambiguous.MatchString(path+"/")
}

// ambiguous matches constructs that an application could interpret as a different path: dot segments (with or
// without parameters), control characters, double percent-encoding, and overlong UTF-8 encodings of ASCII
// characters.
var ambiguous = regexp.MustCompile(`/\.{1,2}[/;]|%[01]|%7F|%25[0-9A-Fa-f]{2}|%C[01]%[89AB]|%E0%[89]|%F0%8`)

// plainPath returns the request path that CEL expressions see. ok is false if HTTP servers could interpret
// the path in different ways. Such a path is withheld from expressions, because an expression might allow the
// request based on an interpretation that the application does not share.
func plainPath(raw string) (path string, ok bool) {
	path, decoded, ok := readPath(raw)
	return path, ok && path == decoded && !strings.Contains(path, "//") && !strings.Contains(path, ";")
}

// cleanPath returns a canonical path without its ";" parameters and repeated slashes. It keeps a final slash. Every
// pattern that matches a path also matches the result.
func cleanPath(path string) string {
	if !strings.Contains(path, ";") && !strings.Contains(path, "//") {
		return path
	}
	segments := strings.Split(path, "/")[1:]
	clean := "/" + strings.Join(cleanSegments(segments), "/")
	if clean != "/" && cleanSegments(segments[len(segments)-1:]) == nil {
		clean += "/"
	}
	return clean
}

// cleanSegments returns the segments without their parameters, and omits those that are then empty.
func cleanSegments(segments []string) (out []string) {
	for _, s := range segments {
		if s, _, _ = strings.Cut(s, ";"); s != "" {
			out = append(out, s)
		}
	}
	return out
}

// next returns the first character of s, decoding a %xx escape if present, and the number of bytes consumed.
func next(s string) (c byte, width int, encoded bool) {
	if s[0] == '%' && len(s) >= 3 {
		hi, ok1 := unhex(s[1])
		lo, ok2 := unhex(s[2])
		if ok1 && ok2 {
			return hi<<4 | lo, 3, true
		}
	}
	return s[0], 1, false
}

func unhex(c byte) (byte, bool) {
	switch {
	case c >= '0' && c <= '9':
		return c - '0', true
	case c >= 'a' && c <= 'f':
		return c - 'a' + 10, true
	case c >= 'A' && c <= 'F':
		return c - 'A' + 10, true
	}
	return 0, false
}

// unreserved reports whether c is an unreserved character (RFC 3986, section 2.3).
func unreserved(c byte) bool {
	return c >= 'a' && c <= 'z' || c >= 'A' && c <= 'Z' || c >= '0' && c <= '9' || strings.IndexByte("-._~", c) >= 0
}

// isPathByte reports whether c needs no encoding in a segment (pchar of RFC 3986, section 3.3).
func isPathByte(c byte) bool { return unreserved(c) || strings.IndexByte("!$&'()*+,;=:@", c) >= 0 }

// CanonicalPaths returns the canonical forms of a request path, all of which must match a rule for the rule
// to allow the request. A path with encoded slashes has two forms: one with the slashes encoded and one with
// them decoded. Other paths have one form. The result is nil if the path is invalid or ambiguous.
func CanonicalPaths(raw string) []string {
	switch path, decoded, ok := readPath(raw); {
	case !ok:
		return nil
	case decoded != path:
		return []string{path, decoded}
	default:
		return []string{path}
	}
}

// PathOf parses a path from a grant's paths list.
func PathOf(text string) Path { return newPath(text) }
