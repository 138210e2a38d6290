package leases

import (
	"cmp"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/tokens"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/util/broadcast"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/leasecall"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

const (
	users    = "from: {gateways: [edge/public], users: {provider: corp%s}}"
	listener = "listeners: [{host: '*.corp.example', namespaces: ['*'], certificate: c}]"
	route    = "{gateways: [edge/public], hosts: [wiki.corp.example], rules: [%s]}"
	rule     = "{headers: {x-mode: [live]}, to: [{service: wiki, port: http}], requestHeaders: {set: {x-mode: seen}}}"
)

var (
	public    = spec.Ref{Namespace: "edge", Name: "public"}
	documents = map[string]string{
		"IdentityProvider mesh/corp":  "{issuer: 'https://corp.example', audiences: [api], jwks: {inline: '$KEYS'}}",
		"IdentityProvider mesh/other": "{issuer: 'https://other.example', audiences: [api], jwks: {inline: '$KEYS'}}",
		"EdgeGateway edge/public":     "{" + listener + ", login: {provider: corp, host: login.corp.example, client: edge}}",
		"EdgeRoute wiki/wiki":         fmt.Sprintf(route, rule),
		"Service wiki/wiki":           "{workloads: [v1, v2]}",
		"Workload wiki/v1":            "{serves: [{name: http, port: 80, protocol: http, upgrades: [websocket], continuous: true}, {name: ssh, port: 22, protocol: tcp}]}",
		"Workload wiki/v2":            "{serves: [{name: http, port: 80, protocol: http, upgrades: [websocket]}, {name: ssh, port: 22, protocol: tcp}]}",
		"Workload shop/web":           "{}",
		"Grant wiki/events":           "{" + fmt.Sprintf(users, ", maxAge: 5m") + ", to: {services: [wiki], ports: [http]}, when: {headers: {x-mode: [seen]}}}",
		"Grant wiki/open":             "{from: {gateways: [edge/public], anonymous: true}, to: {services: [wiki], ports: [http], paths: [/open], upgrades: [websocket]}}",
		"Grant wiki/ssh":              "{" + fmt.Sprintf(users, "") + ", to: {services: [wiki], ports: [ssh]}}",
		"Grant wiki/web":              "{from: {workloads: [shop/web], users: {provider: corp}}, to: {services: [wiki], ports: [http]}}",
	}
)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// bed is the replicated log of a Server. It must be used in a synctest bubble, where time starts on January 1, 2000.
type bed struct {
	*Server
	t       *testing.T
	key     *ecdsa.PrivateKey
	changed *broadcast.Signal

	mu            sync.Mutex
	leader, local *state.State
	lagging       bool      // the local state follows only after a barrier
	cutOff        time.Time // when the server lost the leader
}

func newBed(t *testing.T) *bed {
	b := &bed{t: t, key: must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader)), changed: broadcast.New(), leader: state.New()}
	b.Server = New(Config{
		Log: b, Views: view.NewCache(), Now: time.Now,
		Tokens: tokens.New(tokens.Config{Logger: slog.New(slog.DiscardHandler), Now: time.Now, Metrics: prometheus.NewRegistry()}),
	})
	b.commit(&logv1.Entry{Op: &logv1.Entry_Init{Init: &logv1.Init{TrustDomain: "shop.example", ClusterId: "c", Admin: &logv1.Admin{Name: "root", Role: "admin"}}}})
	b.setKeys(&logv1.LoginKey{Id: "k", PublicKey: must(x509.MarshalPKIXPublicKey(b.key.Public())), SignsFrom: timestamppb.Now()})
	b.apply(documents)
	return b
}

func (b *bed) State() *state.State {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.local
}

func (b *bed) Watch(ctx context.Context, f func(*state.State, state.Changes) error) error {
	for {
		next := b.changed.Next()
		if err := cmp.Or(f(b.State(), state.Changes{}), wait.For(ctx, next)); err != nil {
			return err
		}
	}
}

func (b *bed) Barrier(context.Context) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	if !b.cutOff.IsZero() {
		return errors.New("no leader")
	}
	b.local = b.leader
	return nil
}

