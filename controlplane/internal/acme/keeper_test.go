package acme

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/identity/atrest"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// cluster runs a Keeper with a real state machine and the clock of package synctest.
type cluster struct {
	t              *testing.T
	ca, other      *fakeCA // at ca.example, and at every other host
	term           atomic.Uint64
	ready, pending atomic.Int32
	full           atomic.Bool // the log rejects entries

	mu sync.Mutex // guards st
	st *state.State
}

func test(t *testing.T, f func(*cluster)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := &cluster{t: t, ca: newFakeCA(), other: newFakeCA(), st: state.New()}
		kek := atrest.NewKEK()
		keks, _ := atrest.NewKEKs(kek)
		root, _ := kek.Seal("root", "shop.example", []byte("root"))
		c.must(&logv1.Entry{Op: &logv1.Entry_Init{Init: &logv1.Init{
			TrustDomain: "shop.example", ClusterId: "c", Roots: [][]byte{{1}}, SealedRootKey: root, Admin: &logv1.Admin{Name: "root", Role: "admin"},
		}}})
		c.term.Store(1)
		c.ready.Store(1)
		go New(Config{
			State: c.state, Views: view.NewCache(), Keyring: credentials.NewKeyring(func() atrest.KEKs { return keks }), Term: c.term.Load, Commit: c.commit,
			Answering: func(context.Context, spec.Ref, string) (int, int) { return int(c.ready.Load()), int(c.pending.Load()) },
			Client: func(_ *state.State, _ *policy.Index, ca policy.ACME) *http.Client {
				if strings.HasPrefix(ca.Directory, "https://ca.example/") {
					return &http.Client{Transport: c.ca}
				}
				return &http.Client{Transport: c.other}
			},
			Logger: slog.New(slog.DiscardHandler), Now: time.Now,
		}).Run(t.Context())
		f(c)
	})
}

func (c *cluster) state() *state.State {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.st
}

func (c *cluster) commit(_ context.Context, e *logv1.Entry) (*state.State, error) {
	if c.full.Load() {
		return nil, errors.New("the disk is full")
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	e = proto.CloneOf(e)
	e.Format = state.FormatOf(e)
	var r state.Result
	c.st, r = state.Apply(c.st, c.st.Index()+1, e)
	return c.st, r.Err
}

func (c *cluster) must(e *logv1.Entry) {
	c.t.Helper()
	if _, err := c.commit(c.t.Context(), e); err != nil {
		c.t.Fatal(err)
	}
}

// declare stores a gateway in the namespace edge, and lets the Keeper work for ten seconds.
func (c *cluster) declare(name, ca string, hosts ...string) {
	c.t.Helper()
	c.put(spec.KindEdgeGateway, "edge", name,
		fmt.Sprintf("{acme: {directory: 'https://%s/dir'}, listeners: [{acme: true, host: %s}]}", ca, strings.Join(hosts, "}, {acme: true, host: ")))
}

func (c *cluster) record(host string) *logv1.ACMECertificate {
	return c.state().ACMECertificate("edge/public", host)
}

func (c *cluster) fail(path string, h http.HandlerFunc) { c.ca.with(func() { c.ca.faults[path] = h }) }

// want checks how many orders the CA has received for a host, and whether the host has a certificate.
func (c *cluster) want(host string, orders int, issued bool) {
	c.t.Helper()
	var got int
	c.ca.with(func() { got = len(c.ca.orders[host]) })
	if r := c.record(host); got != orders || (len(r.GetChain()) > 0) != issued {
		c.t.Fatalf("%s has %d orders, %d bytes of certificates and the failure %v; want %d orders, issued: %v", host, got, len(r.GetChain()), r.GetFailure(), orders, issued)
	}
}

const a, b = "a.example", "b.example"

func TestRenewal(t *testing.T) {
	test(t, func(c *cluster) {
		c.declare("public", "ca.example", a)
		first := c.record(a)
		if account := c.state().ACMEAccount("edge/public", "https://ca.example/dir"); account.GetUrl() == "" {
			t.Errorf("the account is %v", account)
		}
		time.Sleep(39 * time.Minute)
		c.want(a, 1, true)
		time.Sleep(2 * time.Minute)
		c.want(a, 2, true)

		// The CA moves the next renewal forward, and a new leader keeps the schedule.
		c.ca.with(func() { c.ca.renewAt = time.Now().Add(20 * time.Minute) })
		time.Sleep(18 * time.Minute)
		c.term.Add(1)
		time.Sleep(time.Minute)
		c.want(a, 2, true)
		time.Sleep(3 * time.Minute)
		c.want(a, 3, true)
		time.Sleep(10 * time.Minute) // a window in the past does not cause a loop
		c.want(a, 3, true)
		c.ca.with(func() {
			if len(c.ca.replaced) != 2 || c.ca.replaced[0] != first.AriId {
				t.Errorf("the orders replace %q, want %q and another", c.ca.replaced, first.AriId)
			}
		})
	})
}

func TestWaitsForInstances(t *testing.T) {
	test(t, func(c *cluster) {
		c.ready.Store(0)
		c.declare("public", "ca.example", a)
		time.Sleep(2 * stragglerWait)
		c.want(a, 0, false)
		c.pending.Store(1)
		c.ready.Store(1)
		time.Sleep(stragglerWait / 2)
		c.want(a, 0, false)
		time.Sleep(stragglerWait)
		c.want(a, 1, true)

		c.term.Store(0)
		time.Sleep(2 * interval)
		c.declare("public", "ca.example", a, b)
		c.want(b, 0, false)
	})
}

func TestBackoff(t *testing.T) {
	test(t, func(c *cluster) {
		invalid := func(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, `{"status": "invalid"}`) }
		c.fail("/authz/"+a, invalid)
		c.declare("public", "ca.example", a, b)
		c.want(b, 1, true)
		for range 5 {
			time.Sleep(6 * time.Minute)
			c.term.Add(1)
		}
		time.Sleep(30 * time.Minute)
		c.want(a, 5, false) // the limit of Let's Encrypt

		c.fail("/authz/"+a, nil)
		c.declare("public", "ca.example", a) // an edit ends the pause
		c.want(a, 6, true)
		if f := c.record(a).Failure; f != nil {
			t.Errorf("the failure %v remains", f)
		}
	})
}

