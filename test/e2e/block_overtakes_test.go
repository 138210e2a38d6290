package e2e_test

import (
	"fmt"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const overtakenSpec = `---
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: bank, name: late}, spec: {}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: bank, name: mail}
spec: {serves: [{name: smtp, port: 2525, protocol: tcp, target: %q, serverFirst: true}]}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: bank, name: mail}, spec: {from: {workloads: [web, cart]}, to: {services: [mail]}}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: IdentityProvider
metadata: {namespace: mesh, name: corp}
spec: {issuer: %q, audiences: [bank], jwks: {inline: %q}}
`

// TestBlockOvertakes checks that Blocks take effect while all servers are stuck in an earlier update, and that their removal
// waits for that update.
func TestBlockOvertakes(t *testing.T) {
	t.Parallel()
	t.Run("one server", func(t *testing.T) { testBlockOvertakes(t, 1) })
	t.Run("three servers and a read replica", func(t *testing.T) { testBlockOvertakes(t, 3) })
}

func testBlockOvertakes(t *testing.T, servers int) {
	t.Parallel()
	clk := &clock{}
	m := mesh.New(t, mesh.Config{Servers: servers, Tune: clk.tune})
	// After a minute, a Block normally reopens the gates of HTTP ports. Followers would take such a jump for a lost leader.
	passMinute := func() bool {
		if servers == 1 {
			clk.advance(time.Minute)
		}
		return servers == 1
	}
	base := fmt.Sprintf(bankSpec, m.NewApp(), m.NewTCPApp()) + fmt.Sprintf(overtakenSpec, greeter(t), specgen.Issuer("corp"), specgen.JWKS("corp")) +
		grantTo("cart", "http", "") + grantTo("cart", "raw", "") + grantTo("web", "raw", "")
	m.Apply(base + grantTo("web", "http", ""))
	near := append(m.Others(m.Leader()), m.Leader(), m.Leader()) // the followers, if there are any
	if servers > 1 {
		near[1] = m.Add(controlplane.JoinConfig{Replica: true})
		m.WaitJoined()
	}
	spare := m.Enrol("bank/ledger").UseServers(near[1])
	in, mail := m.Enrol("bank/ledger").UseServers(near[0]).Start(), m.Enrol("bank/mail").UseServers(near[1]).Start()
	web, cart, late := newCaller(m, "bank/web"), newCaller(m, "bank/cart"), newCaller(m, "bank/late")
	revoked, kept := openAll(t, in, web.svid), openAll(t, in, cart.svid)

	block := func(namespace, name string, b *ztv1.Block) uint64 {
		b.Reason = "an incident"
		return mesh.Retry(m, "a Block", func() (*ztv1.BlockResponse, error) {
			return m.Admin().Block(t.Context(), &ztv1.BlockRequest{Namespace: namespace, Name: name, Block: b})
		}).Revision
	}
	unblock := func(namespace, name string) uint64 {
		return mesh.Retry(m, "the end of a Block", func() (*ztv1.UnblockResponse, error) {
			return m.Admin().Unblock(t.Context(), &ztv1.UnblockRequest{Namespace: namespace, Name: name})
		}).Revision
	}
	greeted := func(as *caller) bool {
		c, err := mail.Dial(2525, as.svid)
		if err != nil {
			return false
		}
		defer c.Close()
		greeting, _ := io.ReadAll(c)
		return len(greeting) > 0
	}
	asUser := func(subject string) mesh.Answer {
		token := specgen.Token("corp", map[string]any{"iss": specgen.Issuer("corp"), "sub": subject})
		return in.Raw(8080, cart.svid, mesh.Request("GET", ledger, "/", "Authorization: Bearer "+token))
	}
	wantRefused := func(when string) {
		t.Helper()
		if http, tcp := ask(in, web), echo(t, in, 9000, web.svid); http.Status != 0 || tcp.Status != 0 || greeted(web) {
			t.Errorf("%s: web got %+v over HTTP, %+v over TCP or a greeting, want closed connections", when, http, tcp)
		}
		if wantOpen(t, when, kept); !greeted(cart) {
			t.Errorf("%s: cart is not greeted", when)
		}
	}
	// neverAllowed sends requests until the returned function is called.
	neverAllowed := func(as *caller, method string) (stop func()) {
		stopped, done := make(chan struct{}), make(chan struct{})
		go func() {
			defer close(done)
			for {
				select {
				case <-stopped:
					return
				case <-t.Context().Done():
					return
				default:
				}
				if a := in.Raw(8080, as.svid, mesh.Request(method, ledger, "/")); a.Status == 200 {
					t.Errorf("a %s request was allowed although no revision allows it", method)
					return
				}
			}
		}()
		t.Cleanup(func() { <-done })
		return func() {
			close(stopped)
			<-done
		}
	}

	// The held update gives the workload "late" its first grant.
	base += grantTo("late", "http", "")
	release := m.HoldUpdates(func() { m.Submit(base + grantTo("web", "http", "")) })
	first := block("bank", "stop", &ztv1.Block{Workloads: []string{"web"}})
	spare.Launch()
	receipt := m.WaitDenying(first)
	if c := receipt.Counts; receipt.Complete || receipt.Blocks.Callees != 3 || c.Acked+c.Enforced > 0 || !receipt.Proxies[0].DeniesBlocked {
		t.Errorf("got the receipt %v, want three denying callees that have not confirmed the revision", receipt)
	}
	m.Until("a proxy that has connected during the update serves cart", func() bool { return ask(spare, cart).Status == 200 })
	if a := ask(spare, web); a.Status != 0 {
		t.Errorf("web got %+v from a proxy that has connected during the update, want a closed connection", a)
	}
	wantCut(t, "during an update", revoked)
	wantRefused("during an update")
	passMinute()
	block("bank", "stop", &ztv1.Block{Workloads: []string{"web", "late"}})
	m.WaitDenying(block("mesh", "anna", &ztv1.Block{Users: &ztv1.BlockedUsers{Provider: "corp", Subjects: []string{"anna"}}}))
	if anna, ben := asUser("anna"), asUser("ben"); anna.Status != 403 || !strings.Contains(anna.Reason, "block:mesh/anna") || ben.Status != 200 {
		t.Errorf("the blocked user got %+v and another user got %+v, want 403 and 200", anna, ben)
	}
	wantRefused("later in the update")
	last := unblock("mesh", "anna")
	m.WaitDenying(block("bank", "barrier", &ztv1.Block{Workloads: []string{"web"}, Services: []string{"ledger"}}))
	if a := asUser("anna"); a.Status != 403 {
		t.Errorf("the end of a Block has overtaken the update: got %+v, want 403", a)
	}
	last = max(last, unblock("bank", "barrier"))

	stop := neverAllowed(late, "GET")
	release()
	m.WaitApplied(last)
	stop()
	if passMinute() {
		m.Until("the denials name the Block", func() bool {
			return strings.Contains(ask(in, web).Reason, "block:bank/stop") && strings.Contains(ask(in, late).Reason, "block:bank/stop")
		})
	}
	if a := asUser("anna"); a.Status != 200 {
		t.Errorf("after the update, the unblocked user got %+v, want 200", a)
	}

	// One update narrows the grant and lifts the Block. Another Block stays, so the filter does not become empty.
	m.WaitApplied(block("bank", "late", &ztv1.Block{Workloads: []string{"late"}}))
	stop = neverAllowed(web, "POST")
	release = m.HoldUpdates(func() { m.Token("bank/web") })
	m.Submit(base + grantTo("web", "http", ", methods: [GET]"))
	last = unblock("bank", "stop")
	release()
	m.WaitApplied(last)
	stop()
	if http, tcp := ask(in, web), echo(t, in, 9000, web.svid); http.Status != 200 || tcp.Status != 200 || !greeted(web) {
		t.Errorf("unblocked, web got %+v over HTTP, %+v over TCP or no greeting", http, tcp)
	}
	wantOpen(t, "unblocked", kept)
}
