package e2e_test

import (
	"bufio"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// bankSpec defines a callee with an HTTP port and a TCP port, and two callers without grants.
const bankSpec = `apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: bank, name: web}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: bank, name: cart}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: bank, name: ledger}
spec:
  serves:
  - {name: http, port: 8080, protocol: http, target: %q}
  - {name: raw, port: 9000, protocol: tcp, target: %q}
`

func grantTo(caller, port, rest string) string {
	return fmt.Sprintf(`---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: bank, name: %s-%s}
spec: {from: {workloads: [%s]}, to: {services: [ledger], ports: [%s]%s}}
`, caller, port, caller, port, rest)
}

const ledger = "ledger.bank.mesh"

// openConnections holds a caller's open connections to the ledger.
type openConnections struct {
	http1  net.Conn
	http2  *mesh.HTTP2
	silent chan error // receives the error that closes an idle HTTP/2 connection, which only responds to pings
	tcp    net.Conn
}

func openAll(t *testing.T, in *mesh.Instance, as *tls.Certificate) *openConnections {
	t.Helper()
	o := &openConnections{silent: make(chan error, 1)}
	var err error
	o.http1, err = in.Dial(8080, as, "http/1.1")
	check(t, err)
	t.Cleanup(func() { o.http1.Close() })
	o.http2, err = in.DialHTTP2(8080, as)
	check(t, err)
	t.Cleanup(func() { o.http2.Close() })
	o.tcp, err = in.Dial(9000, as)
	check(t, err)
	t.Cleanup(func() { o.tcp.Close() })
	silent, err := in.DialHTTP2(8080, as)
	check(t, err)
	_, err = silent.Exchange("GET", ledger, "/")
	check(t, err)
	done := make(chan struct{})
	go func() { defer close(done); o.silent <- silent.AnswerPings() }()
	t.Cleanup(func() { silent.Close(); <-done })
	for name, err := range o.use() {
		if err != nil {
			t.Fatalf("%s: %v", name, err)
		}
	}
	return o
}

// use sends a request over each connection except the silent one, and returns the errors by protocol.
func (o *openConnections) use() map[string]error {
	out := map[string]error{}
	a, err := mesh.Exchange(o.http1, mesh.Request("GET", ledger, "/"))
	out["HTTP/1.1"] = wantOK(a, err)
	a, err = o.http2.Exchange("GET", ledger, "/")
	out["HTTP/2"] = wantOK(a, err)
	_, err = io.WriteString(o.tcp, "x\n")
	if err == nil {
		_, err = bufio.NewReader(o.tcp).ReadString('\n')
	}
	out["tcp"] = err
	return out
}

func wantOK(a mesh.Answer, err error) error {
	if err == nil && a.Status != 200 {
		err = fmt.Errorf("%d %s", a.Status, a.Reason)
	}
	return err
}

// TestRevocation removes a caller's last grant. The caller's open connections must be terminated and new ones
// rejected, even after the server restarts. Other callers must not be affected.
func TestRevocation(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	base := fmt.Sprintf(bankSpec, m.NewApp(), m.NewTCPApp())
	cart := grantTo("cart", "http", "") + grantTo("cart", "raw", "")
	web := grantTo("web", "http", "") + grantTo("web", "raw", "")
	m.Apply(base + cart + web)
	in := m.Run("bank/ledger")
	asWeb, asCart := m.EnrolAgent("bank/web").SVID, m.EnrolAgent("bank/cart").SVID
	revoked, kept := openAll(t, in, asWeb), openAll(t, in, asCart)

	// The callers' proxies are not running, so only the ledger can ACK.
	began := time.Now()
	resp := m.Submit(base + cart)
	m.Until("the ledger has ACKed", func() bool { return m.Proxy(in.ID).AckedRevision >= resp.Revision })
	for name, err := range revoked.use() {
		if err == nil || errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("the open %s connection should be cut when its grant is removed, got %v", name, err)
		}
	}
	t.Logf("connections that speak were cut within %v of the apply", time.Since(began))
	select {
	case err := <-revoked.silent:
		t.Logf("one that answers pings was cut within %v: %v", time.Since(began), err)
	case <-time.After(mesh.Patience):
		t.Errorf("an HTTP/2 connection that only answers pings is not cut after %s", mesh.Patience)
	}
	closed := func(when string) {
		t.Helper()
		if a := in.Raw(8080, asWeb, mesh.Request("GET", ledger, "/")); a.Status != 0 || a.Refused {
			t.Errorf("%s, a new connection: want it closed without a response, got %+v", when, a)
		}
		if a := echo(t, in, 9000, asWeb); a.Status != 0 || a.Refused {
			t.Errorf("%s, a new tcp connection: want it closed, got %+v", when, a)
		}
	}
	others := func(when string) {
		t.Helper()
		for name, err := range kept.use() {
			if err != nil {
				t.Errorf("%s, the %s connection of another caller should still work, got %v", when, name, err)
			}
		}
		select {
		case err := <-kept.silent:
			t.Errorf("%s, the silent connection of another caller was cut: %v", when, err)
		default:
		}
	}
	closed("revoked")
	others("revoked")

	cutsInReceipt(t, m, in, resp.Revision)
	others("after the receipt") // using the connections also responds to Envoy's pings

	gates := closedGates(t, in)
	if len(gates) != 2 {
		t.Errorf("the closed gates are %q, want 2", gates)
	}
	m.Servers[0].Stop()
	others("without a server")
	m.Servers[0].Start()
	m.Until("the Envoy is back", func() bool {
		others("restarting")
		p := m.Proxy(in.ID)
		return p.Connected && p.AckedRevision >= resp.Revision
	})
	if after := closedGates(t, in); !slices.Equal(after, gates) {
		t.Errorf("after a restart of the server the closed gates are %q, want the same as before: %q", after, gates)
	}
	closed("restarted")
	others("restarted")

	resp = m.Submit(base + cart + web)
	m.Until("web may call again", func() bool {
		return in.Raw(8080, asWeb, mesh.Request("GET", ledger, "/")).Status == 200
	})
	others("granted again")
}