func TestRetryAfter(t *testing.T) {
	test(t, func(c *cluster) {
		c.fail("/order/"+a, func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("Retry-After", "600")
			problem(http.StatusTooManyRequests, "rateLimited")(w, r)
		})
		c.declare("public", "ca.example", a)
		if got, want := c.record(a).GetFailure().GetMessage(), "cannot start an order: as  planned (rateLimited)"; got != want {
			t.Errorf("the message is %q, want %q", got, want)
		}
		c.fail("/order/"+a, nil)
		c.declare("public", "ca.example", a, b)
		time.Sleep(9 * time.Minute)
		c.want(a, 1, false)
		time.Sleep(time.Minute)
		c.want(a, 2, true)
	})
}

func TestSlowNeighbors(t *testing.T) {
	test(t, func(c *cluster) {
		c.other.with(func() { c.other.faults["/dir"] = hang })
		c.declare("stuck", "other.example", b)
		var hosts []string
		for i := range 2 * slots[firstOrder] {
			hosts = append(hosts, fmt.Sprintf("slow%d.example", i))
			c.fail("/authz/"+hosts[i], hang)
		}
		c.declare("public", "ca.example", hosts...)
		time.Sleep(3 * orderTimeout)
		c.declare("public", "ca.example", append(hosts, a)...)
		c.want(a, 1, true)
	})
}

func TestAccounts(t *testing.T) {
	test(t, func(c *cluster) {
		accounts := func() []*logv1.ACMEAccount { return slices.Collect(c.state().ACMEAccounts("edge/public")) }
		c.declare("public", "ca.example", a)
		first := accounts()[0]

		c.ca.with(func() { c.ca.account++ }) // the CA loses the account
		c.declare("public", "ca.example", a, b)
		c.want(b, 2, true)
		if again := accounts()[0]; again.Thumbprint != first.Thumbprint || again.Url == first.Url {
			t.Errorf("after the CA lost %s, the account is %s", first.Url, again.Url)
		}

		c.fail("/order/c.example", problem(http.StatusForbidden, "unauthorized"))
		c.fail("/account", problem(http.StatusForbidden, "unauthorized"))
		c.declare("public", "ca.example", a, "c.example")
		c.ca.with(func() { clear(c.ca.faults) })
		time.Sleep(time.Minute)
		if c.want("c.example", 2, true); accounts()[0].Thumbprint == first.Thumbprint {
			t.Error("the key of a deactivated account is still in use")
		}

		c.other.with(func() { c.other.faults["/dir"] = http.NotFound })
		c.declare("public", "other.example", a)
		c.want(a, 1, true) // the old certificate stays until the new CA works
		c.other.with(func() { clear(c.other.faults) })
		time.Sleep(time.Minute)
		if r := c.record(a); r.Directory != "https://other.example/dir" || len(accounts()) != 1 {
			t.Errorf("the certificate is from %s, and the gateway has %d accounts", r.Directory, len(accounts()))
		}
	})
}

func TestRemovedHost(t *testing.T) {
	test(t, func(c *cluster) {
		c.declare("public", "ca.example", a, b)
		c.declare("public", "ca.example", b)
		c.declare("public", "ca.example", a, b)
		c.want(a, 1, true)
		c.declare("public", "ca.example", b)
		time.Sleep(lifetime)
		c.want(a, 1, false)
	})
}

func TestUnwritableLog(t *testing.T) {
	test(t, func(c *cluster) {
		c.ready.Store(0)
		c.declare("public", "ca.example", a)
		c.full.Store(true)
		c.ready.Store(1)
		time.Sleep(time.Minute)
		c.full.Store(false)
		time.Sleep(2 * storePause)
		c.want(a, 1, true)
	})
}

func TestBadResponses(t *testing.T) {
	respond := func(status int, body string) http.HandlerFunc {
		return func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(status); io.WriteString(w, body) }
	}
	for want, spoil := range map[string]func(*fakeCA){
		"does not cover the host": func(ca *fakeCA) { ca.issueFor = b },
		"not an ACME directory":   func(ca *fakeCA) { ca.faults["/dir"] = respond(200, "{}") },
		"does not use https":      func(ca *fakeCA) { ca.faults["/order/"+a] = respond(200, `{"finalize": "http://ca.example/finalize"}`) },
		"HTTP 403: Forbidden":     func(ca *fakeCA) { ca.faults["/authz/"+a] = respond(403, "a private page") },
		"no HTTP-01 challenge":    func(ca *fakeCA) { ca.faults["/authz/"+a] = respond(200, `{"status": "pending"}`) },
		"did not issue":           func(ca *fakeCA) { ca.faults["/finalize/"+a] = respond(200, `{"status": "invalid"}`) },
	} {
		t.Run(want, func(t *testing.T) {
			test(t, func(c *cluster) {
				c.ca.with(func() { spoil(c.ca) })
				c.declare("public", "ca.example", a)
				if r := c.record(a); len(r.GetChain()) > 0 || !strings.Contains(r.GetFailure().GetMessage(), want) {
					t.Errorf("the record is %v", r)
				}
			})
		})
	}
}
