package logins

import (
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

const wikiHost = "wiki.corp.example"

// forwardingGateway returns the gateway of wikiSite, whose provider forwards one claim.
// Its Grant has the given further fields in from.users.
func forwardingGateway(t *testing.T, claim string, users ...string) *gateway {
	t.Helper()
	text := strings.Replace(wikiSite, "kind: list}]", "kind: list}, {name: floor}], forward: {headers: {x-claim: "+claim+"}}", 1) + `---
{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: wiki, name: all},
 spec: {from: {gateways: [edge/public], users: {provider: corp, ` + strings.Join(users, ", ") + `}}, to: {services: [wiki]}}}`
	docs, problems := spec.Parse([]spec.File{{Name: "wiki.yaml", Content: []byte(text)}})
	g, err := newGateway(view.New("corp.example").With(docs, nil), spec.Ref{Namespace: "edge", Name: "public"})
	if g == nil || problems != nil {
		t.Fatalf("building the gateway: got the problems %v and the error %v, want a login", problems, err)
	}
	return g
}

func TestNeedsOfReleasedToken(t *testing.T) {
	g, lists := forwardingGateway(t, "floor"), forwardingGateway(t, "groups")
	current := func(g *gateway) *Token { return &Token{Host: wikiHost, policyHash: g.needsOf(wikiHost).Fingerprint} }
	released := &edgev1.Session{Binding: g.binding, Claims: []byte(`{"floor":"third"}`)}
	marked := g.withNeedsMet(current(g), released)
	if want := []string{logintoken.ClaimNeed("floor")}; marked == nil || !slices.Equal(marked.met, want) {
		t.Fatalf("a released token became %+v, want one that meets %q", marked, want)
	}
	for name, got := range map[string]*Token{
		"a marked token":    g.withNeedsMet(marked, released),
		"an outdated token": g.withNeedsMet(&Token{Host: wikiHost}, released),
		"a missing session": g.withNeedsMet(current(g), nil),
		"a failed userinfo": g.withNeedsMet(current(g), &edgev1.Session{Binding: g.binding, Claims: g.encodeClaims(map[string]any{partialClaim: true})}),
		"a forwarded list":  lists.withNeedsMet(current(lists), released),
	} {
		if got != nil {
			t.Errorf("with %s, the token meets %q, want no new token", name, got.met)
		}
	}
}

func TestTicketReplacesTokenThatExpiresEarly(t *testing.T) {
	v := &visit{gateway: forwardingGateway(t, "floor")}
	v.apiHosts[wikiHost] = []string{"api.corp.example"}
	old := &Token{Host: wikiHost, Expires: time.Unix(2e9, 0), met: []string{logintoken.HostNeed("api.corp.example", "")}}
	for later, want := range map[time.Duration]bool{time.Minute: true, time.Hour: false} {
		if got := v.isBetter(old, &Token{Host: wikiHost, Expires: old.Expires.Add(later)}); got != want {
			t.Errorf("with a ticket that expires %v later, the old token stays: %t, want %t", later, got, want)
		}
	}
}

func TestTicketReplacesEarlierAuthentication(t *testing.T) {
	now := time.Unix(2e9, 0)
	token := func(age time.Duration, met ...string) *Token {
		return &Token{Provider: "corp", Host: wikiHost, Claims: map[string]any{"auth_time": float64(now.Add(-age).Unix())}, met: met}
	}
	old := token(14*time.Minute, logintoken.HostNeed("api.corp.example", ""))
	for _, c := range []struct {
		users string
		age   time.Duration
		stays bool
	}{{"maxAge: 15m", 0, false}, {"maxAge: 15m", 14 * time.Minute, true}, {"", 0, true}} {
		v := &visit{gateway: forwardingGateway(t, "floor", c.users), now: now}
		v.apiHosts[wikiHost] = []string{"api.corp.example"}
		if got := v.isBetter(old, token(c.age)); got != c.stays {
			t.Errorf("with %q and an authentication %v ago, the old token stays: %t, want %t", c.users, c.age, got, c.stays)
		}
	}
}

// onePeer passes the calls for another server to an interceptor.
type onePeer struct{ *grpc.ClientConn }

func (onePeer) Addresses() map[string]string            { return map[string]string{"peer": "127.0.0.1:0"} }
func (p onePeer) Conn(string) (*grpc.ClientConn, error) { return p.ClientConn, nil }

// TestHurriedLookup checks how long a server that hangs could delay the renewal of an outdated token.
func TestHurriedLookup(t *testing.T) {
	var limit time.Duration
	conn, err := grpc.NewClient("127.0.0.1:0", grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithUnaryInterceptor(
		func(ctx context.Context, _ string, _, _ any, _ *grpc.ClientConn, _ grpc.UnaryInvoker, _ ...grpc.CallOption) error {
			deadline, _ := ctx.Deadline()
			limit = time.Until(deadline)
			return nil
		}))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	cfg := Config{Dir: t.TempDir(), Now: time.Now, State: state.New, Peers: onePeer{conn}}
	m := &Manager{cfg: cfg, sessions: newSessionStore(cfg, "sessions")}
	m.sessionOf(t.Context(), &visit{gateway: forwardingGateway(t, "floor")}, &Token{Host: wikiHost}, true)
	if limit == 0 || limit > shareTimeout {
		t.Errorf("the call to the other server may take %v, want at most %v", limit, shareTimeout)
	}
}