func (b *bed) LastContact() time.Time {
	b.mu.Lock()
	defer b.mu.Unlock()
	return cmp.Or(b.cutOff, time.Now())
}

func (b *bed) commit(e *logv1.Entry) {
	b.mu.Lock()
	e.Format, e.When = state.FormatOf(e), timestamppb.Now()
	next, r := state.Apply(b.leader, b.leader.Index()+1, e)
	if b.leader = must(next, r.Err); !b.lagging {
		b.local = next
	}
	b.mu.Unlock()
	b.changed.Send()
}

// apply changes documents. An empty body deletes a document.
func (b *bed) apply(changes map[string]string) {
	keys := must(json.Marshal(jose.JSONWebKeySet{Keys: []jose.JSONWebKey{{Key: b.key.Public(), KeyID: "k"}}}))
	lineage := b.leader.Lineage()
	op := &logv1.Apply{Lineage: lineage[:], ValidatedAt: b.leader.Revision()}
	for name, body := range changes {
		f := strings.Fields(strings.Replace(name, "/", " ", 1))
		key := &logv1.Key{Kind: f[0], Namespace: f[1], Name: f[2]}
		if body == "" {
			op.Deletes = append(op.Deletes, key)
			continue
		}
		docs, problems := spec.Parse([]spec.File{{Content: fmt.Appendf(nil, "apiVersion: ztmesh.dev/v1alpha1\nkind: %s\nmetadata: {namespace: %s, name: %s}\nspec: %s\n",
			f[0], f[1], f[2], strings.ReplaceAll(body, "$KEYS", string(keys)))}})
		if len(docs) != 1 {
			b.t.Fatal(problems)
		}
		op.Puts = append(op.Puts, &logv1.Put{Key: key, Document: spec.Canonical(docs[0])})
	}
	b.commit(&logv1.Entry{Op: &logv1.Entry_Apply{Apply: op}})
}

func (b *bed) setKeys(keys ...*logv1.LoginKey) {
	b.commit(&logv1.Entry{Op: &logv1.Entry_PutLoginKeys{PutLoginKeys: &logv1.PutLoginKeys{Keys: keys, Replaces: b.leader.LoginKeys().GetVersion()}}})
}

func (b *bed) endLogin(gateway, key string, sequence uint64) {
	l := &logv1.EndedLogin{Gateway: gateway, Key: key, Sequence: sequence, Until: timestamppb.New(time.Now().Add(24 * time.Hour))}
	b.commit(&logv1.Entry{Op: &logv1.Entry_EndLogins{EndLogins: &logv1.EndLogins{Ends: []*logv1.LoginEnd{{Login: l}}, Cause: logv1.EndCause_END_CAUSE_LOGOUT}}})
}

func (b *bed) sign(user, issuer, audience string, lifetime time.Duration) string {
	signer := must(jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256, Key: jose.JSONWebKey{Key: b.key, KeyID: "k"}}, nil))
	return must(jwt.Signed(signer).Claims(map[string]any{
		"iss": issuer, "aud": audience, "sub": user, "exp": time.Now().Add(lifetime).Unix(), "auth_time": time.Now().Unix(),
		logintoken.SessionClaim: user + "-session", logintoken.UserClaim: user, logintoken.SequenceClaim: 5,
	}).Serialize())
}

func (b *bed) login(user, host string) string {
	return b.sign(user, logintoken.Issuer("corp"), logintoken.Audience("edge/public", host), 8*time.Hour)
}

func (b *bed) bearer(user string) string {
	return b.sign(user, "https://corp.example", "api", 8*time.Hour)
}

// events returns the lease of an event stream at the gateway.
func events(path, callee, login, bearer string) *edgev1.Lease {
	l := &edgev1.Lease{
		Started: timestamppb.Now(), Service: "wiki/wiki", Port: "http", Kind: leasecall.Events, Method: "GET", Authority: "wiki.corp.example:8443",
		Path: []byte(path), Headers: []*edgev1.LeaseHeader{{Name: "x-mode", Value: []byte("seen")}}, LoginToken: login, BearerToken: bearer,
	}
	if callee != "" {
		l.Peer = "spiffe://shop.example/ns/wiki/sa/" + callee
	}
	return l
}

