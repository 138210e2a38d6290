package e2e_test

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"math/big"
	"net"
	"net/http"
	"net/url"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"golang.org/x/sync/errgroup"

	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/xds"
)

// publicSpec allows web to call the public paths of orders with any method.
const publicSpec = `apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: orders}
spec: {serves: [{name: http, port: 8080, protocol: http, target: %q, hosts: [www.shop.example]}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: public}
spec: {from: {workloads: [web]}, to: {services: [orders], paths: [/public/**]}}
`

const webID = "spiffe://shop.example/ns/shop/sa/web"

// TestAdvisories sends raw requests that have bypassed other proxies to an Envoy proxy configured by the
// control plane.
func TestAdvisories(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	app := newRecordingApp(t, m)
	m.Apply(fmt.Sprintf(publicSpec, app.target))
	a := advisories{in: m.Run("shop/orders"), caller: m.Run("shop/web"), as: m.EnrolAgent("shop/web").SVID, app: app}
	reach := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	m.Until("web reaches orders", func() bool {
		got, err := a.caller.Call(reach, http.MethodGet, orders, "/public/a")
		return err == nil && got.Status == 200
	})
	t.Run("CVE-2023-27487 forged identity headers", a.forgedHeaders)
	t.Run("CVE-2023-27487 orders to the proxy", a.forgedOrders)
	t.Run("CVE-2025-64763 smuggled requests", a.smuggled)
	t.Run("CVE-2020-25017 repeated and foreign fields of HTTP2", a.fields)
	t.Run("CVE-2026-50149 CVE-2021-31921 server names", a.serverNames)
	t.Run("CVE-2022-21657 issued by who may not", a.issuedByLeaf)
	t.Run("CVE-2023-44487 rapid reset", a.rapidReset)
}

type advisories struct {
	in, caller *mesh.Instance // the instances of orders and web
	as         *tls.Certificate
	app        *recordingApp
}

// forgedHeaders checks that a client cannot send the application any header that only proxies may set. It
// sends the request both directly to the callee's proxy and through the caller's proxy.
func (a *advisories) forgedHeaders(t *testing.T) {
	forged := []string{
		"X-Forwarded-Client-Cert: By=x;URI=spiffe://shop.example/ns/shop/sa/admin",
		"x-forwarded-client-cert: URI=spiffe://shop.example/ns/shop/sa/admin",
	}
	for _, name := range []string{
		"original-path", "internal", "external-address", "upstream-rq-timeout-ms", "expected-rq-timeout-ms", "retry-on", "max-retries",
		"force-trace", "decorator-operation", "ip-tags", "hedge-on-per-try-timeout", "upstream-alt-stat-name",
		"downstream-service-cluster", "downstream-service-node",
	} {
		forged = append(forged, "X-Envoy-"+name+": forged")
	}
	// These headers can cause a web framework to handle a different path or method than the one that was
	// authorized.
	for _, name := range []string{"Original-Url", "Rewrite-Url", "Http-Method", "Http-Method-Override", "Method-Override"} {
		forged = append(forged, "X-"+name+": /admin")
	}
	request := mesh.Request("GET", orders, "/public/a", forged...)
	direct := a.in.Raw(8080, a.as, request)
	conn, err := net.Dial("tcp", a.caller.At(xds.EgressPort))
	check(t, err)
	defer conn.Close()
	check(t, conn.SetDeadline(time.Now().Add(mesh.Patience)))
	through, err := mesh.Exchange(conn, request)
	check(t, err)
	for way, got := range map[string]mesh.Answer{"to the callee": direct, "through the caller's own proxy": through} {
		if got.Status != 200 || strings.Contains(got.Body, "forged") || strings.Contains(got.Body, "/admin") ||
			strings.Contains(strings.ToLower(got.Body), "x-envoy-internal") {
			t.Errorf("%s: want 200 and no forged header; got status %d, and the application received:\n%s", way, got.Status, got.Body)
		}
		if n := strings.Count(got.Body, "URI="); n != 1 || !strings.Contains(got.Body, ";URI="+webID+"\n") {
			t.Errorf("%s: the application should receive the caller %s exactly once, got:\n%s", way, webID, got.Body)
		}
	}
	// A client may list hop-by-hop headers in Connection, but that must not remove headers that the proxy
	// sets.
	for _, name := range []string{"x-forwarded-client-cert", "x-forwarded-proto, close", "host", "x-request-id", ":path"} {
		got := a.in.Raw(8080, a.as, mesh.Request("GET", orders, "/public/a", "Connection: "+name))
		if got.Status != 400 && !(got.Status == 200 && strings.Contains(got.Body, ";URI="+webID+"\n")) {
			t.Errorf("request with Connection: %s: want 400, or 200 with the caller's identity, got %+v", name, got)
		}
	}
}

