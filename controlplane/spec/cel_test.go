package spec_test

import (
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// TestParseCEL checks that valid expressions are accepted, and checks their results for one request.
func TestParseCEL(t *testing.T) {
	vars := map[string]any{
		"request.method": "GET", "request.url_path": "/a/b", "request.query": "x=1", "request.host": "orders.shop.mesh",
		"request.headers": map[string]string{"x-team": "sre"}, "request.time": time.Date(2030, 1, 31, 18, 0, 0, 0, time.UTC),
		"connection.uri_san_peer_certificate": "spiffe://shop.example/ns/shop/sa/web",
	}
	for text, want := range map[string]bool{
		`true`:                      true,
		`request.method == "GET"`:   true,
		`request.method in ["PUT"]`: false,
		`request.headers["x-team"] == "sre" && !("x-none" in request.headers)`: true,
		`has(request.headers.accept) || request.headers["x-team"] != ""`:       true,
		`request.url_path.startsWith("/a/") && size(request.query) == 3`:       true,
		`request.time < timestamp("2030-01-31T18:00:01Z")`:                     true,
		`request.time - duration("1h") > timestamp("2030-01-31T17:00:00Z")`:    false,
		`request.time.getHours("Europe/Berlin") == 19 ? 1 + 2 == 3 : false`:    true,
		`request.time.getDayOfWeek() == 4`:                                     true,
		`connection.uri_san_peer_certificate.endsWith("/web")`:                 true,
	} {
		e, err := spec.ParseCEL(text)
		if err != nil {
			t.Errorf("%s: %v", text, err)
			continue
		}
		if got, err := e.Eval(vars); got != want || err != nil {
			t.Errorf("%s returned %v, %v", text, got, err)
		}
	}
}

// TestParseCELRefuses checks that invalid expressions are rejected with a short error message.
func TestParseCELRefuses(t *testing.T) {
	for name, text := range map[string]string{
		"parentheses": strings.Repeat("(", 1000) + "true" + strings.Repeat(")", 1000),
		"lists":       strings.Repeat("[", 1000),
		"ors":         strings.Repeat("true || ", 200) + "x",
		"length":      strings.Repeat(" ", 2100) + "true",
		"empty":       "",
		"loop":        `[1, 2].exists(x, x == 1)`,
		"index":       `[true][0]`,
		// Envoy's header map has more entries than the evaluator's map, and its lookups are case-insensitive.
		"all headers":      `size(request.headers) == 1`,
		"compared headers": `request.headers == request.headers`,
		"computed name":    `request.headers[request.method] == "a"`,
		"pseudo header":    `request.headers[":path"] == "/a?b"`,
		"credential":       `"authorization" in request.headers`,
		"upper case":       `request.headers["X-Team"] == "sre"`,
		"field":            `has(request.headers.x_team)`,
	} {
		if _, err := spec.ParseCEL(text); err == nil || strings.ContainsAny(err.Error(), "\n") || len(err.Error()) > 400 {
			t.Errorf("%s: %v", name, err)
		}
	}
}
