package policy

import (
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
)

// TestReadPath checks the canonical form of paths. An expected value of "" means that the path is denied.
func TestReadPath(t *testing.T) {
	for raw, want := range map[string]string{
		"/": "/", "/a": "/a", "/a/": "/a/", "/A": "/A", "//": "//", "/a//b": "/a//b", "/a/...": "/a/...", "/a/..b": "/a/..b",
		// Not a path.
		"": "", "a": "", "*": "", "?x": "", "http://h/a": "", `\a`: "", "/a#y": "", "/a?x#y": "", "/a b": "", "/\u00e9": "",
		// The query is removed without being parsed.
		"/a?": "/a", "/a?x=%2f%00": "/a", "/a?b?c": "/a", "/a?/../b": "/a",
		// Each character has exactly one encoding in the canonical form.
		"/%41%7e%2D": "/A~-", "/%40%3a%2B%3B": "/@:+;", "/%c3%A9%20": "/%C3%A9%20", "/{a}|[b]": "/%7Ba%7D%7C%5Bb%5D", "/100%25": "/100%25",
		// An application could interpret these as a different path.
		"/.": "", "/a/./b": "", "/a/..": "", "/../a": "", "/a/%2e%2E/b": "", "/a/.%2e": "", "/..;/a": "", "/a/.;x": "", "/a/..%3bx/b": "", "/a/%2e;": "",
		"/%00": "", "/%0a": "", "/%1F": "", "/%7f": "", "/%": "", "/%4": "", "/%zz": "", "/%%34%31": "",
		"/%2541": "", "/%25%34%31": "", "/%252e%252e/": "", "/%252f": "", "/%c0%ae": "", "/%C1%9c": "", "/%e0%80%af": "", "/%f0%80%80%af": "",
		`/a\..\b`: "", "/a%2f..%2Fb": "", "/a%5C.": "",
	} {
		got, open, ok := readPath(raw)
		if ok != (want != "") || got != want || ok && open != got {
			t.Errorf("%q: got %q, %q, %v, want %q", raw, got, open, ok, want)
		}
	}
	for raw, want := range map[string][2]string{
		"/a%2fb": {"/a%2Fb", "/a/b"}, `/a\b`: {"/a%5Cb", "/a/b"}, "/a%5cb?%2f": {"/a%5Cb", "/a/b"}, "/%2Fa/%2f": {"/%2Fa/%2F", "//a//"},
	} {
		if got, open, ok := readPath(raw); !ok || got != want[0] || open != want[1] {
			t.Errorf("%q: got %q, %q, %v, want %q", raw, got, open, ok, want)
		}
	}
}

// TestReadPathOnce checks that readPath is idempotent, so that a grant can use the path shown in a denial. It
// also checks that a path of ordinary characters is already canonical.
func TestReadPathOnce(t *testing.T) {
	part := rapid.SampledFrom([]string{"/", "/", ".", "..", "a", "b", "%2e", "%41", "%20", "%2f", "%", ";", `\`, "..;", "?", "~", "{", "%25"})
	rapidtest.Check(t, func(t *rapid.T) {
		raw := "/" + strings.Join(rapid.SliceOfN(part, 0, 12).Draw(t, "parts"), "")
		path, open, ok := readPath(raw)
		if !ok {
			return
		}
		if again, openAgain, ok := readPath(path); !ok || again != path || openAgain != open {
			t.Fatalf("%q becomes %q, which becomes %q", raw, path, again)
		}
		if sent, _, _ := strings.Cut(raw, "?"); !strings.ContainsAny(sent, `%\{`) && path != sent {
			t.Fatalf("%q becomes %q", raw, path)
		}
	})
}
