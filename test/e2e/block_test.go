package e2e_test

import (
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// clock is an adjustable clock for a mesh's servers. Proxies always use the machine's clock.
type clock struct{ ahead atomic.Int64 }

func (c *clock) now() time.Time { return time.Now().Add(time.Duration(c.ahead.Load())) }

func (c *clock) advance(d time.Duration) { c.ahead.Add(int64(d)) }

func (c *clock) tune(cfg *controlplane.Config) { cfg.Now = c.now }

// ask sends one request on a new connection.
func ask(in *mesh.Instance, as *caller) mesh.Answer {
	return in.Raw(8080, as.svid, mesh.Request("GET", ledger, "/"))
}

func wantCut(t *testing.T, what string, o *openConnections) {
	t.Helper()
	for name, err := range o.use() {
		if err == nil || errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("%s: the open %s connection should be cut, got %v", what, name, err)
		}
	}
	select {
	case <-o.silent:
	case <-time.After(mesh.Patience):
		t.Errorf("%s: an HTTP/2 connection that only answers pings is not cut after %s", what, mesh.Patience)
	}
}

func wantOpen(t *testing.T, what string, o *openConnections) {
	t.Helper()
	for name, err := range o.use() {
		if err != nil {
			t.Errorf("%s: the %s connection of another caller should still work, got %v", what, name, err)
		}
	}
	select {
	case err := <-o.silent:
		t.Errorf("%s: the silent connection of another caller was cut: %v", what, err)
	default:
	}
}

// TestBlock checks that a Block immediately terminates the blocked caller's open connections, and that new
// requests are denied with the Block's name as the reason. Other callers must not be affected. After the
// Block is lifted or expires, the caller's grants must apply again.
func TestBlock(t *testing.T) {
	t.Parallel()
	clk := &clock{}
	m := mesh.New(t, mesh.Config{Tune: clk.tune})
	m.Apply(fmt.Sprintf(bankSpec, m.NewApp(), m.NewTCPApp()) +
		grantTo("cart", "http", "") + grantTo("cart", "raw", "") + grantTo("web", "http", "") + grantTo("web", "raw", ""))
	in := m.Run("bank/ledger")
	web, cart := newCaller(m, "bank/web"), newCaller(m, "bank/cart")
	revoked, kept := openAll(t, in, web.svid), openAll(t, in, cart.svid)

	block := func(until *timestamppb.Timestamp) uint64 {
		t.Helper()
		resp := mesh.Retry(m, "a Block", func() (*ztv1.BlockResponse, error) {
			return m.Admin().Block(t.Context(), &ztv1.BlockRequest{
				Namespace: "bank", Name: "stop-web", Block: &ztv1.Block{Workloads: []string{"web"}, Reason: "it is compromised", Until: until},
			})
		})
		m.Until("the ledger has ACKed", func() bool { return m.Proxy(in.ID).AckedRevision >= resp.Revision })
		return resp.Revision
	}
	began := time.Now()
	block(nil)
	wantCut(t, "blocked", revoked)
	t.Logf("cut within %v of the call", time.Since(began))
	wantOpen(t, "blocked", kept)
	if a := ask(in, web); a.Status != 0 || a.Refused {
		t.Errorf("a new connection just after the Block: want it closed without a response, got %+v", a)
	}
	denied := func(when string) {
		t.Helper()
		m.Until(when+", a new connection is answered by name", func() bool {
			a := ask(in, web)
			if a.Status != 0 && (a.Status != 403 || !strings.Contains(a.Reason, "block:bank/stop-web")) {
				t.Fatalf("%s: want 403 with the name of the Block, got %+v", when, a)
			}
			return a.Status == 403
		})
		if a := echo(t, in, 9000, web.svid); a.Status != 0 || a.Refused {
			t.Errorf("%s, a new tcp connection: want it closed, got %+v", when, a)
		}
	}
	clk.advance(time.Minute)
	denied("blocked a minute ago")
	wantOpen(t, "blocked a minute ago", kept)

	allowed := func(when string) {
		t.Helper()
		m.Until(when+", web may call again", func() bool {
			return ask(in, web).Status == 200 && echo(t, in, 9000, web.svid).Status == 200
		})
		wantOpen(t, when, kept)
	}
	mesh.Retry(m, "an end of the Block", func() (*ztv1.UnblockResponse, error) {
		return m.Admin().Unblock(t.Context(), &ztv1.UnblockRequest{Namespace: "bank", Name: "stop-web"})
	})
	allowed("unblocked")

	// When a Block expires, the server lifts it but keeps the document.
	revoked = openAll(t, in, web.svid)
	block(timestamppb.New(clk.now().Add(time.Hour).Truncate(time.Second)))
	wantCut(t, "blocked again", revoked)
	clk.advance(59 * time.Minute)
	denied("before it ends")
	clk.advance(time.Minute)
	allowed("ended")
	if _, err := m.Admin().GetDocument(t.Context(), &ztv1.GetDocumentRequest{Kind: "Block", Namespace: "bank", Name: "stop-web"}); err != nil {
		t.Errorf("the document of an ended Block should still exist: %v", err)
	}
}

