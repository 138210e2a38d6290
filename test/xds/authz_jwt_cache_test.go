package xds_test

import (
	"fmt"
	"net/http"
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
	m.apply(hastenKeys(t, m.build(conf))...)
	m.wiki.apply(hastenKeys(t, m.wiki.build(m.wiki.conf))...)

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
		return atGateway(brief).status == 200 && atGateway(brief).status == 200 && atGateway(brief).status == 200
	})
	denied(brief)
}

// hastenKeys returns the ECDS resources with a second for the lifetime of fetched keys and for the period of the token
// cache. It checks that the real times add up to five minutes.
func hastenKeys(t *testing.T, resources *xds.Resources) (out []*xds.Resource) {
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
	if period == 0 || lifetime == 0 || period+lifetime > 5*time.Minute {
		t.Fatalf("keys last for %v and cached tokens for %v, want at most five minutes together", lifetime, period)
	}
	return out
}