// forgedOrders checks that a caller cannot instruct the callee's proxy to retry a request.
func (a *advisories) forgedOrders(t *testing.T) {
	const path = "/public/fails"
	got := a.in.Raw(8080, a.as, mesh.Request("POST", orders, path, "x-envoy-retry-on: 5xx", "x-envoy-max-retries: 3"))
	if n := a.app.count("POST " + path); got.Status != 503 || n != 1 {
		t.Errorf("a request that asks for retries: want status 503 after 1 attempt, got %d after %d", got.Status, n)
	}
}

// smuggled checks that a request with ambiguous framing cannot smuggle a second request.
func (a *advisories) smuggled(t *testing.T) {
	const hidden = "GET /public/hidden HTTP/1.1\r\nHost: " + orders + "\r\n\r\n"
	first := func(headers, body string) string {
		return "POST /public/a HTTP/1.1\r\nHost: " + orders + "\r\n" + headers + "\r\n\r\n" + body + hidden
	}
	requests := map[string]string{
		"length and chunks":          first("Content-Length: 5\r\nTransfer-Encoding: chunked", "0\r\n\r\n"),
		"chunks and length":          first("Transfer-Encoding: chunked\r\nContent-Length: 0", "0\r\n\r\n"),
		"two lengths":                first("Content-Length: 0\r\nContent-Length: 1", ""),
		"a list of lengths":          first("Content-Length: 0, 0", ""),
		"a signed length":            first("Content-Length: +0", ""),
		"another coding":             first("Transfer-Encoding: xchunked", "0\r\n\r\n"),
		"two codings":                first("Transfer-Encoding: chunked, identity", "0\r\n\r\n"),
		"a coding behind a tab":      first("Transfer-Encoding:\vchunked", "0\r\n\r\n"),
		"a space before the colon":   first("Transfer-Encoding : chunked", "0\r\n\r\n"),
		"a bare line feed in chunks": first("Transfer-Encoding: chunked", "1;x=\"\n\"\r\na\r\n0\r\n\r\n"),
		"a bare return in a header":  first("Content-Length: 0\rX: y", ""),
		"early data of an upgrade":   first("Connection: upgrade\r\nUpgrade: websocket", ""),
		"early data of CONNECT":      "CONNECT " + orders + ":80 HTTP/1.1\r\nHost: " + orders + "\r\n\r\n" + hidden,
		"a version that is none":     "POST /public/a HTTP/1.x\r\nHost: " + orders + "\r\n\r\n" + hidden,
		"a space in the query":       "GET /public/a?x y HTTP/1.1\r\nHost: " + orders + "\r\n\r\n" + hidden,
	}
	inParallel(requests, func(what, request string) {
		c, err := a.in.Dial(8080, a.as, "http/1.1")
		if err != nil {
			t.Errorf("%s: %v", what, err)
			return
		}
		defer c.Close()
		_, err = io.WriteString(c, request)
		answers, readErr := io.ReadAll(c) // read until the proxy closes the connection
		if err != nil || errors.Is(readErr, os.ErrDeadlineExceeded) || strings.Contains(string(answers), "200 OK") {
			t.Errorf("a hidden request with %s: want the proxy to reject it and close the connection, got %v, %v:\n%s", what, err, readErr, answers)
		}
	})
	if n := a.app.count("GET /public/hidden"); n != 0 {
		t.Errorf("hidden requests reached the application %d times, want 0", n)
	}
}

