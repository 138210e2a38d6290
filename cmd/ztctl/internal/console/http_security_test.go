package console

import (
	"compress/gzip"
	"errors"
	"io"
	"net/http"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"

	"google.golang.org/genproto/googleapis/api/annotations"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/console/consolev1"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func TestGuards(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	b := open(t, m.Contexts(m.Servers[0]))
	const session = "/console/v1/session"
	navigates := []string{"Sec-Fetch-Site", "cross-site", "Sec-Fetch-Mode", "navigate", "Authorization", ""}
	for _, c := range []struct {
		name, request, body string
		headers             []string
		want                int
	}{
		{name: "own page", request: "GET " + session, headers: []string{"Origin", "http://127.0.0.1:7480"}, want: 200},
		{name: "script", request: "GET " + session, headers: []string{"Sec-Fetch-Site", ""}, want: 200},
		{name: "forwarded port", request: "GET " + session, headers: []string{"Host", "localhost:9999", "Origin", "http://localhost:9999"}, want: 200},
		{name: "IPv6", request: "GET " + session, headers: []string{"Host", "[::1]:7480"}, want: 200},
		{name: "no token", request: "GET " + session, headers: []string{"Authorization", ""}, want: 401},
		{name: "no token for a forwarded route", request: "GET /v1alpha1/info", headers: []string{"Authorization", ""}, want: 401},
		{name: "shortened token", request: "GET " + session, headers: []string{"Authorization", "Bearer " + b.Token()[:10]}, want: 401},
		{name: "token elsewhere", request: "GET " + session + "?token=" + b.Token(), headers: []string{"Authorization", "", "Cookie", "token=" + b.Token()}, want: 401},
		{name: "other host", request: "GET " + session, headers: []string{"Host", "other.example:7480"}, want: 403},
		{name: "other host for the page", request: "GET /", headers: append([]string{"Host", "localhost.other.example"}, navigates...), want: 403},
		{name: "other port", request: "GET " + session, headers: []string{"Origin", "http://127.0.0.1:3000", "Sec-Fetch-Site", ""}, want: 403},
		{name: "other port without Origin", request: "GET " + session, headers: []string{"Sec-Fetch-Site", "same-site"}, want: 403},
		{name: "opaque origin", request: "POST /v1alpha1/can", headers: []string{"Origin", "null"}, want: 403},
		{name: "preflight", request: "OPTIONS " + session, headers: []string{"Origin", "http://other.example"}, want: 403},
		{name: "link to the page", request: "GET /service/shop/web", headers: navigates, want: 200},
		{name: "link to a call", request: "GET " + session, headers: navigates, want: 403},
		{name: "script tag on another site", request: "GET /app.js", headers: []string{"Sec-Fetch-Site", "cross-site"}, want: 403},
		{name: "POST to the page", request: "POST /", want: 403},
		{name: "method override", request: "POST /v1alpha1/tokens/x", headers: []string{"X-HTTP-Method-Override", "DELETE", "Content-Type", "application/x-www-form-urlencoded"}, want: 404},
		{name: "large body", request: "POST /v1alpha1/can", body: `{"caller": "` + strings.Repeat("a", maxRequestBytes) + `"}`, want: 400},
		{name: "control character", request: "GET /console/v1/service?name=a%1b", want: 400},
		{name: "invalid UTF-8", request: "GET /console/v1/service?name=%ff", want: 400},
		{name: "window out of range", request: "GET /console/v1/map?window=1s", want: 400},
		{name: "unknown route", request: "GET /console/v1/nothing", want: 404},
	} {
		method, target, _ := strings.Cut(c.request, " ")
		w := b.send(method, target, c.body, c.headers...)
		if w.Code != c.want {
			t.Errorf("%s: status %d, want %d: %s", c.name, w.Code, c.want, w.Body)
			continue
		}
		h := w.Header()
		if csp := h.Get("Content-Security-Policy"); strings.Contains(csp, "unsafe") || !strings.Contains(csp, "default-src 'none'") || !strings.Contains(csp, "frame-ancestors 'none'") ||
			h.Get("X-Content-Type-Options") != "nosniff" || h.Get("Referrer-Policy") != "no-referrer" || h.Get("Access-Control-Allow-Origin") != "" {
			t.Errorf("%s: headers %v", c.name, h)
		}
		if h.Get("Content-Type") == "application/json" && h.Get("Cache-Control") != "no-store" {
			t.Errorf("%s: the response may be cached", c.name)
		}
		if c.want != http.StatusOK && b.decode(w, nil).GetMessage() == "" {
			t.Errorf("%s: the error has no message", c.name)
		}
	}
	if other := open(t, m.Contexts(m.Servers[0])); other.Token() == b.Token() || len(b.Token()) < 26 {
		t.Errorf("the tokens %q and %q are predictable", b.Token(), other.Token())
	}
}

// neverCalled lists the methods that the console must not call, because they change the cluster, return secrets or
// are not needed.
var neverCalled = []string{
	"AcceptJournal", "AddAdmin", "Apply", "Backup", "Block", "ChangeCA", "CreateToken", "DeleteToken", "DemoteMember", "DeregisterInstance",
	"DropKey", "EndShadow", "GetKeys", "GetPublished", "ListLogins", "Login", "Logout", "PromoteMember", "ReadJournal", "ReadRefusals",
	"RemoveAdmin", "RemoveMember", "RenewAdmin", "RenewIntermediate", "Rollback", "RotateKey", "SetCredential", "TransferLeadership", "Unblock",
	"UndoCredential", "UnsetCredential", "RefreshCredential", "RenewCertificates", "EndSessions", "RevokeAccess", "WatchDocuments", "ListExpectedCalls", "CollectDecisions",
	"GetProxyConfig",
}