// agent is the server's end of a call.
type agent struct {
	grpc.ServerStream
	t        *testing.T
	requests chan *edgev1.HoldLeasesRequest
	names    []string // by lease ID

	mu       sync.Mutex
	verdicts map[string]string
	settled  []int // the number of leases with a verdict at each response that was not partial
	err      error
}

func (b *bed) connect(own spec.Ref, first *edgev1.HoldLeasesRequest) *agent {
	a := &agent{t: b.t, requests: make(chan *edgev1.HoldLeasesRequest, 1), verdicts: map[string]string{}}
	a.requests <- first
	go func() {
		err := b.Serve(a, "instance", own, func() error { return nil })
		a.mu.Lock()
		defer a.mu.Unlock()
		a.err = err
	}()
	synctest.Wait()
	return a
}

func (a *agent) Context() context.Context { return a.t.Context() }

func (a *agent) Recv() (*edgev1.HoldLeasesRequest, error) {
	select {
	case r := <-a.requests:
		return r, nil
	case <-a.t.Context().Done():
		return nil, context.Canceled
	}
}

func (a *agent) Send(r *edgev1.HoldLeasesResponse) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, v := range r.GetVerdicts() {
		text := cmp.Or(v.GetCause(), "open")
		if v.GetReleased() {
			text = "released"
		} else if v.GetUntil() != nil {
			text += "@" + v.GetUntil().AsTime().Format(time.TimeOnly)
		}
		a.verdicts[a.names[v.GetId()]] = text
	}
	if !r.GetPartial() {
		a.settled = append(a.settled, len(a.verdicts))
	}
	return nil
}

func (a *agent) open(leases map[string]*edgev1.Lease) {
	r := &edgev1.HoldLeasesRequest{}
	a.mu.Lock()
	for name, l := range leases {
		l.Id, a.names, r.Opened = uint64(len(a.names)), append(a.names, name), append(r.Opened, l)
	}
	a.mu.Unlock()
	a.requests <- r
}

// want checks the verdicts, which are written as name=verdict. All other leases must be open.
func (a *agent) want(verdicts string) {
	a.t.Helper()
	synctest.Wait()
	a.mu.Lock()
	defer a.mu.Unlock()
	want := map[string]string{}
	for _, name := range a.names {
		want[name] = "open"
	}
	for v := range strings.FieldsSeq(verdicts) {
		name, verdict, _ := strings.Cut(v, "=")
		want[name] = verdict
	}
	if !maps.Equal(a.verdicts, want) || a.err != nil {
		a.t.Errorf("the verdicts are %v, want %v; the call's error is %v", a.verdicts, want, a.err)
	}
}

func (a *agent) wantError(want error) {
	a.t.Helper()
	synctest.Wait()
	a.mu.Lock()
	defer a.mu.Unlock()
	if !errors.Is(a.err, want) {
		a.t.Errorf("the call's error is %v, want %v", a.err, want)
	}
}

func (b *bed) gatewayLeases() map[string]*edgev1.Lease {
	anonymous := events("/open", "v1", "", "")
	anonymous.Kind = leasecall.WebSocket
	return map[string]*edgev1.Lease{
		"anna":      events("/a", "v1", b.login("anna", "wiki.corp.example"), "app.own.token"),
		"ben":       events("/b", "v2", b.login("ben", "wiki.corp.example"), ""),
		"api":       events("/a", "", "", b.bearer("anna")), // the callee is not known yet
		"anonymous": anonymous,
		"ssh":       {Started: timestamppb.Now(), Service: "wiki/wiki", Port: "ssh", Kind: leasecall.Tunnel, LoginToken: b.login("anna", "wiki.wiki.mesh")},
	}
}