// cutsInReceipt waits until a revision's receipt lists all of web's connections from openAll as terminated:
// three to the HTTP port and one to the TCP port.
func cutsInReceipt(t *testing.T, m *mesh.Mesh, in *mesh.Instance, revision uint64) {
	t.Helper()
	var r *ztv1.WatchReceiptResponse
	m.Until("the receipt tells what was cut", func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), mesh.Patience)
		defer cancel()
		watch, err := m.Admin().WatchReceipt(ctx, &ztv1.WatchReceiptRequest{Revision: revision})
		check(t, err)
		r, err = watch.Recv()
		check(t, err)
		cut := map[string]uint32{}
		for _, p := range r.Proxies {
			for _, c := range p.Cuts {
				if p.Instance != in.ID || c.Caller != "spiffe://shop.example/ns/bank/sa/web" || c.LastAt.AsTime().Before(r.Committed.AsTime()) {
					t.Fatalf("the receipt lists an unexpected cut: %v of %v", c, p)
				}
				cut[c.Port] = c.Connections
			}
		}
		return cut["http"] == 3 && cut["raw"] == 1
	})
	for _, p := range r.Proxies {
		for _, c := range p.Cuts {
			t.Logf("receipt: %d connections to %s cut, the last one %v after the commit", c.Connections, c.Port, c.LastAt.AsTime().Sub(r.Committed.AsTime()))
		}
	}
	if r.Closed != 2 || r.NoneOpenAfter.AsTime().Before(time.Now()) {
		t.Errorf("the receipt has %d closed pairs, and no open connection after %v; want 2 pairs and a time in the future", r.Closed, r.NoneOpenAfter.AsTime())
	}
}

// closedGates returns the sorted runtime keys of a proxy's closed gates.
func closedGates(t *testing.T, in *mesh.Instance) []string {
	t.Helper()
	body, err := in.Get(t.Context(), "/runtime")
	check(t, err)
	var held struct {
		Entries map[string]struct {
			FinalValue string `json:"final_value"`
		}
	}
	check(t, json.Unmarshal([]byte(body), &held))
	var out []string
	for key, e := range held.Entries {
		if e.FinalValue == "0" {
			out = append(out, key)
		}
	}
	slices.Sort(out)
	return out
}

// TestPolicyEdit checks that editing grants does not modify any listener or break any of 50 open connections
// that remain allowed.
func TestPolicyEdit(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	base := fmt.Sprintf(bankSpec, m.NewApp(), m.NewTCPApp())
	m.Apply(base + grantTo("web", "http", ""))
	in := m.Run("bank/ledger")
	as := m.EnrolAgent("bank/web").SVID
	var conns []net.Conn
	for range 50 {
		c, err := in.Dial(8080, as, "http/1.1")
		check(t, err)
		defer c.Close()
		conns = append(conns, c)
	}
	ask := func(method string, status int) {
		t.Helper()
		for i, c := range conns {
			if a, err := mesh.Exchange(c, mesh.Request(method, ledger, "/a")); err != nil || a.Status != status {
				t.Fatalf("%s on open connection %d: got %+v, %v, want status %d", method, i, a, err, status)
			}
		}
	}
	ask("GET", 200)
	ask("POST", 200)
	before := listeners(t, in)
	for _, edit := range []struct {
		grants    string
		get, post int
	}{
		{grantTo("web", "http", ", methods: [GET]"), 200, 403},
		{grantTo("web", "http", ", paths: [/a]") + grantTo("cart", "http", ""), 200, 200},
		{grantTo("web", "http", ", methods: [POST], paths: [/a/**]"), 403, 200},
		// In except, a web framework's parameter matches any segment. In paths, it matches only its own text.
		{grantTo("web", "http", ", except: [{methods: [POST], paths: ['/:id']}, {paths: [/$metadata, '/a:get']}]"), 200, 403},
		{grantTo("web", "http", ", except: [{methods: [GET], paths: [/$id]}]"), 403, 200},
		{grantTo("web", "http", ", paths: ['/:id', /$id]"), 403, 403},
		{grantTo("web", "http", ""), 200, 200},
	} {
		resp := m.Submit(base + edit.grants)
		m.Until("the ledger has ACKed", func() bool { return m.Proxy(in.ID).AckedRevision >= resp.Revision })
		ask("GET", edit.get)
		ask("POST", edit.post)
	}
	if after := listeners(t, in); after != before {
		t.Errorf("listeners have changed:\n%s\nbefore:\n%s", after, before)
	}
}

// listeners returns a proxy's listeners with their versions, followed by its configuration update counters.
func listeners(t *testing.T, in *mesh.Instance) string {
	t.Helper()
	body, err := in.Get(t.Context(), "/config_dump?resource=dynamic_listeners")
	check(t, err)
	return body + configUpdates(t, in)
}
