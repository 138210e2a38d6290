package agent_test

import (
	"bytes"
	"encoding/pem"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/net/websocket"

	"github.com/ztmesh/ztmesh/agent"
	specs "github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/credmesh"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// httpsBed is a mesh whose services share one server, which responds with the Host and the key of each request.
type httpsBed struct {
	*credmesh.Mesh
	t        *testing.T
	api      credmesh.TLSServer
	services string
}

func newHTTPSBed(t *testing.T) *httpsBed {
	t.Helper()
	d := &httpsBed{t: t, api: credmesh.NewTLSServer(t, func(w http.ResponseWriter, r *http.Request) {
		host, _, _ := strings.Cut(r.Host, ":")
		if w.Header().Set("Location", "https://"+r.Host+"/next"); r.Header.Get("Upgrade") != "" {
			websocket.Server{Handler: func(c *websocket.Conn) {
				fmt.Fprint(c, r.Header.Get("Authorization"))
				_, _ = io.Copy(io.Discard, c)
			}}.ServeHTTP(w, r)
			return
		}
		fmt.Fprintf(w, "%s key=%s", host, r.Header.Get("Authorization"))
	}, "pay.example", "eu.pay.example", "mail.example", "files.example", "a.b.cdn.localhost", "secret.cdn.localhost")}
	d.services = d.api.Service("pay", "[pay.example, eu.pay.example, misnamed.example]", "methods: [GET], paths: [/, /v1/*]", true) +
		credmesh.Document("Grant", "live", "{from: {workloads: [web]}, to: {services: [pay], upgrades: [websocket]}}") +
		d.api.Service("mail", "[mail.example]", "", true) + d.api.Service("files", "[files.example]", "", false) +
		d.api.Service("cdn", `["*.cdn.localhost"]`, "", false) + credmesh.Exception("reserved-address", "secret") +
		credmesh.Document("Service", "secret", fmt.Sprintf("{external: {hosts: [secret.cdn.localhost], port: %d}}", d.api.Port))
	d.Mesh = credmesh.New(t, "127.0.0.1", credmesh.Workload+d.services)
	for _, name := range []string{"pay", "mail"} {
		d.Set(name, name)
	}
	return d
}

// want waits until a request has the given status and reason, or until its body or error contains the text. The request
// is a method and a URL without its scheme and port, and optionally a Host header.
func (d *httpsBed) want(client *credmesh.Mesh, request, text string) {
	d.t.Helper()
	fields := append(strings.Fields(request), "")
	host, path, _ := strings.Cut(fields[1], "/")
	poll.Wait(d.t, mesh.Patience, request, func() error {
		req, err := http.NewRequestWithContext(d.t.Context(), fields[0], d.api.URL(host)+path, nil)
		if err != nil {
			return poll.Abort(err)
		}
		req.Host = fields[2]
		req.Header.Set("Authorization", "dummy")
		if a := client.Do(req); !strings.Contains(fmt.Sprint(a.Status, " ", a.Reason, " ", a.Body), text) {
			return fmt.Errorf("got %+v, want %q", a, text)
		}
		return nil
	})
}

// openWebSocket opens a WebSocket to pay.example. It checks that the handshake has the key, and that a link in an ordinary
// response still has the scheme https.
func (d *httpsBed) openWebSocket(client *credmesh.Mesh) io.ReadCloser {
	d.t.Helper()
	send := func(header http.Header) *http.Response {
		req := must(http.NewRequestWithContext(d.t.Context(), http.MethodGet, d.api.URL("pay.example"), nil))(d.t)
		req.Header = header
		return must(client.Client.Transport.RoundTrip(req))(d.t)
	}
	plain := send(http.Header{})
	defer plain.Body.Close()
	if got, want := plain.Header.Get("Location"), d.api.URL("pay.example")+"next"; got != want {
		d.t.Errorf("got the link %s, want %s", got, want)
	}
	resp := send(http.Header{"Connection": {"Upgrade"}, "Upgrade": {"websocket"}, "Sec-Websocket-Version": {"13"}, "Sec-Websocket-Key": {"AAAAAAAAAAAAAAAAAAAAAA=="}})
	frame := make([]byte, 5)
	if _, err := io.ReadFull(resp.Body, frame); err != nil || resp.StatusCode != http.StatusSwitchingProtocols || string(frame[2:]) != "pay" {
		d.t.Fatalf("opening a WebSocket: got status %d, %q and %v, want a message with the key", resp.StatusCode, frame, err)
	}
	return resp.Body
}

// wantWhy waits until the diagnosis of a call contains a text.
func (d *httpsBed) wantWhy(host, text string) {
	d.t.Helper()
	poll.Wait(d.t, mesh.Patience, "why "+host, func() error {
		got, err := d.Admin().Why(d.t.Context(), &ztv1.WhyRequest{Namespace: "shop", Caller: "web", Request: d.api.URL(host)})
		if err == nil && !strings.Contains(fmt.Sprint(got.Checks), text) {
			err = fmt.Errorf("got %v, want %q", got.Checks, text)
		}
		return err
	})
}

// TestTerminateTLS takes a running workload through both steps, a restart of its agent, and back.
func TestTerminateTLS(t *testing.T) {
	t.Parallel()
	d := newHTTPSBed(t)
	stop := d.StartAgent()
	ca := fmt.Sprintf("instanceCA: {additionalRoots: %q}", d.api.CA.PEM())
	apply := func(fields string, warnings ...string) {
		t.Helper()
		var got []string
		for _, w := range d.Apply(credmesh.WorkloadWith(fields) + d.services).Warnings {
			if w.Code == specs.CodeUntrustedCA || w.Code == specs.CodeHTTPSLost {
				got = append(got, w.Code)
			}
		}
		if !slices.Equal(got, warnings) {
			t.Errorf("applying %.20s: got the warnings %v, want %v", fields, got, warnings)
		}
	}
	direct := d.Trusting([]byte(d.api.CA.PEM()), false)
	d.want(direct, "GET files.example", "200  files.example key=dummy")

	apply(ca)
	d.Until("the trust bundle exists", func() bool { _, err := os.Stat(d.Agent.DataDir + "-trust/bundle.pem"); return err == nil })
	bundle := d.TrustBundle()
	h1, h2 := d.Trusting(bundle, false), d.Trusting(bundle, true)
	d.want(h2, "GET pay.example", "Forbidden") // the first step changes no call
	d.want(d.Trusting(bundle, false), "GET files.example", "200  files.example key=dummy")

	apply(ca+", terminateTLS: [pay, shop/cdn, files]", specs.CodeHTTPSLost, specs.CodeHTTPSLost) // about the WebSockets of cdn and files
	for _, client := range []*credmesh.Mesh{h1, h2} {
		for _, tt := range [][2]string{
			{"GET pay.example/v1/charges", "200  pay.example key=pay"},
			{"GET PAY.example./v1/charges", "200  pay.example key=pay"},
			{"GET a.b.cdn.localhost", "200  a.b.cdn.localhost key=dummy"},
			{"GET pay.example/ eu.pay.example", "200  eu.pay.example key=pay"},
			{"POST pay.example/v1/charges", "403 rbac_access_denied_matched_policy[default-deny]"},
			{"GET pay.example/admin", "403 rbac_access_denied_matched_policy[default-deny]"},
			{"GET pay.example/v1/../admin", "403 rbac_access_denied_matched_policy[form]"},
			{"GET pay.example/ mail.example", "403 sni-mismatch"},
			{"GET pay.example/ a.b.cdn.localhost", "403 sni-mismatch"},
			{"GET pay.example/ other.example", "403 no-grant"},
			{"GET a.b.cdn.localhost/ secret.cdn.localhost", "403 no-grant"},
			{"GET misnamed.example", "503"}, // the proxy verifies the real server
			{"GET mail.example", "Forbidden"},
			{"GET secret.cdn.localhost", "Forbidden"},
		} {
			d.want(client, tt[0], tt[1])
		}
	}
	for n := range 300 { // more hosts than the agent lets Envoy keep; the server's certificate lacks them
		if a := h1.Call("GET", d.api.URL(fmt.Sprint("n", n, ".cdn.localhost"))); a.Status != http.StatusServiceUnavailable {
			t.Fatalf("host %d of a wildcard: got %+v, want status 503", n, a)
		}
	}
	d.want(d.Trusting(bundle, false), "GET pay.example", "200  pay.example key=pay")
	d.want(direct, "GET files.example", "200  files.example key=dummy") // a connection that was passed through stays open
	d.wantWhy("pay.example", "allowed by grant shop/pay")

	// A client that has not been restarted fails, and the diagnosis follows its latest attempt.
	d.want(d.Trusting([]byte(d.api.CA.PEM()), false), "GET files.example", "unknown authority")
	d.wantWhy("files.example", "the client does not trust the instance CA")
	terminated := d.Trusting(bundle, false)
	d.want(terminated, "GET files.example", "200")
	terminated.Client.CloseIdleConnections()
	d.wantWhy("files.example", "reports no failed connection")

	stop()
	d.StartAgent()
	d.want(h1, "GET pay.example", "200  pay.example key=pay")
	if !bytes.Equal(bundle, d.TrustBundle()) {
		t.Error("the trust bundle has changed after a restart of the agent")
	}
	checkCAKeyIsPrivate(t, d)

	// An open connection keeps working after its service has left the list, and new ones are passed through again.
	d.want(terminated, "GET files.example", "200")
	apply(ca + ", terminateTLS: [pay]")
	d.want(d.Trusting([]byte(d.api.CA.PEM()), false), "GET files.example", "200")
	if a := terminated.Call("GET", d.api.URL("files.example")); a.Status != http.StatusOK {
		t.Errorf("a request on a terminated connection after the change: got %+v, want status 200", a)
	}

	// A Block applies to open connections.
	d.want(h2, "GET pay.example", "200")
	socket := d.openWebSocket(h1)
	d.services += credmesh.Document("Block", "stop", "{services: [pay], reason: test}")
	apply(ca + ", terminateTLS: [pay]")
	d.want(h2, "GET pay.example", "403 rbac_access_denied_matched_policy[block:shop/stop]")
	giveUp := time.AfterFunc(mesh.Patience, func() { socket.Close() })
	if _, _ = io.Copy(io.Discard, socket); !giveUp.Stop() {
		t.Error("the WebSocket has outlasted the Block")
	}

	apply("", specs.CodeHTTPSLost)
	d.Until("the CA has left the trust bundle", func() bool { return !bytes.HasPrefix(d.TrustBundle(), bundle[:500]) })
	apply(ca+", terminateTLS: [cdn]", specs.CodeUntrustedCA)
	d.want(d.Trusting(bundle, false), "GET a.b.cdn.localhost", "200") // the CA is the same
}

// TestDeregisteredCA checks that both ways to deregister an instance remove its CA from the bundles, and no other root.
func TestDeregisteredCA(t *testing.T) {
	t.Parallel()
	for _, onExit := range []bool{false, true} {
		d := newHTTPSBed(t)
		d.Agent.TrustDir, d.Agent.DeregisterOnExit = filepath.Join(t.TempDir(), "trust"), onExit
		d.Submit(credmesh.WorkloadWith("instanceCA: {}") + d.services)
		stop, bundle := d.StartAgent(), filepath.Join(d.Agent.TrustDir, "bundle.pem")
		d.Until("the trust bundle exists", func() bool { _, err := os.Stat(bundle); return err == nil })
		_, others := pem.Decode(must(os.ReadFile(bundle))(t)) // the CA comes first
		if stop(); !onExit {
			check(t, agent.Deregister(t.Context(), agent.Config{DataDir: d.Agent.DataDir, TrustDir: d.Agent.TrustDir}))
		}
		if got := must(os.ReadFile(bundle))(t); !bytes.Equal(got, others) {
			t.Errorf("DeregisterOnExit=%t: the bundle has %d bytes, want the %d bytes of the other roots", onExit, len(got), len(others))
		}
	}
}

// checkCAKeyIsPrivate checks that the CA's key is in no other file than its own.
func checkCAKeyIsPrivate(t *testing.T, d *httpsBed) {
	t.Helper()
	own := filepath.Join(d.Agent.DataDir, "instance-ca.pem")
	text, err := os.ReadFile(own)
	info, _ := os.Stat(own)
	_, key, found := bytes.Cut(text, []byte("-----BEGIN PRIVATE KEY-----\n"))
	if err != nil || !found || info.Mode() != 0o600 {
		t.Fatalf("%s: got %v and %v, want a key in a file with mode 0600", own, info, err)
	}
	files, _ := filepath.Glob(d.Agent.DataDir + "*/*")
	for _, file := range files {
		if content, _ := os.ReadFile(file); file != own && bytes.Contains(content, key[65:129]) {
			t.Errorf("%s contains the CA's key", file)
		}
	}
}

// TestTrustBundlesUnwritable checks that a change is not reported as enforced while the application lacks its bundles.
func TestTrustBundlesUnwritable(t *testing.T) {
	t.Parallel()
	d := newHTTPSBed(t)
	parent := filepath.Join(t.TempDir(), "missing")
	d.Agent.TrustDir = filepath.Join(parent, "trust")
	d.StartAgent()
	revision := d.Submit(credmesh.WorkloadWith("instanceCA: {}, terminateTLS: [pay]") + d.services).Revision
	d.wantWhy("pay.example", "set the agent's trust-dir")
	enforced := func() bool { return d.Status()[0].EnforcedRevision >= revision }
	if enforced() {
		t.Error("the revision is enforced although the trust bundles are missing")
	}
	if err := os.Mkdir(parent, 0o700); err != nil {
		t.Fatal(err)
	}
	d.Until("the revision is enforced", enforced)
}
