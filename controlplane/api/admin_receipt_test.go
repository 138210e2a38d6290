package api

import (
	"context"
	"crypto/sha256"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/apply"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

// fleet is a fake Proxies implementation. Only the proxies in connected have a stream.
type fleet struct {
	Proxies
	connected map[string]*ztv1.HeldProxy
}

func (f fleet) Status(instance string) (*ztv1.HeldProxy, uint64) { return f.connected[instance], 5 }

func (f fleet) Unreachable() []string { return nil }

func (f fleet) Cuts(_, _, _ string, _ time.Time) (uint32, time.Time) {
	return 0, time.Time{}
}

// newFleet returns a server with n proxies and the effect of a revision that affects all of them. If gone is
// k, every kth proxy is disconnected. The other proxies enforce the revision.
func newFleet(t testing.TB, n, gone int) (*Server, *apply.Effect) {
	t.Helper()
	l := newFakeLog(t)
	l.put(t, putWorkload("shop", "web"))
	f := fleet{connected: map[string]*ztv1.HeldProxy{}}
	e := &apply.Effect{Revision: &logv1.Revision{Revision: 5, When: timestamppb.New(epoch)}}
	now := &ztv1.Progress{Current: true, Spans: []*ztv1.ProgressSpan{{From: timestamppb.New(epoch)}}}
	for i := range n {
		id := fmt.Sprintf("%032x", i)
		enroll(t, l, "shop/web", id)
		e.Affected = append(e.Affected, &ztv1.InstanceRef{Instance: id, Workload: "shop/web"})
		if i%gone != 0 {
			f.connected[id] = &ztv1.HeldProxy{Proxy: &ztv1.Proxy{Instance: id, Server: strings.Repeat("5", 32), Agent: true}, Sent: now, Acked: now, Enforced: now}
		}
	}
	s := newServer(l)
	s.cfg.Proxies = f
	return s, e
}

// enroll enrolls an instance of a workload.
func enroll(t testing.TB, l *fakeLog, workload, id string) {
	t.Helper()
	secret := sha256.Sum256([]byte(id))
	l.put(t, &logv1.Entry{Op: &logv1.Entry_PutToken{PutToken: &logv1.PutToken{Token: &logv1.Token{
		Id: id, SecretHash: secret[:], Workload: workload, Expires: timestamppb.New(l.now().Add(24 * time.Hour)),
	}}}})
	l.put(t, &logv1.Entry{Op: &logv1.Entry_Redeem{Redeem: &logv1.Redeem{Id: id, SecretHash: secret[:], Instance: &logv1.Instance{
		Id: id, Workload: workload, Address: "10.0.0.1", KeyHash: secret[:], Agent: true,
	}}}})
}

// TestReceiptOfALargeFleet checks that a receipt counts all proxies but lists only those that have not
// confirmed the revision, up to a limit. The receipt lists every proxy if the request asks for all of them.
func TestReceiptOfALargeFleet(t *testing.T) {
	t.Parallel()
	const n = 2000
	s, e := newFleet(t, n, 50)
	r := s.receipt(e, false, false)
	if c := r.Counts; c.Affected != n || c.Enforced != n-n/50 || c.Unconfirmed != n/50 || r.Complete {
		t.Errorf("counts %v", c)
	}
	if len(r.Proxies) != n/50 || r.Omitted != n-n/50 || r.Proxies[0].State != stateUnconfirmed {
		t.Errorf("%d proxies are named, %d omitted", len(r.Proxies), r.Omitted)
	}
	if size := proto.Size(r); size > 32<<10 {
		t.Errorf("the receipt has %d bytes", size)
	}
	s, e = newFleet(t, n, 2)
	if r = s.receipt(e, false, false); len(r.Proxies) != maxNamed || r.Omitted != n-maxNamed {
		t.Errorf("with %d proxies not connected, %d are named, %d omitted", n/2, len(r.Proxies), r.Omitted)
	}
	if r = s.receipt(e, false, true); len(r.Proxies) != n || r.Omitted != 0 || r.Proxies[0].State != stateUnconfirmed || r.Proxies[n-1].State != stateEnforced {
		t.Errorf("all were asked for: %d are named, %d omitted", len(r.Proxies), r.Omitted)
	}
}

// TestRefusalsAreNamed checks that a receipt lists the proxies that rejected the revision, even when there
// are too many unconfirmed proxies to list.
func TestRefusalsAreNamed(t *testing.T) {
	t.Parallel()
	const n = 500
	s, e := newFleet(t, n, 1)
	refused := s.cfg.Proxies.(fleet)
	for _, i := range e.Affected[n-3:] {
		refused.connected[i.Instance] = &ztv1.HeldProxy{Proxy: &ztv1.Proxy{Instance: i.Instance, Nacks: []*ztv1.Nack{{Message: "no"}}}}
	}
	r := s.receipt(e, false, false)
	if len(r.Proxies) != maxNamed || r.Counts.Nacked != 3 || r.Proxies[2].State != stateNacked || r.Proxies[3].State != stateUnconfirmed {
		t.Errorf("%d refused the revision, the first ones named are %v", r.Counts.Nacked, r.Proxies[:4])
	}
}

// applyYAML commits documents and returns their revision.
func applyYAML(t testing.TB, l *fakeLog, yaml string) (revision uint64) {
	t.Helper()
	docs, problems := spec.Parse([]spec.File{{Content: []byte(yaml)}})
	if len(problems) > 0 {
		t.Fatal(problems)
	}
	op := &logv1.Apply{}
	for _, d := range docs {
		op.Puts = append(op.Puts, &logv1.Put{Key: keyOf(d), Document: spec.Canonical(d)})
	}
	l.put(t, &logv1.Entry{Op: &logv1.Entry_Apply{Apply: op}})
	return l.State().Revision()
}

// expiringGrantYAML returns a grant that expires.
func expiringGrantYAML(until time.Time) string {
	return strings.Replace(grantYAML("shop", "g", "web", "orders", "/"), "spec: {", "spec: {until: "+until.Format(time.RFC3339)+", ", 1)
}

// TestLapsed checks that a grant's expiration is attributed to the revision that was current when the grant
// expired. That revision's NoneOpenAfter is calculated from the expiration time.
func TestLapsed(t *testing.T) {
	t.Parallel()
	l := newFakeLog(t)
	l.interval = time.Hour
	applyYAML(t, l, workloadYAML("shop", "web")+workloadYAML("shop", "orders"))
	enroll(t, l, "shop/orders", strings.Repeat("7", 32))
	ended, goesOn := epoch.Add(8*time.Hour), epoch.Add(10*time.Hour)
	first := applyYAML(t, l, expiringGrantYAML(ended)) // it is 16:00
	l.put(t, &logv1.Entry{Op: &logv1.Entry_PutAdmin{PutAdmin: &logv1.PutAdmin{Admin: &logv1.Admin{Name: "eve", Role: "viewer"}}}})
	second := applyYAML(t, l, expiringGrantYAML(goesOn)) // it is 18:00
	s := newServer(l)
	s.cfg.Now = func() time.Time { return epoch.Add(30 * 24 * time.Hour) }
	for revision, want := range map[uint64]time.Time{first: {}, second: goesOn} {
		e, err := s.applier.EffectOf(l.State(), revision)
		if err != nil {
			t.Fatal(err)
		}
		if len(e.Affected) != 1 {
			t.Errorf("revision %d affects %v, want one instance", revision, e.Affected)
		}
		if want.IsZero() {
			if len(e.Closed) != 0 {
				t.Errorf("revision %d closed %v, but its grant was replaced before it expired", revision, e.Closed)
			}
			continue
		}
		if open := e.NoneOpenAfter.Sub(want); len(e.Closed) != 1 || open <= 5*time.Minute || open > 24*time.Hour {
			t.Errorf("revision %d closed %v, the last connection %v after the grant expired", revision, e.Closed, open)
		}
	}
}

// BenchmarkReceipt measures building one receipt for 10,000 proxies, of which 100 are disconnected. While a
// caller waits for confirmations, the server builds at most one receipt every 50 ms, and only after a change.
func BenchmarkReceipt(b *testing.B) {
	s, e := newFleet(b, 10_000, 100)
	for name, all := range map[string]bool{"counted": false, "named": true} {
		b.Run(name, func(b *testing.B) {
			size := 0
			for b.Loop() {
				r := s.receipt(e, false, all)
				size = proto.Size(r)
			}
			b.ReportMetric(float64(size), "bytes")
		})
	}
}

// twoTeams is a mesh with the namespaces shop and other. Namespace other has opened its workload db and its
// external service pay to every workload. Namespace shop has granted nothing to namespace other.
type twoTeams struct {
	t       *testing.T
	log     *fakeLog
	server  *Server
	proxies map[string]*ztv1.HeldProxy
}

// upToDate is a fake Proxies implementation whose servers serve the newest revision.
type upToDate struct{ fleet }

func (f upToDate) Status(instance string) (*ztv1.HeldProxy, uint64) {
	return f.connected[instance], 1 << 30
}

func (upToDate) Changed() <-chan struct{} { return nil }

var (
	ordersInstance, dbInstance = strings.Repeat("1", 32), strings.Repeat("2", 32)

	caughtUp = &ztv1.Progress{Current: true, Spans: []*ztv1.ProgressSpan{{From: timestamppb.New(epoch)}}}
)

func newTwoTeams(t *testing.T) *twoTeams {
	m := &twoTeams{t: t, log: newFakeLog(t), proxies: map[string]*ztv1.HeldProxy{}}
	applyYAML(t, m.log, workloadYAML("shop", "web")+workloadYAML("shop", "orders")+workloadYAML("other", "db")+
		documentYAML("Service", "other", "pay", "{external: {hosts: [pay.example], port: 443}}")+
		documentYAML("Grant", "other", "open", "{from: {anyWorkload: true}, to: {services: [db, pay], methods: [GET]}}"))
	enroll(t, m.log, "shop/orders", ordersInstance)
	enroll(t, m.log, "other/db", dbInstance)
	m.proxies[ordersInstance] = &ztv1.HeldProxy{Proxy: &ztv1.Proxy{Server: "s", Agent: true}, Sent: caughtUp, Acked: caughtUp, Enforced: caughtUp}
	m.server = newServer(watchableLog{m.log})
	m.server.cfg.Proxies = upToDate{fleet{connected: m.proxies}}
	return m
}

// rejecting returns the status of a proxy that rejects one resource and enforces all others.
func rejecting(typeURL, name string) *ztv1.HeldProxy {
	return &ztv1.HeldProxy{
		Proxy: &ztv1.Proxy{Server: "s", Agent: true, Nacks: []*ztv1.Nack{{TypeUrl: typeURL, Resource: name}}},
		Sent:  caughtUp, RestAcked: caughtUp, RestEnforced: caughtUp,
	}
}

// want checks a revision's receipt, which is summarized as "complete" or "open", followed by the proxies' states.
func (m *twoTeams) want(when string, revision uint64, want string) {
	m.t.Helper()
	e, err := m.server.applier.EffectOf(m.log.State(), revision)
	if err != nil {
		m.t.Fatal(err)
	}
	r := m.server.receipt(e, false, false)
	got := map[bool]string{true: "complete", false: "open"}[r.Complete]
	for _, p := range r.Proxies {
		got += ", " + p.Workload + " " + p.State + map[bool]string{true: " (optional)"}[p.Optional]
	}
	if got != want {
		m.t.Errorf("%s: the receipt is %q, want %q", when, got, want)
	}
}

// TestReceiptCountsOnlyChangedResources checks that a NACK counts only for the revisions that changed the
// rejected resource.
func TestReceiptCountsOnlyChangedResources(t *testing.T) {
	t.Parallel()
	m := newTwoTeams(t)
	grant := applyYAML(t, m.log, grantYAML("shop", "g", "web", "orders", "/a"))
	port := applyYAML(t, m.log, documentYAML("Service", "other", "pay", "{external: {hosts: [pay.example], port: 443, protocol: http2}}"))
	m.proxies[dbInstance] = m.proxies[ordersInstance]

	m.proxies[ordersInstance] = rejecting(xds.ClusterType, xds.ExternalCluster("other/pay", "pay.example"))
	m.want("a foreign cluster is rejected", grant, "complete, shop/orders enforced")
	m.want("the revision changed that cluster", port, "open, shop/orders nacked, other/db enforced")
	m.proxies[ordersInstance].RestEnforced = &ztv1.Progress{}
	m.want("the agent has not confirmed the rest", grant, "open, shop/orders acked")
	m.proxies[ordersInstance].RestAcked = &ztv1.Progress{}
	m.want("the proxy has not ACKed the rest", grant, "open, shop/orders sent")
	m.proxies[ordersInstance].RestAcked = nil
	m.want("an older server has the proxy", grant, "open, shop/orders nacked")

	m.proxies[ordersInstance] = rejecting(xds.SecretType, xds.BundleSecret)
	m.want("the trust bundle is rejected", grant, "complete, shop/orders enforced")
	m.proxies[ordersInstance] = rejecting(xds.ExtensionType, xds.PolicyName("shop/orders", "http"))
	m.want("the changed policy is rejected", grant, "open, shop/orders nacked")
	m.proxies[ordersInstance] = rejecting(xds.ListenerType, "unknown")
	m.want("an unknown resource is rejected", grant, "open, shop/orders nacked")

	// The policy only repeats a new Block, but keeps a lifted one in effect.
	m.proxies[ordersInstance] = rejecting(xds.ExtensionType, xds.PolicyName("shop/orders", "http"))
	block := applyYAML(t, m.log, documentYAML("Block", "shop", "b", "{services: [orders], reason: r}"))
	m.want("a Block is added", block, "complete, shop/orders enforced")
	block = applyYAML(t, m.log, documentYAML("Block", "shop", "b", "{services: [web], reason: r}"))
	m.want("a Block is lifted", block, "open, shop/orders nacked")

	// The policy does not repeat a Block of users, but its filter keeps a lifted one until the proxy has accepted the policy.
	applyYAML(t, m.log, documentYAML("IdentityProvider", "mesh", "corp", `{issuer: "https://id.example", audiences: [shop], jwks: {uri: "https://id.example/keys"}}`))
	block = applyYAML(t, m.log, documentYAML("Block", "shop", "u", "{users: {provider: corp, subjects: [anna]}, services: [orders], reason: r}"))
	m.want("a user is blocked", block, "complete, shop/orders enforced")
	block = applyYAML(t, m.log, documentYAML("Block", "shop", "u", "{users: {provider: corp, subjects: [ben]}, services: [orders], reason: r}"))
	m.want("a user is unblocked", block, "open, shop/orders nacked")
}

// TestReceiptIgnoresUninvitedProxies checks that a proxy of another namespace can keep a receipt open only if the
// revision changed the access that the proxy's workload was granted.
func TestReceiptIgnoresUninvitedProxies(t *testing.T) {
	t.Parallel()
	m := newTwoTeams(t)
	block := applyYAML(t, m.log, documentYAML("Block", "shop", "b", "{workloads: [web], reason: r}"))
	m.want("disconnected", block, "complete, other/db unconfirmed (optional)")
	m.proxies[dbInstance] = rejecting(xds.ExtensionType, xds.BlockName("other/db", "http"))
	m.want("rejecting", block, "complete, other/db nacked (optional)")
	m.proxies[dbInstance] = &ztv1.HeldProxy{Proxy: &ztv1.Proxy{Server: "s"}, Sent: caughtUp}
	m.want("silent", block, "complete, other/db sent (optional)")

	// WatchReceipt gives the silent proxy some time, and then completes the receipt.
	e, err := m.server.applier.EffectOf(m.log.State(), block)
	if err != nil {
		t.Fatal(err)
	}
	m.server.cfg.Now = func() time.Time { return e.Revision.When.AsTime().Add(optionalWait - time.Millisecond) }
	stream := &receiptStream{ctx: t.Context()}
	if err := m.server.WatchReceipt(&ztv1.WatchReceiptRequest{Revision: block}, stream); err != nil || fmt.Sprint(stream.complete) != "[false true]" {
		t.Errorf("the receipts were complete: %v; error %v", stream.complete, err)
	}

	m.want("shop grants access", applyYAML(t, m.log, grantYAML("shop", "g", "other/db", "orders", "/")), "open, other/db sent, shop/orders enforced")
	m.want("a Block in mesh", applyYAML(t, m.log, documentYAML("Block", "mesh", "b", "{workloads: [shop/web], reason: r}")), "open, other/db sent")

	// A Kubernetes cluster can combine the changes of both namespaces in one revision.
	both := applyYAML(t, m.log, grantYAML("shop", "h", "web", "orders", "/b")+grantYAML("other", "h", "shop/web", "db", "/c"))
	for namespace, want := range map[string]string{"shop": "1 1", "other": "0 1"} {
		progress, err := m.server.ProgressIn(both, namespace)
		if err != nil {
			t.Fatal(err)
		}
		if got := fmt.Sprint(progress()); got != want {
			t.Errorf("%s: the confirmed and affected proxies are %s, want %s", namespace, got, want)
		}
	}
}

// TestReceiptListsReroutedCallers checks the revisions that change only a caller's endpoints.
func TestReceiptListsReroutedCallers(t *testing.T) {
	t.Parallel()
	m := newTwoTeams(t)
	m.proxies[dbInstance] = m.proxies[ordersInstance]
	exception := func(reason string) uint64 {
		return applyYAML(t, m.log, documentYAML("Exception", "other", "local",
			"{finding: reserved-address, subject: pay, peers: [127.0.0.0/8], owner: o, reason: "+reason+", until: '2040-01-01T00:00:00Z'}"))
	}
	m.proxies[ordersInstance] = &ztv1.HeldProxy{Proxy: &ztv1.Proxy{Server: "s"}, Sent: caughtUp}
	allowed := exception("first")
	m.want("a host gains addresses", allowed, "open, shop/orders sent, other/db enforced")
	m.want("the addresses stay the same", exception("second"), "complete")
	m.proxies[ordersInstance] = rejecting(xds.EndpointType, xds.ExternalCluster("other/pay", "pay.example"))
	m.want("the endpoints are rejected", allowed, "open, shop/orders nacked, other/db enforced")
}

// reconnecting is a fake Proxies implementation whose proxies ACK, lose their server, and return before their agents.
type reconnecting struct {
	fleet
	lost, envoy, agent time.Time
}

func (f reconnecting) Status(string) (h *ztv1.HeldProxy, revision uint64) {
	if time.Now().Before(f.lost) || time.Now().After(f.envoy) {
		h = &ztv1.HeldProxy{Proxy: &ztv1.Proxy{Server: "s"}, Sent: caughtUp, Acked: caughtUp}
	}
	if time.Now().After(f.agent) {
		h.Proxy.Agent, h.Enforced = true, caughtUp
	}
	return h, 1 << 30
}

func (reconnecting) Changed() <-chan struct{} {
	always := make(chan struct{})
	close(always)
	return always
}

// TestReceiptWaitsForAgentOfLateProxy checks, in virtual time, that the wait for an agent begins with the last ACK.
func TestReceiptWaitsForAgentOfLateProxy(t *testing.T) {
	t.Parallel()
	for delay, want := range map[time.Duration]time.Duration{time.Second: time.Second, time.Hour: agentsReturn} {
		synctest.Test(t, func(t *testing.T) {
			m, ack := newTwoTeams(t), time.Now().Add(2*agentsReturn)
			m.server.cfg.Proxies = reconnecting{lost: time.Now().Add(time.Second), envoy: ack, agent: ack.Add(delay)}
			grant := applyYAML(t, m.log, grantYAML("shop", "g", "web", "orders", "/a"))
			err := m.server.WatchReceipt(&ztv1.WatchReceiptRequest{Revision: grant}, &receiptStream{ctx: t.Context()})
			if got := time.Since(ack).Round(time.Second); err != nil || got != want {
				t.Errorf("with an agent that is %v late, the receipt was complete %v after the ACK, want %v; error %v", delay, got, want, err)
			}
		})
	}
}

// watchableLog is a fakeLog whose Watch method reports the current state once.
type watchableLog struct{ *fakeLog }

func (l watchableLog) Watch(_ context.Context, f func(*state.State, state.Changes) error) error {
	return f(l.State(), state.Changes{})
}

// receiptStream records whether each receipt is complete.
type receiptStream struct {
	grpc.ServerStream
	ctx      context.Context
	complete []bool
}

func (s *receiptStream) Context() context.Context { return s.ctx }

func (s *receiptStream) Send(r *ztv1.WatchReceiptResponse) error {
	s.complete = append(s.complete, r.Complete)
	return nil
}

var publicInstance, spareInstance = strings.Repeat("3", 32), strings.Repeat("4", 32)

const (
	staffOfPublic = "from: {gateways: [edge/public], users: {provider: corp, claims: {groups: [staff]}}}"
	ordersPorts   = "{serves: [{name: http, port: %d, protocol: http}, {name: db, port: 5432, protocol: tcp}]}"
)

func gatewayYAML(name, namespaces string) string {
	return documentYAML("EdgeGateway", "edge", name, `{listeners: [{host: "*.corp.example", namespaces: [`+namespaces+`], certificate: corp}]}`)
}

func routeYAML(gateway, fields string) string {
	return documentYAML("EdgeRoute", "shop", "site", "{gateways: [edge/"+gateway+"], hosts: [shop.corp.example], "+fields+"}")
}

// newTenants adds two disconnected gateways in the namespace edge. Both tenants publish a service through edge/public.
// The proxy of other/db is disconnected too.
func newTenants(t *testing.T) *twoTeams {
	m := newTwoTeams(t)
	applyYAML(t, m.log, gatewayYAML("public", "shop, other")+gatewayYAML("spare", "shop, other")+
		documentYAML("Credential", "edge", "corp", `{hosts: ["*.corp.example"], certificate: {}}`)+
		documentYAML("IdentityProvider", "mesh", "corp", `{issuer: "https://id.example", audiences: [api], jwks: {uri: "https://id.example/keys"}, claims: [{name: groups, kind: list}]}`)+
		documentYAML("Workload", "shop", "orders", fmt.Sprintf(ordersPorts, 8080))+
		documentYAML("Grant", "shop", "staff", "{"+staffOfPublic+", to: {services: [orders], ports: [http]}}")+
		documentYAML("Grant", "shop", "tunnels", "{"+staffOfPublic+", to: {services: [orders], ports: [db]}}")+
		routeYAML("public", "rules: [{to: [{service: orders}]}]")+
		documentYAML("Grant", "other", "public", "{from: {gateways: [edge/public], anonymous: true}, to: {services: [db]}}")+
		documentYAML("EdgeRoute", "other", "site", "{gateways: [edge/public], hosts: [other.corp.example], rules: [{to: [{service: db}]}]}"))
	enroll(t, m.log, "edge/public", publicInstance)
	enroll(t, m.log, "edge/spare", spareInstance)
	return m
}

// TestReceiptRequiresGateways checks which changes wait for a disconnected gateway.
func TestReceiptRequiresGateways(t *testing.T) {
	t.Parallel()
	const (
		onlyGateway = "open, edge/public unconfirmed"
		withCallee  = onlyGateway + ", shop/orders enforced"
	)
	for name, c := range map[string]struct{ change, want string }{
		"paths":      {routeYAML("public", "rules: [{paths: [/a], to: [{service: orders}]}]"), withCallee}, // the callee stops accepting ambiguous paths
		"headers":    {routeYAML("public", "rules: [{to: [{service: orders}], responseHeaders: {set: {x-a: b}}}]"), onlyGateway},
		"CORS":       {routeYAML("public", `rules: [{to: [{service: orders}]}], cors: {origins: ["https://a.example"]}`), onlyGateway},
		"rate limit": {routeYAML("public", "rules: [{to: [{service: orders}]}], requestsPerMinute: 5"), onlyGateway},
		"size limit": {routeYAML("public", "rules: [{to: [{service: orders}]}], maxBodyBytes: 5"), onlyGateway},
		"new route": {
			documentYAML("EdgeRoute", "shop", "old", "{gateways: [edge/spare], hosts: [old.corp.example], rules: [{redirect: {host: new.example}}]}"),
			"open, edge/spare unconfirmed",
		},
		"moved route":      {routeYAML("spare", "rules: [{to: [{service: orders}]}]"), onlyGateway + ", edge/spare unconfirmed, shop/orders enforced"},
		"backend's port":   {documentYAML("Workload", "shop", "orders", fmt.Sprintf(ordersPorts, 8081)), withCallee},
		"anonymous route":  {documentYAML("Grant", "shop", "all", "{from: {gateways: [edge/public], anonymous: true}, to: {services: [orders], ports: [http]}}"), withCallee},
		"anonymous tunnel": {documentYAML("Grant", "shop", "all", "{from: {gateways: [edge/public], anonymous: true}, to: {services: [orders], ports: [db]}}"), withCallee},

		"narrowed Grant for open streams": {documentYAML("Grant", "shop", "staff", "{"+strings.Replace(staffOfPublic, "staff", "dba", 1)+", to: {services: [orders], ports: [http]}}"), withCallee},
		"blocked user": {
			documentYAML("Block", "mesh", "anna", "{users: {provider: corp, subjects: [anna]}, reason: r}"),
			onlyGateway + ", other/db unconfirmed, shop/orders enforced",
		},

		"additional Grant":     {documentYAML("Grant", "shop", "dev", "{"+strings.Replace(staffOfPublic, "staff", "dev", 1)+", to: {services: [orders], ports: [http]}}"), "complete, shop/orders enforced"},
		"Grant for a workload": {documentYAML("Grant", "shop", "web", "{from: {workloads: [web]}, to: {services: [orders], ports: [http]}}"), "complete, shop/orders enforced"},
		"blocked workload":     {documentYAML("Block", "shop", "web", "{workloads: [web], reason: r}"), "complete, other/db unconfirmed (optional)"},
	} {
		m := newTenants(t)
		revision := applyYAML(t, m.log, c.change)
		m.want(name, revision, c.want)

		progress, err := m.server.ProgressIn(revision, map[bool]string{true: "mesh", false: "shop"}[name == "blocked user"])
		if err != nil {
			t.Fatal(err)
		}
		if confirmed, affected := progress(); (confirmed == affected) != strings.HasPrefix(c.want, "complete") {
			t.Errorf("%s: the Kubernetes status counts %d of %d proxies, want it to agree with the receipt %q", name, confirmed, affected, c.want)
		}
	}
}

// TestChangeCountsOnlyGateways checks that a change cannot make the server query the instances of other workloads.
func TestChangeCountsOnlyGateways(t *testing.T) {
	t.Parallel()
	m := newTenants(t)
	affected, gateways, err := m.server.proxiesOfChange(m.log.State(), &ztv1.LogChange{Gateways: []string{"edge/public", "shop/orders", "edge/public"}})
	if err != nil || len(affected) != 1 || len(gateways) != 1 || gateways[0].Instance != publicInstance {
		t.Errorf("got the proxies %v, the gateways %v and the error %v, want only the instance of edge/public", affected, gateways, err)
	}
}

// TestReceiptAtSharedGateway checks that the owners and the tenants of a gateway wait only for the gateway.
func TestReceiptAtSharedGateway(t *testing.T) {
	t.Parallel()
	m := newTenants(t)
	m.proxies[publicInstance] = m.proxies[ordersInstance]
	narrowed := applyYAML(t, m.log, documentYAML("Grant", "shop", "staff", "{"+staffOfPublic+", to: {services: [orders], ports: [http], methods: [GET]}}"))
	m.want("a connected gateway only has to end streams", narrowed, "complete, shop/orders enforced")
	route := applyYAML(t, m.log, routeYAML("public", "rules: [{methods: [GET], to: [{service: orders}]}]"))
	m.want("a tenant changes its route", route, "complete, edge/public enforced")
	m.want("the owners remove a tenant", applyYAML(t, m.log, gatewayYAML("public", "shop")), "complete, edge/public enforced, other/db unconfirmed (optional)")

	for want, rejections := range map[string][]*ztv1.HeldProxy{
		"open, edge/public nacked": {rejecting(xds.RouteType, xds.PublicRoutes(443)), rejecting(xds.ListenerType, xds.PublicRoutes(443))},
		"complete, edge/public enforced": {
			rejecting(xds.ClusterType, xds.ClusterName("other/db", "http")), rejecting(xds.ListenerType, "edge/http"),
		},
	} {
		for _, m.proxies[publicInstance] = range rejections {
			m.want(fmt.Sprint("the gateway rejects ", m.proxies[publicInstance].Proxy.Nacks), route, want)
		}
	}
	m.proxies[publicInstance] = rejecting(xds.RouteType, xds.PublicRoutes(443))
	m.want("the gateway rejects routes that the revision did not change", narrowed, "complete, shop/orders enforced")
}

// TestReceiptOfWithdrawnException checks that a receipt waits for the gateway that must end the streams to a reserved address.
func TestReceiptOfWithdrawnException(t *testing.T) {
	t.Parallel()
	m := newTenants(t)
	exception := func(namespace, peers string) string {
		return documentYAML("Exception", namespace, "local",
			"{finding: reserved-address, subject: shop/local, peers: ["+peers+"], owner: o, reason: r, until: '2040-01-01T00:00:00Z'}")
	}
	applyYAML(t, m.log, strings.Replace(gatewayYAML("public", "shop, other"), "{listeners:", "{destinations: [{hosts: [db.example], ports: [22], namespaces: [shop]}], listeners:", 1)+
		documentYAML("Service", "shop", "local", "{external: {hosts: [db.example], port: 22, protocol: tcp, tls: {passthrough: true}}}")+
		documentYAML("Grant", "shop", "local", "{"+staffOfPublic+", to: {services: [local]}}")+
		exception("shop", "127.0.0.0/24")+exception("edge", "127.0.0.0/8"))
	m.want("the gateway's wider Exception", applyYAML(t, m.log, exception("edge", "127.0.0.0/8, 169.254.0.0/24")), "complete")
	m.want("a wider Exception, which changes the endpoints", applyYAML(t, m.log, exception("shop", "127.0.0.0/16")), "open, edge/public unconfirmed")
	m.want("a narrower Exception", applyYAML(t, m.log, exception("shop", "127.0.0.1/32")), "open, edge/public unconfirmed")
}

// TestBlockReceipt checks that a callee counts as denying after it has ACKed a Block, unless its agent reports otherwise.
func TestBlockReceipt(t *testing.T) {
	t.Parallel()
	l, id := newFakeLog(t), strings.Repeat("a", 32)
	applyYAML(t, l, workloadYAML("shop", "web")+workloadYAML("shop", "orders")+grantYAML("shop", "g", "web", "orders", "/"))
	enroll(t, l, "shop/orders", id)
	revision := applyYAML(t, l, "{apiVersion: ztmesh.dev/v1alpha1, kind: Block, metadata: {namespace: shop, name: b}, spec: {workloads: [web], reason: r}}")
	s := newServer(l)
	e, err := s.applier.EffectOf(l.State(), revision)
	if err != nil {
		t.Fatal(err)
	}
	current, behind := &ztv1.Progress{Current: true}, &ztv1.Progress{Revision: revision - 1}
	late, old := &ztv1.Proxy{Differs: []string{"cluster a: not ACKed"}}, &ztv1.Proxy{Differs: []string{"the old Envoy process"}}
	for name, tt := range map[string]struct {
		held *ztv1.HeldProxy
		want uint32
	}{
		"disconnected":                {nil, 0},
		"not ACKed":                   {&ztv1.HeldProxy{Proxy: &ztv1.Proxy{}, Acked: behind}, 0},
		"ahead of late resources":     {&ztv1.HeldProxy{Proxy: late, Acked: behind, BlocksAcked: revision}, 1},
		"ACKed":                       {&ztv1.HeldProxy{Proxy: &ztv1.Proxy{}, Acked: current}, 1},
		"ACKed by the new process":    {&ztv1.HeldProxy{Proxy: old, Acked: current, BlocksAcked: revision}, 0},
		"enforced before the upgrade": {&ztv1.HeldProxy{Proxy: old, Acked: current, Enforced: &ztv1.Progress{Revision: revision}}, 1},
	} {
		s.cfg.Proxies = fleet{connected: map[string]*ztv1.HeldProxy{id: tt.held}}
		out := &ztv1.WatchReceiptResponse{Revision: revision}
		if s.addBlocks(out, e); out.Blocks.GetCallees() != 1 || out.Blocks.Denying != tt.want {
			t.Errorf("%s: got %v, want %d of 1 denying", name, out.Blocks, tt.want)
		}
	}
}

// TestRedactOpenStreams checks that an editor gets only the number of the ports in other namespaces.
func TestRedactOpenStreams(t *testing.T) {
	all := &ztv1.WatchReceiptResponse{OpenStreamsOmitted: 1, OpenStreams: []*ztv1.OpenStreams{{Workload: "bank/app"}, {Workload: "shop/web"}}}
	redacted, err := redact(all, func(namespaces ...string) bool { return namespaces[0] == "shop" })
	got, _ := redacted.(*ztv1.WatchReceiptResponse)
	if err != nil || len(got.OpenStreams) != 1 || got.OpenStreams[0].Workload != "shop/web" || got.OpenStreamsOmitted != 2 || len(all.OpenStreams) != 2 {
		t.Errorf("got %v and the error %v, want only shop/web and 2 omitted ports", got, err)
	}
}
