package xds_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"regexp"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	jwtauthnv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/jwt_authn/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protopath"
	"google.golang.org/protobuf/reflect/protorange"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/ztmesh/ztmesh/internal/zttest/connectproxy"
	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

const recentHeader = "X-Ztmesh-Recent-Token"

// TestTokenCache checks that a gateway and a callee cache bearer tokens, and that each of them still notices an expired
// token and a withdrawn key without any server or agent.
func TestTokenCache(t *testing.T) {
	t.Parallel()
	old, next := newSigner(t, "old"), newSigner(t, "next")
	var published atomic.Value
	published.Store(old.jwks())
	idp := newExternalServer(t, "one.example", http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, published.Load()) }))
	provider := xdstest.Provider("one", "")
	provider.InlineKeys, provider.KeysURI, provider.CA, provider.ClockSkew = "", "https://one.example/keys", idp.ca, time.Second
	p, conf := newPKI(t), xdstest.PublicConfig()
	conf.Providers = []xds.Provider{provider}
	c := newControl(t, p)
	c.people, c.optimizes, c.jwtStats = true, true, true
	for _, node := range []string{"i-edge-public", "i-wiki-wiki"} {
		c.set(node, idp.endpoints(xds.JWKSCluster("one")))
	}
	m := newPublicMesh(t, p, c, conf)
	m.apply(hastenKeys(t, m.build(conf), true)...)
	m.wiki.apply(hastenKeys(t, m.wiki.build(m.wiki.conf), true)...)

	// The gateway has a host that requires a user. The callee allows a request without one, so it is asked directly.
	atGateway := func(token string) answer {
		return m.send("GET", xdstest.WikiHost, "/", "Authorization", "Bearer "+token, recentHeader, "true")
	}
	atCallee := func(token string) answer {
		return m.wiki.callAs(xdstest.PublicGateway, true, xdstest.WikiHost, "/", "Authorization: Bearer "+token, recentHeader+": true")
	}
	stat := func(p *proxy, name string) (n int) {
		text, err := p.Admin.Get(t.Context(), "/stats?filter="+name+"$")
		check(t, err)
		for line := range strings.Lines(text) {
			value, _ := strconv.Atoi(strings.TrimSpace(line[strings.LastIndex(line, " "):]))
			n += value
		}
		return n
	}
	// The callee's trial of an application's own tokens also has a cache, which accounts for one hit.
	cached := func(token string) {
		t.Helper()
		m.until(func() bool {
			gateway, callee := stat(m.proxy, "jwt_cache_hit"), stat(m.wiki, "jwt_cache_hit")
			a := atGateway(token)
			if a.status == 200 {
				a.expect(t, 200, receivedSubject, "alice", ">Authorization", "", ">"+recentHeader, "")
			}
			return a.status == 200 && stat(m.proxy, "jwt_cache_hit") == gateway+1 && stat(m.wiki, "jwt_cache_hit") == callee+2
		})
	}
	denied := func(token string) {
		t.Helper()
		m.until(func() bool {
			own := stat(m.proxy, "rbac.zt_.?denied")
			return atGateway(token).status == 401 && stat(m.proxy, "rbac.zt_.?denied") > own && atCallee(token).receivedUser() == ""
		})
	}
	first := old.token(t, claims(), nil)
	cached(first)
	if got := atCallee(first).receivedUser(); got != "alice|one" {
		t.Errorf("the callee's application received the user %q, want alice|one", got)
	}

	c.stop()
	c.stopSockets()
	published.Store(next.jwks())
	denied(first)
	second := next.token(t, claims(), nil)
	cached(second)
	for range 3 { // a denial must not count as a verification
		atGateway(first).expect(t, 401)
		if a := atCallee(first); a.status != 401 {
			t.Errorf("a token of the withdrawn key got status %d at the callee, want 401", a.status)
		}
	}

	published.Store("the provider is failing")
	failures := stat(m.wiki, "jwks_fetch_failed")
	m.until(func() bool { return stat(m.wiki, "jwks_fetch_failed") > failures+3 })
	cached(second)

	var brief string
	m.until(func() bool { // a slow machine may need several attempts
		brief = next.token(t, claims("exp", time.Now().Unix()+1), nil)
		for range 3 {
			if atGateway(brief).status != 200 {
				return false
			}
		}
		return true
	})
	denied(brief)
}