// TestCauses checks each change in both orders: after the leases have been opened, and just before they arrive.
func TestCauses(t *testing.T) {
	apply := func(pairs ...string) func(*bed) {
		changes := map[string]string{}
		for i := 0; i < len(pairs); i += 2 {
			changes[pairs[i]] = pairs[i+1]
		}
		return func(b *bed) { b.apply(changes) }
	}
	grant := func(rest string) string { return "{" + fmt.Sprintf(users, "") + ", " + rest + "}" }
	const http, routed = "to: {services: [wiki], ports: [http]}", "anna=route ben=route api=route anonymous=route"
	for name, c := range map[string]struct {
		change func(*bed)
		want   string
	}{
		"other namespace":     {apply("Workload shop/cart", "{}"), ""},
		"other document":      {apply("Workload wiki/other", "{}", "Workload edge/other", "{}"), ""},
		"session ended":       {func(b *bed) { b.endLogin("edge/public", "anna-session", 5) }, "anna=logout ssh=logout"},
		"user ended":          {func(b *bed) { b.endLogin("edge/public", "ben", 9) }, "ben=logout"},
		"all ended":           {func(b *bed) { b.endLogin("edge/public", state.AllLogins, 5) }, "anna=logout ben=logout ssh=logout"},
		"earlier login ended": {func(b *bed) { b.endLogin("edge/public", "anna", 4) }, ""},
		"other gateway":       {func(b *bed) { b.endLogin("edge/other", state.AllLogins, 9) }, ""},
		"login keys removed":  {func(b *bed) { b.setKeys() }, "anna=token ben=token ssh=token"},
		"login provider":      {apply("EdgeGateway edge/public", "{"+listener+", login: {provider: other, host: login.corp.example, client: edge}}"), "anna=token ben=token ssh=token"},
		"provider's key":      {apply("IdentityProvider mesh/corp", `{issuer: 'https://corp.example', audiences: [api], jwks: {inline: '{"keys":[]}'}}`), "api=token"},
		"provider's audience": {apply("IdentityProvider mesh/corp", "{issuer: 'https://corp.example', audiences: [new], jwks: {inline: '$KEYS'}}"), "api=token"},
		"user blocked":        {apply("Block mesh/b", "{users: {provider: corp, subjects: [anna]}, reason: r}"), "anna=block api=block ssh=block"},
		"gateway blocked":     {apply("Block edge/b", "{workloads: [public], reason: r}"), "anna=block ben=block api=block anonymous=block ssh=block"},
		"member blocked":      {apply("Block wiki/b", "{services: [v2], reason: r}"), "ben=block"},
		"foreign Block":       {apply("Block shop/b", "{users: {provider: corp, subjects: [anna]}, reason: r}"), ""},
		"grant removed":       {apply("Grant wiki/open", "", "Grant wiki/ssh", ""), "anonymous=grant ssh=grant"},
		"grant replaced":      {apply("Grant wiki/events", "", "Grant wiki/new", grant(http)), ""},
		"path narrowed":       {apply("Grant wiki/events", grant("to: {services: [wiki], ports: [http], paths: [/a]}")), "ben=grant"},
		"header narrowed":     {apply("Grant wiki/events", grant(http+", when: {headers: {x-mode: [live]}}")), "anna=grant ben=grant api=grant"},
		"until":               {apply("Grant wiki/ssh", grant("to: {services: [wiki], ports: [ssh]}, until: '2000-01-01T01:00:00Z'")), "ssh=grant@01:00:00"},
		"window after until": {apply(
			"Grant wiki/ssh", grant("to: {services: [wiki], ports: [ssh]}, until: '2000-01-01T01:00:00Z'"),
			"Grant wiki/night", grant("to: {services: [wiki], ports: [ssh]}, when: {windows: [{start: '00:50', end: '03:00', zone: UTC}]}"),
		), "ssh=grant@03:00:00"},
		"CEL time":       {apply("Grant wiki/events", grant(http+`, when: {cel: 'request.time < timestamp("2000-01-01T00:01:00Z")'}`)), ""},
		"route removed":  {apply("EdgeRoute wiki/wiki", ""), routed},
		"route shadowed": {apply("EdgeRoute wiki/wiki", fmt.Sprintf(route, "{paths: [/b], redirect: {path: /}}, "+rule)), "ben=route"},
		"route extended": {apply("EdgeRoute wiki/wiki", fmt.Sprintf(route, "{headers: {x-mode: [seen]}, redirect: {path: /}}, "+rule)), ""},
		"backend":        {apply("EdgeRoute wiki/wiki", fmt.Sprintf(route, "{to: [{service: v1, port: http}]}")), routed},
		"host disputed":  {apply("EdgeRoute shop/wiki", fmt.Sprintf(route, "{to: [{service: web}]}")), routed},
	} {
		for _, racing := range []bool{false, true} {
			t.Run(fmt.Sprint(name, " ", racing), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					b := newBed(t)
					a, leases := b.connect(public, &edgev1.HoldLeasesRequest{}), b.gatewayLeases()
					if !racing {
						a.open(leases)
						a.want("")
					}
					time.Sleep(6 * time.Minute) // longer than maxAge
					if c.change(b); racing {
						a.open(leases)
					}
					a.want(c.want)
				})
			})
		}
	}
}