// TestUntil checks that open connections are terminated when their grant expires, and that later requests get a 403
// response.
func TestUntil(t *testing.T) {
	t.Parallel()
	clk := &clock{}
	m := mesh.New(t, mesh.Config{Tune: clk.tune})
	base := fmt.Sprintf(bankSpec, m.NewApp(), m.NewTCPApp()) + grantTo("cart", "http", "") + grantTo("cart", "raw", "")
	end := clk.now().Add(time.Hour).Truncate(time.Second)
	until := func(port string) string {
		return strings.Replace(grantTo("web", port, ""), "}}\n", fmt.Sprintf("}, until: %q}\n", end.UTC().Format(time.RFC3339)), 1)
	}
	m.Apply(base + until("http") + until("raw"))
	in := m.Run("bank/ledger")
	web, cart, proxied := newCaller(m, "bank/web"), newCaller(m, "bank/cart"), m.Run("bank/web")
	ends, kept := openAll(t, in, web.svid), openAll(t, in, cart.svid)
	before := listeners(t, in)
	clk.advance(58 * time.Minute)
	wantOpen(t, "before it ends", ends)
	clk.advance(end.Sub(clk.now()))
	m.Until("gates are closed", func() bool { return len(closedGates(t, in)) == 2 })
	wantCut(t, "ended", ends)
	wantOpen(t, "ended", kept)
	if a := ask(in, web); a.Status != 0 || a.Refused {
		t.Errorf("a new connection after the grant's end: want it closed, got %+v", a)
	}
	m.Until("the caller's own proxy denies its requests", func() bool {
		a, err := proxied.Call(http.DefaultClient, "GET", "http.ledger.bank.mesh", "/")
		return err == nil && a.Status == http.StatusForbidden && a.Reason == xds.ReasonNoGrant
	})
	if after := listeners(t, in); after != before {
		t.Errorf("listeners have changed:\n%s\nbefore:\n%s", after, before)
	}
}

// greeter runs a server-first TCP application, which sends a greeting and closes the connection.
func greeter(t *testing.T) (target string) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	done := make(chan struct{})
	go func() {
		defer close(done)
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			_, _ = io.WriteString(c, "220 ready\n")
			c.Close()
		}
	}()
	t.Cleanup(func() { l.Close(); <-done })
	return l.Addr().String()
}

// TestServerFirstBlock checks that a caller that is blocked or has no grant receives no data from a
// server-first application.
func TestServerFirstBlock(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	m.Apply(fmt.Sprintf(`apiVersion: ztmesh.dev/v1alpha1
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
metadata: {namespace: bank, name: mail}
spec: {serves: [{name: smtp, port: 2525, protocol: tcp, target: %q, serverFirst: true}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: bank, name: web-mails}
spec: {from: {workloads: [web]}, to: {services: [mail]}}
`, greeter(t)))
	in := m.Run("bank/mail")
	web, cart := newCaller(m, "bank/web"), newCaller(m, "bank/cart")
	hears := func(as *caller) string {
		c, err := in.Dial(2525, as.svid)
		if err != nil {
			return ""
		}
		defer c.Close()
		b, _ := io.ReadAll(c) // keep the data that was received, however the connection was closed
		return string(b)
	}
	m.Until("web is greeted", func() bool { return hears(web) == "220 ready\n" })
	if got := hears(cart); got != "" {
		t.Errorf("a caller without a grant received %q from the server, want nothing", got)
	}
	resp := mesh.Retry(m, "a Block", func() (*ztv1.BlockResponse, error) {
		return m.Admin().Block(t.Context(), &ztv1.BlockRequest{Namespace: "bank", Name: "stop", Block: &ztv1.Block{Workloads: []string{"web"}, Reason: "test"}})
	})
	m.Until("mail has ACKed", func() bool { return m.Proxy(in.ID).AckedRevision >= resp.Revision })
	if got := hears(web); got != "" {
		t.Errorf("a blocked caller received %q from the server, want nothing", got)
	}
	mesh.Retry(m, "an end of the Block", func() (*ztv1.UnblockResponse, error) {
		return m.Admin().Unblock(t.Context(), &ztv1.UnblockRequest{Namespace: "bank", Name: "stop"})
	})
	m.Until("web is greeted again", func() bool { return hears(web) == "220 ready\n" })
}
