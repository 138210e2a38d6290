//go:build system

package software_test

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"mime"
	"mime/multipart"
	"net"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// clients lists the programs in testdata/clients and the executables that they require.
var clients = []struct {
	name     string
	programs []string
}{
	{"curl", []string{"curl"}},
	{"requests", []string{"python3"}},
	{"node", []string{"node"}},
	{"java", []string{"java"}},
	{"apache", []string{"java"}},
	{"go", nil},
	{"nginx", []string{"nginx", "curl"}},
	{"ab", []string{"ab"}},
}

// TestClients runs each HTTP client's typical requests against an application that echoes them.
// TestApplications covers database clients.
func TestClients(t *testing.T) {
	app := application{name: "echo", port: 8080, fails: true}
	w := newWorld(t, []application{app})
	l, err := net.Listen("tcp", w.boxes[app.name].at())
	check(t, err)
	srv := &http.Server{Handler: http.HandlerFunc(echo), Protocols: new(http.Protocols)}
	srv.Protocols.SetHTTP1(true)
	srv.Protocols.SetUnencryptedHTTP2(true)
	served := make(chan error)
	go func() { served <- srv.Serve(l) }()
	t.Cleanup(func() {
		srv.Close()
		if err := <-served; !errors.Is(err, http.ErrServerClosed) {
			t.Error(err)
		}
	})
	for _, c := range clients {
		t.Run(c.name, func(t *testing.T) {
			need(t, c.programs...)
			w.compare(t, app, "testdata/clients", c.name)
		})
	}
}

// echo responds with a description of the request. It omits hop-by-hop headers and the headers that proxies
// add.
func echo(w http.ResponseWriter, r *http.Request) {
	body, err := io.ReadAll(r.Body)
	if err != nil {
		return // the client has disconnected
	}
	switch r.URL.Path {
	case "/redirect":
		http.Redirect(w, r, "http://"+r.Host+"/redirected", http.StatusTemporaryRedirect)
		return
	case "/raw": // the request body is the raw response
		c, _, err := http.NewResponseController(w).Hijack()
		if err == nil {
			_, _ = c.Write(body)
			c.Close()
		}
		return
	case "/large":
		_, _ = w.Write(bytes.Repeat([]byte("0123456789abcdef"), 1<<20))
		return
	case "/headers":
		for i := range 150 {
			w.Header().Set(fmt.Sprintf("X-Number-%d", i), "")
		}
	case "/answer":
		h := w.Header()
		for name, values := range r.URL.Query() {
			h[http.CanonicalHeaderKey(name)] = values
		}
		status, _ := strconv.Atoi(h.Get("Status")) // WriteHeader panics if the status is missing
		h.Del("Status")
		w.WriteHeader(http.StatusEarlyHints)
		w.WriteHeader(status)
		return
	case "/private":
		if name, password, _ := r.BasicAuth(); name != "ann" || password != "secret" {
			w.Header().Set("WWW-Authenticate", `Basic realm="echo"`)
			w.WriteHeader(http.StatusUnauthorized)
		}
	case "/busy":
		w.Header().Set("Retry-After", "1")
		w.WriteHeader(http.StatusServiceUnavailable)
	}
	fmt.Fprintf(w, "%s %s at %s\n", r.Method, r.RequestURI, r.Host)
	kind, params, _ := mime.ParseMediaType(r.Header.Get("Content-Type"))
	if boundary := params["boundary"]; boundary != "" { // boundaries are random, so leave them out of the response
		r.Header.Set("Content-Type", kind)
		r.ContentLength = 0
		form, err := multipart.NewReader(bytes.NewReader(body), boundary).ReadForm(1 << 30)
		if err != nil {
			fmt.Fprintln(w, err)
			return
		}
		body = fmt.Append(nil, form.Value)
		for name, files := range form.File {
			fmt.Fprintln(w, "  file", name, files[0].Filename, files[0].Size)
		}
	}
	var names []string
	for name := range r.Header {
		switch name {
		case "X-Request-Id", "X-Forwarded-For", "X-Forwarded-Proto", "X-Forwarded-Client-Cert":
		case "Content-Length": // printed on the last line, because it may be either 0 or absent for an empty body
		case "Connection", "Keep-Alive", "Te", "Upgrade", "Http2-Settings":
		default:
			names = append(names, name)
		}
	}
	slices.Sort(names)
	for _, name := range names {
		fmt.Fprintf(w, "  %s: %q\n", name, r.Header[name])
	}
	if len(body) > 100 {
		body = fmt.Appendf(nil, "%d bytes, %x", len(body), sha256.Sum256(body))
	}
	fmt.Fprintf(w, "  length %d: %q\n", r.ContentLength, body)
}

// TestMain lets the test binary act as the Go client.
func TestMain(m *testing.M) {
	if url := os.Getenv("ZT_CLIENT_OF"); url != "" {
		if err := request(url); err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
		return
	}
	os.Exit(m.Run())
}

// request sends requests that are typical of Go programs.
func request(url string) error {
	for _, r := range []struct {
		method, path string
		body         io.Reader
	}{
		{"GET", "/plain?q=a+b&c=%C3%BC", nil},
		{"POST", "/redirect", strings.NewReader("sent again")},
		{"PUT", "/of/unknown/length", io.MultiReader(strings.NewReader(strings.Repeat("x", 1_000_000)))},
		{"DELETE", "/thing", nil},
		{"HEAD", "/thing", nil},
		{"", "/busy", nil},
		{"PROPFIND", "/folder/", nil},
	} {
		req, err := http.NewRequestWithContext(context.Background(), r.method, url+r.path, r.body)
		if err != nil {
			return err
		}
		req.Header.Set("Authorization", "bearer abc")
		req.Header["X-Empty"] = []string{""}
		resp, err := http.DefaultClient.Do(req)
		if err != nil {
			return err
		}
		body, err := io.ReadAll(resp.Body)
		if err = cmp.Or(err, resp.Body.Close()); err != nil {
			return err
		}
		fmt.Printf("%s %s %d\n%s", resp.Status, resp.Header.Get("Content-Type"), resp.ContentLength, body)
	}
	return nil
}