// fields checks that HTTP/2 requests are rejected if they would mean something else in HTTP/1.1.
func (a *advisories) fields(t *testing.T) {
	base := func(more ...string) []string {
		return append([]string{":method", "GET", ":scheme", "https", ":authority", orders, ":path", "/public/a"}, more...)
	}
	with := func(name, value string) []string {
		out := base()
		for i := 0; i < len(out); i += 2 {
			if out[i] == name {
				out[i+1] = value
			}
		}
		return out
	}
	before := a.app.total()
	cases := map[string][]string{
		"two paths":                  base(":path", "/admin"),
		"two authorities":            base(":authority", orders),
		"two methods":                base(":method", "DELETE"),
		"no path":                    base()[:6],
		"a path after a header":      append([]string{"x", "y"}, base()...),
		"an unknown one":             base(":forged", "x"),
		"a protocol":                 base(":protocol", "websocket"),
		"an upper-case name":         base("X-Forwarded-Client-Cert", "x"),
		"a name with a colon":        base("x: y", "z"),
		"a name over two lines":      base("x\r\ny", "z"),
		"a value over two lines":     base("x", "y\r\nx-forwarded-client-cert: URI=z"),
		"Connection":                 base("connection", "x-forwarded-client-cert"),
		"Transfer-Encoding":          base("transfer-encoding", "chunked"),
		"Upgrade":                    base("upgrade", "websocket"),
		"TE":                         base("te", "chunked"),
		"a length that is not":       base("content-length", "5"),
		"a method with a path":       with(":method", "GET /admin?"),
		"a method over two lines":    with(":method", "GET /admin HTTP/1.1\r\nHost: x\r\n\r\nGET"),
		"a query with a space":       with(":path", "/public/a? HTTP/1.1"),
		"a query over two lines":     with(":path", "/public/a?\r\nx: y"),
		"a fragment":                 with(":path", "/public/a#/../../admin"),
		"an absolute path":           with(":path", "http://"+orders+"/public/a"),
		"an asterisk":                with(":path", "*"),
		"an empty path":              with(":path", ""),
		"a scheme with an authority": with(":scheme", "https://evil/admin?"),
		"a NUL":                      with(":path", "/public/a\x00"),
	}
	inParallel(cases, func(what string, fields []string) {
		if status, err := a.ask(fields); status == "200" || err != nil {
			t.Errorf("HTTP/2 request with %s: want a rejection, got status %q, %v", what, status, err)
		}
	})
	if n := a.app.total() - before; n != 0 {
		t.Errorf("%d malformed HTTP/2 requests reached the application, want 0", n)
	}
	if status, err := a.ask(base()); status != "200" || err != nil {
		t.Errorf("a valid HTTP/2 request: got status %q, %v, want 200", status, err)
	}
}

// ask sends one HTTP/2 request with exactly the given header fields. It returns the response status, or "" if
// the proxy resets the stream or closes the connection.
func (a *advisories) ask(fields []string) (status string, err error) {
	c, err := a.in.Dial(8080, a.as, "h2")
	if err != nil {
		return "", err
	}
	defer c.Close()
	frames := http2.NewFramer(c, c)
	frames.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
	var block bytes.Buffer
	encode := hpack.NewEncoder(&block)
	for i := 0; i < len(fields); i += 2 {
		err = errors.Join(err, encode.WriteField(hpack.HeaderField{Name: fields[i], Value: fields[i+1]}))
	}
	_, greeted := io.WriteString(c, http2.ClientPreface)
	err = errors.Join(err, greeted, frames.WriteSettings(), frames.WriteHeaders(http2.HeadersFrameParam{
		StreamID: 1, BlockFragment: block.Bytes(), EndStream: true, EndHeaders: true,
	}))
	for err == nil {
		var f http2.Frame
		if f, err = frames.ReadFrame(); err != nil {
			break
		}
		switch f := f.(type) {
		case *http2.MetaHeadersFrame:
			return f.PseudoValue("status"), nil
		case *http2.RSTStreamFrame, *http2.GoAwayFrame:
			return "", nil
		}
	}
	if errors.Is(err, os.ErrDeadlineExceeded) {
		return "", err
	}
	return "", nil // the proxy closed the connection
}

// serverNames checks that the TLS server name has no effect on the policy.
func (a *advisories) serverNames(t *testing.T) {
	for _, name := range []string{"", orders, "ORDERS.SHOP.MESH", "admin.shop.mesh", "control.shop.example", "localhost", strings.Repeat("a.", 120) + "mesh"} {
		raw, err := net.Dial("tcp", a.in.At(8080))
		check(t, err)
		c := tls.Client(raw, &tls.Config{
			ServerName: name, NextProtos: []string{"http/1.1"}, Certificates: []tls.Certificate{*a.as},
			InsecureSkipVerify: true, // other tests verify the server
		})
		defer c.Close()
		check(t, c.SetDeadline(time.Now().Add(mesh.Patience)))
		for _, ask := range []struct {
			host, path string
			status     int
		}{{orders, "/public/a", 200}, {orders, "/admin", 403}, {"admin.shop.mesh", "/public/a", 403}} {
			got, err := mesh.Exchange(c, mesh.Request("GET", ask.host, ask.path))
			if err != nil || got.Status != ask.status {
				t.Errorf("TLS server name %q, %s%s: got %+v, %v, want status %d", name, ask.host, ask.path, got, err, ask.status)
			}
		}
	}
}