// TestTokenCacheBehindForwardProxy checks a provider whose keys the proxies cannot prefetch. Repeated tokens must cause no
// further fetches, and the gateway must notice a withdrawn key.
func TestTokenCacheBehindForwardProxy(t *testing.T) {
	t.Parallel()
	key := newSigner(t, "old")
	var published atomic.Value
	published.Store(key.jwks())
	var calls atomic.Int32 // fetches and tunnels
	idp := newExternalServer(t, "one.example", http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		calls.Add(1)
		fmt.Fprint(w, published.Load())
	}))
	forward := &connectproxy.Proxy{Targets: map[string]string{"one.example:443": idp.addr.String()}}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		calls.Add(1)
		forward.ServeHTTP(w, r)
	}))
	t.Cleanup(server.Close)
	at := netip.MustParseAddrPort(server.Listener.Addr().String())
	provider := xdstest.Provider("one", "")
	provider.InlineKeys, provider.KeysURI, provider.CA = "", "https://one.example/keys", idp.ca
	p, conf := newPKI(t), xdstest.PublicConfig()
	conf.Providers, conf.ForwardProxy = []xds.Provider{provider}, &xds.ForwardProxy{Host: at.Addr().String(), Port: uint32(at.Port())}
	c := newControl(t, p)
	c.people, c.optimizes = true, true
	for _, node := range []string{"i-edge-public", "i-wiki-wiki"} {
		c.set(node, externalServer{addr: at}.endpoints(conf.ForwardProxy.Cluster()))
	}
	m := newPublicMesh(t, p, c, conf)

	bearer := "Bearer " + key.token(t, claims(), nil)
	send := func() answer { return m.send("GET", xdstest.WikiHost, "/", "Authorization", bearer) }
	m.until(func() bool { return send().status == 200 })
	before := calls.Load()
	for range 30 {
		send().expect(t, 200, receivedSubject, "alice")
	}
	if n := calls.Load() - before; n > 0 {
		t.Fatalf("30 requests with the same token caused %d fetches and tunnels, want none", n)
	}

	m.apply(hastenKeys(t, m.build(conf), false)...) // the callee keeps its keys
	for range 3 {
		m.until(func() bool { return send().status == 200 })
	}
	published.Store(newSigner(t, "next").jwks())
	m.until(func() bool { return send().status == 401 })
}

// hastenKeys returns the ECDS resources with a second for the lifetime of fetched keys and for the period of the token
// cache. It checks that the real times add up to five minutes.
func hastenKeys(t *testing.T, resources *xds.Resources, caches bool) (out []*xds.Resource) {
	t.Helper()
	setting := regexp.MustCompile(`^(local period_seconds[^=]*= )(\d+)`)
	var period, lifetime time.Duration
	for _, r := range (*resources)[xds.ExtensionType] {
		hastened := &xds.Resource{Type: r.Type, Name: r.Name, Version: "hastened", Body: proto.CloneOf(r.Body)}
		check(t, protorange.Range(hastened.Body.ProtoReflect(), func(at protopath.Values) error {
			m, ok := at.Index(-1).Value.Interface().(protoreflect.Message)
			if !ok {
				return nil
			}
			switch m := m.Interface().(type) {
			case *jwtauthnv3.JwtProvider:
				if keys := m.GetRemoteJwks(); keys != nil {
					if m.JwtCacheConfig == nil {
						lifetime = max(lifetime, keys.CacheDuration.AsDuration())
					}
					keys.CacheDuration = durationpb.New(time.Second)
				}
			case *corev3.DataSource:
				if found := setting.FindStringSubmatch(m.GetInlineString()); found != nil {
					period, _ = time.ParseDuration(found[2] + "s")
					m.Specifier = &corev3.DataSource_InlineString{InlineString: setting.ReplaceAllString(m.GetInlineString(), "${1}1")}
				}
			}
			return nil
		}))
		out = append(out, hastened)
	}
	if caches != (period > 0) || lifetime == 0 || period+lifetime > 5*time.Minute {
		t.Fatalf("keys last for %v and cached tokens for %v, want at most five minutes together", lifetime, period)
	}
	return out
}