// TestAllowList sends a request to every route of the admin API with an admin's credential. It fails if a new method
// is not classified.
func TestAllowList(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	b := open(t, m.Contexts(m.Servers[0]))
	service := ztv1.File_zt_v1alpha1_admin_proto.Services().ByName("AdminService")
	for i := range service.Methods().Len() {
		method := service.Methods().Get(i)
		name := "/" + string(service.FullName()) + "/" + string(method.Name())
		if slices.Contains(readsForViews, name) == slices.Contains(neverCalled, path.Base(name)) {
			t.Errorf("list %s either in api_allowlist.go or in neverCalled", name)
		}
		rule := proto.GetExtension(method.Options(), annotations.E_Http).(*annotations.HttpRule)
		for verb, pattern := range map[string]string{"GET": rule.GetGet(), "POST": rule.GetPost(), "DELETE": rule.GetDelete()} {
			if pattern == "" {
				continue
			}
			w := b.send(verb, regexp.MustCompile(`{\w+}`).ReplaceAllString(pattern, "1"), "{}")
			if rejected := w.Code == http.StatusForbidden; rejected == slices.Contains(forwarded, name) {
				t.Errorf("%s %s: status %d: %s", verb, pattern, w.Code, w.Body)
			}
		}
	}
	if _, err := b.views.api.Apply(t.Context(), &ztv1.ApplyRequest{}); !errors.Is(err, errReadOnly) {
		t.Errorf("a view could call Apply: %v", err)
	}
	if _, err := b.views.api.Backup(t.Context(), &ztv1.BackupRequest{}); !errors.Is(err, errReadOnly) {
		t.Errorf("a view could call Backup: %v", err)
	}
}

func TestAssets(t *testing.T) {
	b := browser{&Server{assets: newAssets(testAssets)}, t}
	for target, want := range map[string]string{"/": "text/html", "/service/shop/web": "text/html", "/../console.go": "text/html", "/app.js": "text/javascript", "/gone.js": "application/json"} {
		if w := b.send("GET", target, ""); !strings.HasPrefix(w.Header().Get("Content-Type"), want) || (w.Code == http.StatusNotFound) != (target == "/gone.js") {
			t.Errorf("%s: status %d and type %q, want %s", target, w.Code, w.Header().Get("Content-Type"), want)
		}
	}
	w := b.send("GET", "/app.js", "", "Accept-Encoding", "br, gzip")
	if got := must(io.ReadAll(must(gzip.NewReader(w.Body)))); string(got) != string(testAssets["app.js"].Data) {
		t.Errorf("the compressed script is %q", got)
	}
	tag := w.Header().Get("ETag")
	if w := b.send("GET", "/app.js", "", "Accept-Encoding", "gzip", "If-None-Match", tag); w.Code != http.StatusNotModified {
		t.Errorf("status %d for an unchanged file", w.Code)
	}
	if w := b.send("GET", "/app.js", "", "Accept-Encoding", "gzip;q=0", "If-None-Match", tag); w.Code != http.StatusOK || w.Header().Get("Content-Encoding") != "" {
		t.Errorf("status %d and headers %v without gzip", w.Code, w.Header())
	}
}

// TestEmbeddedAssets checks that the server has a content type for every file that the build produces.
func TestEmbeddedAssets(t *testing.T) {
	b := browser{&Server{assets: newAssets(nil)}, t}
	for _, file := range must(embedded.ReadDir("assets")) {
		want := must(embedded.ReadFile("assets/" + file.Name()))
		if w := b.send("GET", "/"+file.Name(), ""); w.Body.String() != string(want) {
			t.Errorf("%s is not served; add its type to contentTypes", file.Name())
		}
	}
}

func TestListenOnRandomPort(t *testing.T) {
	addresses := map[string]bool{}
	for range 10 {
		l := must(Listen(""))
		addresses[l.Addr().String()] = true
		if !strings.HasPrefix(l.Addr().String(), "127.0.0.1:") {
			t.Errorf("the console listens on %s, want 127.0.0.1", l.Addr())
		}
		l.Close()
	}
	if len(addresses) == 1 {
		t.Errorf("ten consoles in a row listened on %v, want different ports", addresses)
	}
}

func TestListen(t *testing.T) {
	for _, address := range []string{":0", "0.0.0.0:0", "[::]:0", "192.0.2.1:0", "other.example:0", "localhost.other.example:0"} {
		if _, err := Listen(address); !errors.Is(err, ErrNotLoopback) {
			t.Errorf("%s: %v", address, err)
		}
	}
	l := must(Listen("localhost:0"))
	defer l.Close()
	for _, address := range []string{"7480", l.Addr().String()} {
		if _, err := Listen(address); err == nil {
			t.Errorf("%s was accepted", address)
		}
	}
}

func TestCompressedCall(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	b := open(t, m.Contexts(m.Servers[0]))
	w := b.send("GET", "/console/v1/session", "", "Accept-Encoding", "gzip")
	plain := must(io.ReadAll(must(gzip.NewReader(w.Body))))
	w.Body.Write(plain)
	var s consolev1.GetSessionResponse
	if b.decode(w, &s); s.Role != "admin" || s.TrustDomain != m.TrustDomain || s.Version != "1.2.3" || s.Staleness != nil {
		t.Errorf("the session is %v", &s)
	}
}