// TestOwnTokens checks that a stream on an anonymous path keeps the application's own token, but not one that had a user.
func TestOwnTokens(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBed(t)
		own, user := events("/open", "v1", "", "app.own.token"), events("/open", "v1", "", b.bearer("anna"))
		own.Kind, user.Kind = leasecall.WebSocket, leasecall.WebSocket
		a := b.connect(public, &edgev1.HoldLeasesRequest{})
		a.open(map[string]*edgev1.Lease{"own": own, "user": user, "escaped": events("/a%2Fb%2520", "v1", b.login("ben", "wiki.corp.example"), "")})
		a.want("")
		b.apply(map[string]string{"IdentityProvider mesh/corp": `{issuer: 'https://corp.example', audiences: [api], jwks: {inline: '{"keys":[]}'}}`})
		a.want("user=token")
	})
}

// TestOrdinaryResponses checks that ordinary responses outlast their token and their backend, but not their route.
func TestOrdinaryResponses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBed(t)
		token, leases := b.sign("anna", "https://corp.example", "api", time.Minute), map[string]*edgev1.Lease{}
		add := func(name, kind string) {
			leases[name] = events("/", "v1", "", token)
			leases[name].Kind = kind
		}
		for _, kind := range []string{leasecall.Download, leasecall.Response, leasecall.Events} {
			add(kind, kind)
		}
		leases["login"] = events("/", "v1", b.login("anna", "wiki.corp.example"), "")
		leases["login"].Kind = leasecall.Download
		time.Sleep(time.Hour)
		add("late", leasecall.Download)
		a := b.connect(public, &edgev1.HoldLeasesRequest{})
		a.open(leases)
		a.want("events=token late=token")
		b.apply(map[string]string{"EdgeRoute wiki/wiki": fmt.Sprintf(route, "{to: [{service: v2, port: http}]}")})
		a.want("events=token late=token")
		b.apply(map[string]string{"EdgeRoute wiki/wiki": fmt.Sprintf(route, "{redirect: {path: /}}")})
		a.want("events=token late=token download=route response=route login=route")
	})
}

func TestContinuousPort(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBed(t)
		inbound := func(caller, login, bearer string) *edgev1.Lease {
			l := events("/", "", login, bearer)
			l.Service, l.Peer, l.Source = "", "spiffe://shop.example/ns/"+caller, "192.0.2.1"
			if login == "" {
				l.Authority = "wiki.wiki.svc.cluster.local" // the proxy accepts the name of a Kubernetes Service
			}
			return l
		}
		a := b.connect(spec.Ref{Namespace: "wiki", Name: "v1"}, &edgev1.HoldLeasesRequest{})
		a.open(map[string]*edgev1.Lease{
			"web":    inbound("shop/sa/web", "", b.bearer("anna")),
			"skewed": inbound("shop/sa/web", "", b.sign("anna", "https://corp.example", "api", -10*time.Second)),
			"forged": inbound("shop/sa/web", "", b.bearer("anna")+"A"),
			"anna":   inbound("edge/sa/public", b.login("anna", "wiki.corp.example"), ""),
			"ben":    inbound("edge/sa/public", b.login("ben", "wiki.corp.example"), ""),
		})
		a.want("forged=token skewed=token@00:00:20")
		b.apply(map[string]string{"Block shop/b": "{workloads: [web], reason: r}"})
		b.endLogin("edge/public", "anna", 5)
		a.want("forged=token skewed=block web=block anna=logout")
		b.apply(map[string]string{"Workload wiki/v1": documents["Workload wiki/v2"]})
		a.want("forged=token skewed=block web=block anna=logout ben=released")
	})
}

