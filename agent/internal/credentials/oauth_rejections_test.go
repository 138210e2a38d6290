package credentials

import (
	"fmt"
	"net/http"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// provider is a token endpoint that numbers its tokens, and an API that accepts only the newest one.
type provider struct{ issued atomic.Int64 }

// An instance is a Holder and its fake Envoy.
type instance struct {
	*bed
	envoy *pipe
	api   *provider
}

func (p *provider) start(t *testing.T) instance {
	b := newBed(t)
	b.endpoint = func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprintf(w, `{"access_token": "%d", "expires_in": 86400}`, p.issued.Add(1))
	}
	i := instance{b, b.subscribe("first"), p}
	b.list("a", oauth(1, "first"))
	b.pass(time.Second)
	return i
}

// reject reports a 401 for a request that started some time ago.
func (i instance) reject(age time.Duration) {
	i.Rejected(xds.RejectedToken{Secret: xds.CredentialSecretName("shop/pay", "first"), Service: "shop/api", Started: time.Now().Add(-age)})
	synctest.Wait()
}

// call sends a request with Envoy's token.
func (i instance) call() {
	if i.envoy.secret() == fmt.Sprint("Bearer ", i.api.issued.Load()) {
		i.Count([]*ztv1.TrafficSample{{Outbound: true, Peer: "shop/api", Status: 200, Count: 1}})
	} else {
		i.Count([]*ztv1.TrafficSample{{Outbound: true, Peer: "shop/api", Status: 401, Count: 1}, {Outbound: true, Peer: "shop/other", Status: 200, Count: 1}})
		i.reject(0)
	}
}

// repeat calls f after each interval, for a duration.
func repeat(duration, interval time.Duration, f func()) {
	for range duration / interval {
		time.Sleep(interval)
		synctest.Wait()
		f()
	}
}

func TestRejectedToken(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		i := new(provider).start(t)
		for _, token := range []string{"Bearer 2", "Bearer 3", "Bearer 4"} {
			i.reject(0)
			i.want(i.envoy, token)
			i.pass(time.Minute)
			i.reject(2 * time.Minute) // the request carried the previous token
			i.pass(forgetAfter)
			i.want(i.envoy, token)
			i.wantStatus(1, "")
		}
		i.change(0, func() { i.endpoint = respond(500, "") })
		i.reject(0)
		i.pass(time.Minute)
		i.want(i.envoy, "Bearer 4")
		i.wantStatus(1, "status 500")
	})
}

// TestEndlessRejections checks that 401s which a new token cannot fix cause few token requests and no false warning.
func TestEndlessRejections(t *testing.T) {
	for _, tt := range []struct {
		name     string
		interval time.Duration
		works    bool // other requests succeed
		problem  string
	}{
		{"the API rejects everything", 250 * time.Millisecond, false, "accepted none"},
		{"an application provokes 401s", 250 * time.Millisecond, true, ""},
		{"a periodic job provokes a 401", 20 * time.Second, true, ""},
	} {
		synctest.Test(t, func(t *testing.T) {
			i := new(provider).start(t)
			traffic := func() {
				if tt.works {
					i.call()
				}
				if i.reject(0); i.envoy.secret() == "" || i.Status()[0].TokensRevoked {
					t.Fatalf("%s: Envoy has the token %q and the status is %+v, want a token and no revocation", tt.name, i.envoy.secret(), i.Status())
				}
			}
			repeat(time.Minute, tt.interval, traffic)
			early := i.api.issued.Load()
			repeat(time.Hour, tt.interval, traffic)
			if later := i.api.issued.Load() - early; early > 6 || later < 11 || later > 18 {
				t.Errorf("%s: got %d tokens in the first minute and %d in the next hour, want at most 6 and then 11 to 18", tt.name, early, later)
			}
			i.wantStatus(1, tt.problem)
			i.pass(forgetAfter + time.Second)
			i.wantStatus(1, "")
		})
	}
}

func TestMutualRevocation(t *testing.T) {
	for _, interval := range []time.Duration{50 * time.Millisecond, time.Second, 10 * time.Second} {
		synctest.Test(t, func(t *testing.T) {
			p := new(provider)
			first, second := p.start(t), p.start(t)
			warned := func() bool { return first.Status()[0].TokensRevoked || second.Status()[0].TokensRevoked }
			traffic := func() { first.call(); second.call() }
			repeat(max(time.Minute, 60*interval), interval, traffic)
			repeat(30*time.Minute, interval, func() {
				if traffic(); !warned() {
					t.Fatalf("with a call every %v, the statuses at %v are %+v and %+v, want a revocation", interval, time.Now(), first.Status(), second.Status())
				}
			})
			repeat(maxReplacement+forgetAfter+time.Minute, interval, first.call)
			if first.want(first.envoy, fmt.Sprint("Bearer ", p.issued.Load())); warned() {
				t.Errorf("with one instance left, the statuses are %+v and %+v, want no revocation", first.Status(), second.Status())
			}
		})
	}
}
