package xds_test

import (
	"context"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strconv"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// configChange is a changed configuration and its expected effect on a request that uses an
// existing connection.
type configChange struct {
	from, to      func(*xds.Config) // nil leaves the configuration unchanged
	host, path    string            // default to the host of orders and "/a"
	headers       map[string]string
	before, after string // results of ask
	upgrade       string // status of an upgrade to /ws after the change
	plain         bool   // without TLS
	listener      bool   // the change affects the listener
}

// TestOpenConnections checks that a changed configuration also applies to connections that are already open.
func TestOpenConnections(t *testing.T) {
	denies, authorizer := newAuthorizer(t)
	denies.set(denyResponse(), false)
	keys := newSigner(t, "one")
	sockets := func(c *xds.Config) {
		c.Inbound[0].Upgrades = []string{"websocket"}
		c.Inbound[0].Rules = []xds.Rule{{Grant: "shop/ws", Callers: xdstest.ByWeb(), Upgrades: []string{"websocket"}}}
	}
	noSockets := func(c *xds.Config) {
		c.Inbound[0].Rules = []xds.Rule{{Grant: "shop/all", Callers: xdstest.ByWeb(), Paths: []xds.Path{{Value: "/ws", Kind: xds.Exact}}}}
	}
	except := func(cidr string, left time.Duration) func(*xds.Config) {
		return func(c *xds.Config) {
			c.Inbound[0].Plaintext = []xds.Plaintext{{Exception: "shop/old", CIDRs: []string{cidr}, Until: time.Now().Add(left)}}
		}
	}
	for name, tt := range map[string]configChange{
		"an external authorizer": {
			to:     func(c *xds.Config) { c.Authorizer = &xds.Authorizer{Target: authorizer, Timeout: 10 * time.Second} },
			before: "200", after: "403",
		},
		"no external authorizer": {
			from:   func(c *xds.Config) { c.Authorizer = &xds.Authorizer{Target: authorizer, Timeout: 10 * time.Second} },
			before: "403", after: "200",
		},
		"a header for claims": {
			to:      func(c *xds.Config) { c.StripHeaders = []string{"x-user"} },
			headers: map[string]string{"X-User": "admin"}, before: "200 admin", after: "200",
		},
		"an identity provider": {
			to:      func(c *xds.Config) { c.Providers = []xds.Provider{xdstest.Provider("one", keys.jwks())} },
			headers: map[string]string{"Authorization": "Bearer a.b.c"}, before: "200", after: "401",
		},
		"a removed grant": {
			to: func(c *xds.Config) { c.Inbound[0].Rules = nil }, before: "200", after: "403",
		},
		"a Block": {
			to: func(c *xds.Config) { c.Inbound[0].Blocks = []xds.Block{{Name: "shop/stop"}} }, before: "200", after: "403",
		},
		"a rule for upgrades only": {to: sockets, before: "200", after: "403", upgrade: "101"},
		"no upgrades": {
			from: func(c *xds.Config) { c.Inbound[0].Upgrades = []string{"websocket"} },
			to:   noSockets, before: "200", after: "403", upgrade: "403",
		},
		"an added host": {
			to:   func(c *xds.Config) { c.Inbound[0].Hosts = append(c.Inbound[0].Hosts, "pay.shop.mesh") },
			host: "pay.shop.mesh", before: "404", after: "200",
		},
		"a removed host": {
			from: func(c *xds.Config) { c.Inbound[0].Hosts = append(c.Inbound[0].Hosts, "pay.shop.mesh") },
			host: "pay.shop.mesh", before: "200", after: "404",
		},
		"a health path": {
			to:   func(c *xds.Config) { c.Inbound[0].HealthPath = "/not-ready" },
			path: xds.HealthPath, before: "200", after: "503",
		},
		"the end of an Exception": {
			from: except("127.0.0.0/8", time.Hour), to: except("127.0.0.0/8", -time.Hour),
			plain: true, before: "200", after: "403",
		},
		"an Exception for other peers": {
			from: except("127.0.0.0/8", time.Hour), to: except("10.0.0.0/8", time.Hour),
			plain: true, before: "200", after: "403", listener: true,
		},
		"no Exception": {from: except("127.0.0.0/8", time.Hour), plain: true, before: "200", after: "403", listener: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			tt.test(t)
		})
	}
}