// issuedByLeaf checks that certificates signed with the key of a workload or an instance are rejected.
func (a *advisories) issuedByLeaf(t *testing.T) {
	for what, by := range map[string]*tls.Certificate{"a workload": a.as, "an instance": a.caller.Node.TLS()} {
		issuer, err := x509.ParseCertificate(by.Certificate[0])
		check(t, err)
		key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
		check(t, err)
		id, err := url.Parse(webID)
		check(t, err)
		der, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{
			SerialNumber: big.NewInt(1), URIs: []*url.URL{id}, NotBefore: issuer.NotBefore, NotAfter: issuer.NotAfter,
			KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
		}, issuer, key.Public(), by.PrivateKey)
		check(t, err)
		forged := &tls.Certificate{Certificate: append([][]byte{der}, by.Certificate...), PrivateKey: key}
		if got := a.in.Raw(8080, forged, mesh.Request("GET", orders, "/public/a")); got.Status != 0 {
			t.Errorf("a certificate that %s signed was accepted: %+v", what, got)
		}
	}
}

// rapidReset checks that Envoy closes the connection of a client that only opens and resets streams.
func (a *advisories) rapidReset(t *testing.T) {
	c, err := a.in.Dial(8080, a.as, "h2")
	check(t, err)
	defer c.Close()
	ended := make(chan error, 1)
	go func() {
		_, err := io.Copy(io.Discard, c)
		ended <- err
	}()
	frames := http2.NewFramer(c, c)
	var block bytes.Buffer
	encode := hpack.NewEncoder(&block)
	for _, f := range [][2]string{{":method", "GET"}, {":scheme", "https"}, {":authority", orders}, {":path", "/public/reset"}} {
		check(t, encode.WriteField(hpack.HeaderField{Name: f[0], Value: f[1]}))
	}
	encoded := bytes.Clone(block.Bytes())
	_, err = io.WriteString(c, http2.ClientPreface)
	check(t, errors.Join(err, frames.WriteSettings()))
	const most = 1_000_000 // more than the buffers between the client and the proxy can hold
	sent := 0
	for err == nil && sent < most {
		err = errors.Join(frames.WriteHeaders(http2.HeadersFrameParam{
			StreamID: uint32(2*sent + 1), BlockFragment: encoded, EndStream: true, EndHeaders: true,
		}), frames.WriteRSTStream(uint32(2*sent+1), http2.ErrCodeCancel))
		sent++
	}
	if sent == most {
		t.Errorf("the client opened and reset %d streams, want Envoy to close the connection earlier", sent)
	}
	c.Close()
	<-ended
	if got := a.in.Raw(8080, a.as, mesh.Request("GET", orders, "/public/a")); got.Status != 200 {
		t.Errorf("another client after the rapid resets: got %+v, want 200", got)
	}
}

// inParallel runs f for all cases concurrently, because Envoy takes a second to close a connection after a
// malformed request.
func inParallel[T any](cases map[string]T, f func(what string, c T)) {
	var g errgroup.Group
	g.SetLimit(2 * parallelRequests)
	for what, c := range cases {
		g.Go(func() error { f(what, c); return nil })
	}
	_ = g.Wait() // f reports its own failures
}

// recordingApp is an application that records its requests. Its response contains the request line, the host,
// and all headers and trailers that it received. The status is 503 if the path ends in "fails".
type recordingApp struct {
	target string
	mu     sync.Mutex // guards asked
	asked  []string   // for example, "GET /public/a"
}

func newRecordingApp(t *testing.T, m *mesh.Mesh) *recordingApp {
	t.Helper()
	l, err := net.Listen("tcp", net.JoinHostPort(m.Loopback(), "0"))
	check(t, err)
	w := &recordingApp{target: l.Addr().String()}
	srv := &http.Server{Handler: w, ReadHeaderTimeout: mesh.Patience}
	done := make(chan struct{})
	go func() { defer close(done); _ = srv.Serve(l) }()
	t.Cleanup(func() { srv.Close(); <-done })
	return w
}

func (w *recordingApp) ServeHTTP(rw http.ResponseWriter, r *http.Request) {
	w.mu.Lock()
	w.asked = append(w.asked, r.Method+" "+r.URL.Path)
	w.mu.Unlock()
	if strings.HasSuffix(r.URL.Path, "fails") {
		rw.WriteHeader(http.StatusServiceUnavailable)
	}
	if r.Header.Get("Upgrade") == "" {
		_, _ = io.Copy(io.Discard, r.Body) // trailers arrive after the body
	}
	fmt.Fprintf(rw, "%s %s %s\n", r.Method, r.RequestURI, r.Host)
	for _, part := range []http.Header{r.Header, r.Trailer} {
		for name, values := range part {
			fmt.Fprintf(rw, "%s: %s\n", name, strings.Join(values, ","))
		}
	}
}

// count returns the number of times that a request was received.
func (w *recordingApp) count(what string) int {
	w.mu.Lock()
	defer w.mu.Unlock()
	n := 0
	for _, a := range w.asked {
		if a == what {
			n++
		}
	}
	return n
}

func (w *recordingApp) total() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.asked)
}
