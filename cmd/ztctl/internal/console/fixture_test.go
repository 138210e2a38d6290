package console

import (
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"path/filepath"
	"strings"
	"testing"
	"testing/fstest"
	"time"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/console/consolev1"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// browser sends requests to a console as its own page does.
type browser struct {
	*Server
	t testing.TB
}

var testAssets = fstest.MapFS{"index.html": {Data: []byte("<title>page</title>")}, "app.js": {Data: []byte(strings.Repeat("script;", 100))}}

// open starts a console with the current context of a contexts file.
func open(t testing.TB, contexts string) browser {
	return openWith(t, func() (*client.Client, error) { return client.Open(contexts, "", client.Options{}) })
}

func openWith(t testing.TB, connect func() (*client.Client, error)) browser {
	s := New(must(connect()), Config{
		Reconnect: connect, Hints: func(error) []string { return []string{"log in"} }, Flags: []string{"--context", "my prod"},
		Timeout: mesh.Patience, Version: "1.2.3", Assets: testAssets,
	})
	t.Cleanup(func() { s.Close() })
	return browser{s, t}
}

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// send sends a request. The headers are pairs of a name and a value, and an empty value removes a header.
func (b browser) send(method, target, body string, headers ...string) *httptest.ResponseRecorder {
	r := httptest.NewRequest(method, "http://127.0.0.1:7480"+target, strings.NewReader(body))
	r.Header.Set("Authorization", "Bearer "+b.Token())
	r.Header.Set("Sec-Fetch-Site", "same-origin")
	for i := 0; i < len(headers); i += 2 {
		switch name, value := headers[i], headers[i+1]; {
		case name == "Host":
			r.Host = value
		case value == "":
			r.Header.Del(name)
		default:
			r.Header.Set(name, value)
		}
	}
	w := httptest.NewRecorder()
	b.ServeHTTP(w, r)
	return w
}

// decode reads a response into the message, or returns the response's error.
func (b browser) decode(w *httptest.ResponseRecorder, into proto.Message) (failed *consolev1.Error) {
	b.t.Helper()
	if w.Code != http.StatusOK {
		failed = &consolev1.Error{}
		into = failed
	}
	if body := must(io.ReadAll(w.Body)); protojson.Unmarshal(body, into) != nil {
		b.t.Fatalf("status %d with the unexpected body %s", w.Code, body)
	}
	return failed
}

// try sends a GET request. The query is a list of names and values.
func (b browser) try(into proto.Message, path string, query ...string) *consolev1.Error {
	b.t.Helper()
	values := url.Values{}
	for i := 0; i < len(query); i += 2 {
		values.Set(query[i], query[i+1])
	}
	return b.decode(b.send(http.MethodGet, path+"?"+values.Encode(), ""), into)
}

// get is like try, but the request must succeed.
func get[M proto.Message](b browser, into M, path string, query ...string) M {
	b.t.Helper()
	if failed := b.try(into, path, query...); failed != nil {
		b.t.Fatalf("GET %s %q: %v", path, query, failed)
	}
	return into
}

// editorContexts adds an editor, and returns the path of the editor's contexts file.
func editorContexts(t *testing.T, m *mesh.Mesh, name, namespace string) string {
	key, csr := m.NewCSR()
	added := mesh.Retry(m, "an editor", func() (*ztv1.AddAdminResponse, error) {
		return m.Admin().AddAdmin(t.Context(), &ztv1.AddAdminRequest{Name: name, Role: "editor", Namespaces: []string{namespace}, Csr: csr})
	})
	all, path := &identity.Contexts{}, filepath.Join(t.TempDir(), "editor.yaml")
	x := must(client.NewContext(m.TrustDomain, []string{m.Servers[0].Addresses().Admin}, key, added.Chain, added.Roots))
	x.Name = "editor"
	all.Put(x)
	if err := identity.SaveContexts(path, all); err != nil {
		t.Fatal(err)
	}
	return path
}

// doc returns a spec document.
func doc(kind, name, spec string) string {
	namespace, name, _ := strings.Cut(name, "/")
	spec = strings.ReplaceAll(spec, "SOON", time.Now().Add(48*time.Hour).UTC().Format(time.RFC3339))
	return "---\n{apiVersion: ztmesh.dev/v1alpha1, kind: " + kind + ", metadata: {namespace: " + namespace + ", name: " + name + "}, spec: {" + spec + "}}\n"
}

const servesHTTP = "serves: [{name: http, port: 8443, protocol: http}]"