func (e configChange) test(t *testing.T) {
	app := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch {
		case r.URL.Path == "/not-ready":
			w.WriteHeader(http.StatusServiceUnavailable)
		case r.Header.Get("Upgrade") != "":
			w.Header().Set("Connection", "Upgrade")
			w.Header().Set("Upgrade", "websocket")
			w.WriteHeader(http.StatusSwitchingProtocols)
		default:
			_, _ = io.WriteString(w, r.Header.Get("X-User"))
		}
	}))
	t.Cleanup(app.Close)
	conf := func(changes ...func(*xds.Config)) *xds.Config {
		c := xdstest.RulesConfig(app.Listener.Addr().String(), xds.Rule{Grant: "shop/all", Callers: xdstest.ByWeb()})
		for _, change := range changes {
			if change != nil {
				change(c)
			}
		}
		return c
	}
	p := newPKI(t)
	orders := newProxy(t, p, newControl(t, p), conf(e.from))
	clients := map[string]http.RoundTripper{"HTTP/1.1": orders.connect(e.plain, "http/1.1")}
	if !e.plain && e.upgrade == "" {
		clients["HTTP/2"] = orders.connect(false, "h2")
	}
	for version, client := range clients {
		if got := e.ask(t, client); got != e.before {
			t.Fatalf("%s: got %s before, want %s", version, got, e.before)
		}
	}

	from, to := orders.build(conf(e.from)), orders.build(conf(e.to))
	const in = "in/http"
	if same := from.Get(xds.ListenerType, in).Version == to.Get(xds.ListenerType, in).Version; same == e.listener {
		t.Errorf("the listener is unchanged: %v, want %v", same, !e.listener)
	}
	for _, r := range from.All() {
		if to.Get(r.Type, r.Name) == nil {
			orders.c.remove(orders.in.ID, r.Type, r.Name)
		}
	}
	orders.apply(to.All()...)
	for version, client := range clients {
		orders.until(func() bool { // Envoy's workers apply the change shortly after the ACK
			return e.ask(t, client) == e.after
		})
		if e.upgrade == "" {
			continue
		}
		e.path, e.headers = "/ws", map[string]string{"Connection": "Upgrade", "Upgrade": "websocket"}
		if got := e.ask(t, client); got != e.upgrade {
			t.Errorf("%s: got %s for an upgrade, want %s", version, got, e.upgrade)
		}
	}
}

// ask sends a request over the client's connection, which must stay open. It returns the status and the user
// that the application received.
func (e configChange) ask(t *testing.T, client http.RoundTripper) string {
	t.Helper()
	host, path := xdstest.OrdersHost, "/a"
	if e.host != "" {
		host = e.host
	}
	if e.path != "" {
		path = e.path
	}
	r, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "https://"+host+path, nil)
	check(t, err)
	for k, v := range e.headers {
		r.Header.Set(k, v)
	}
	resp, err := client.RoundTrip(r)
	check(t, err)
	defer resp.Body.Close()
	out := strconv.Itoa(resp.StatusCode)
	if resp.StatusCode == http.StatusSwitchingProtocols {
		return out
	}
	body, err := io.ReadAll(resp.Body) // drain the body to keep the connection open
	check(t, err)
	if resp.StatusCode == http.StatusOK && len(body) > 0 {
		out += " " + string(body)
	}
	return out
}

// connect opens one connection and returns a transport that only uses this connection.
func (p *proxy) connect(plain bool, alpn string) http.RoundTripper {
	p.t.Helper()
	scheme, protocols := "https", &http.Protocols{}
	protocols.SetHTTP1(alpn == "http/1.1")
	protocols.SetHTTP2(alpn == "h2")
	if plain {
		scheme = "http"
	}
	transport := &http.Transport{
		Protocols: protocols,
		DialTLSContext: func(context.Context, string, string) (net.Conn, error) {
			return p.dial(8080, p.p.svid(p.t, id("shop/web")), alpn)
		},
	}
	c, err := transport.NewClientConn(p.t.Context(), scheme, p.address(8080))
	check(p.t, err)
	p.t.Cleanup(func() { _ = c.Close() })
	return c
}