func TestLaggingServer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBed(t)
		b.apply(map[string]string{"Grant wiki/ssh": ""})
		a := b.connect(public, &edgev1.HoldLeasesRequest{})
		b.lagging = true
		b.apply(map[string]string{"Grant wiki/ssh": documents["Grant wiki/ssh"]})
		a.open(b.gatewayLeases()) // the callee already has the new grant
		a.want("")

		b.endLogin("edge/public", "ben", 5)
		moved := b.connect(public, &edgev1.HoldLeasesRequest{Index: b.leader.Index()})
		a.wantError(errReplaced)
		moved.open(b.gatewayLeases())
		moved.want("ben=logout")

		b.mu.Lock()
		b.cutOff = time.Now()
		b.mu.Unlock()
		time.Sleep(leaderSilence + heartbeat)
		moved.wantError(errIsolated)
		b.connect(public, &edgev1.HoldLeasesRequest{LastResort: true, Index: b.leader.Index() + 1}).wantError(errBehind)
		last := b.connect(public, &edgev1.HoldLeasesRequest{LastResort: true})
		last.open(b.gatewayLeases())
		last.want("ben=logout")
		time.Sleep(lastResortTime)
		last.wantError(errIsolated)
	})
}

// TestOnlyAffectedLeases checks the work that changes cause with many leases.
func TestOnlyAffectedLeases(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBed(t)
		b.apply(map[string]string{"Grant wiki/events": "{" + fmt.Sprintf(users, "") + ", to: {services: [wiki], ports: [http]}}"})
		table, r := newTable(b.cfg, public), &edgev1.HoldLeasesRequest{}
		logins := []string{b.login("anna", "wiki.corp.example"), b.login("ben", "wiki.corp.example")}
		for i := range 10_000 {
			l := events("/", "v1", logins[i%2], "")
			l.Id, l.Headers[0].Value, r.Opened = uint64(i), fmt.Append(nil, i), append(r.Opened, l)
		}
		table.update(r)
		step := func(what string, stale, decisions, left int) {
			t.Helper()
			if err := table.advance(b.State()); err != nil {
				t.Fatal(err)
			}
			clear(table.decisions)
			leases := table.takeStale(len(r.Opened))
			if table.evaluate(leases, true); len(leases) != stale || len(table.decisions) != decisions || len(table.leases) != left {
				t.Errorf("%s: %d stale leases, %d decisions and %d remaining leases", what, len(leases), len(table.decisions), len(table.leases))
			}
		}
		step("start", 10_000, 2, 10_000)
		b.apply(map[string]string{"Workload shop/cart": "{}"})
		step("another namespace", 0, 0, 10_000)
		b.endLogin("edge/public", "anna", 5)
		step("logout", 5000, 0, 5000)
		b.apply(map[string]string{"Grant wiki/events": ""})
		if step("removed grant", 5000, 1, 0); table.shares.bytes != 0 || len(table.tokens) != 0 {
			t.Errorf("the empty table has %d bytes and %d tokens", table.shares.bytes, len(table.tokens))
		}
	})
}

// TestPartialResponses checks that only the response to the last batch counts as complete.
func TestPartialResponses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, leases := newBed(t).connect(public, &edgev1.HoldLeasesRequest{}), map[string]*edgev1.Lease{}
		for i := range 2*batch + 1 {
			leases[fmt.Sprint(i)] = events("/open", "", "", "")
		}
		a.open(leases)
		synctest.Wait()
		a.mu.Lock()
		defer a.mu.Unlock()
		if want := []int{0, len(leases)}; !slices.Equal(a.settled, want) {
			t.Errorf("the complete responses follow %v verdicts, want %v", a.settled, want)
		}
	})
}
