//go:build system

package gameday

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"strings"
	"syscall"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/edgefleet"
	"github.com/ztmesh/ztmesh/internal/zttest/fleet"
)

// A failure is one way in which a working mesh breaks.
type failure struct {
	name     string
	inject   func(*clinic) (repair func())
	call     *call
	code     string   // what "ztctl check" must report
	also     []string // the other errors that it may report
	inStatus bool     // "ztctl status" must report the code too
	why      string   // a part of the first problem in "ztctl why"; empty if the call keeps working
}

var failures = []failure{
	{name: "stopped_application", inject: site(nil), call: callOrders, code: "application-down", inStatus: true, why: "connection refused"},
	{name: "hanging_application", inject: site(serveHTTP(hang)), call: callOrders, code: "application-timeout", inStatus: true, why: "no response in time"},
	{name: "errors", inject: site(serveHTTP(respond(500))), call: callOrders, code: "application-errors", inStatus: true, why: "received status 500"},
	{name: "some_errors", inject: site(serveHTTP(respond(200, 500))), call: callGateway, code: "application-errors", inStatus: true, why: "received status 500"},
	{name: "crashing_handler", inject: site(serveHTTP(crash)), call: callOrders, code: "application-reset", inStatus: true, why: "no valid response"},
	{name: "frozen_database", inject: freezeDatabase, call: callDatabase, code: "application-stalled", inStatus: true, why: "does not accept connections"},
	{name: "stalled_responses", inject: site(serveHTTP(stall)), call: callOrders, code: "application-timeout", inStatus: true, why: "no response in time"},
	{name: "resetting_database", inject: resetDatabase, call: callDatabase, code: "application-reset", inStatus: true, why: "no valid response"},
	{name: "TLS_on_an_HTTP_port", inject: enableTLS, call: callOrders, code: "protocol-mismatch", inStatus: true, why: "uses TLS"},
	{name: "gRPC_on_an_HTTP_port", inject: site(serveGRPC), call: callOrders, code: "protocol-mismatch", inStatus: true, why: "speaks only HTTP/2"},
	{name: "HTTP1_on_an_HTTP2_port", inject: port("protocol: http,", "protocol: http2,"), call: callOrders, code: "protocol-mismatch", inStatus: true, why: "speaks only HTTP/1"},
	{name: "missing_serverFirst", inject: greetFirst, call: callDatabase, code: "server-first", inStatus: true, why: `set "serverFirst: true"`},
	{name: "wrong_target", inject: port(":7000", ":7001"), call: callOrders, code: "application-down", inStatus: true, why: `correct the port's "target"`},
	{name: "failed_health_path", inject: failHealthPath, call: callOrders, code: "application-not-ready", inStatus: true, why: "/ready does not return status 200"},
	{name: "connection_limit", inject: reachLimit, call: callOrders, code: "connection-limit", inStatus: true, why: "raise maxConnections"},
	{
		name: "stopped_authorizer", inject: port("{serves:", `{externalAuthorizer: {target: "127.0.0.1:1"}, serves:`),
		call: callOrders, code: "authorizer-down", why: "cannot connect to the external authorizer",
	},
	{name: "unreachable_keys", inject: moveKeys, call: callAsUser, code: "provider-keys", why: "cannot fetch the identity provider's keys"},

	{name: "killed_proxy", inject: killOrders, call: callOrders, code: "proxy-disconnected", inStatus: true, why: "is not connected to any server"},
	{name: "frozen_Envoy", inject: freezeEnvoy, call: callOrders, code: "proxy-unresponsive", why: "does not respond to its own agent"},
	{name: "frozen_agent", inject: func(c *clinic) func() { return c.Pause(c.orders) }, call: callOrders, code: "agent-unresponsive or proxy-disconnected"},
	{name: "occupied_port", inject: occupyPort, call: callOrders, code: "proxy-rejected-config", inStatus: true},

	{name: "removed_grant", inject: editing("Grant shop/db", func(string) string { return "" }), call: callDatabase, code: "access-lost", why: "no grant allows the call"},
	{name: "expired_grant", inject: editing("Grant shop/db", expireSoon), call: callDatabase, code: "access-lost", why: "expired"},
	{name: "narrowed_grant", inject: editing("Grant shop/web", replace("/items/**", "/other")), call: callOrders, code: "calls-denied", why: "no grant allows the call"},
	{name: "forgotten_Block", inject: blockWeb, call: callOrders, code: "calls-denied", why: "ztctl unblock"},

	{name: "erased_credential", inject: erasePayKey, call: callPayments, code: "credential-missing", also: []string{"credential-unusable"}, why: "has no usable value"},
	{name: "stopped_external_service", inject: payments(nil), call: callPayments, code: "external-unreachable", why: "the connection was refused"},
	{name: "failing_external_service", inject: payments(serveHTTP(respond(500))), call: callPayments, code: "external-errors", why: "received status 500 from shop/pay"},

	{name: "stopped_gateway", inject: killGateway, call: callGateway, code: "gateway-down", also: []string{"proxy-disconnected"}, why: "is not connected to any server"},
	{name: "erased_certificate", inject: eraseCertificate, call: callGateway, code: "certificate-missing", also: []string{"credential-missing"}, why: "certificate"},

	{name: "stopped_server", inject: killServers(1), call: callOrders, code: "server-unreachable"},
	{name: "lost_quorum", inject: killServers(2), call: callOrders, code: "no-leader", also: []string{"server-unreachable"}},
}

func site(s server) func(*clinic) func() {
	return func(c *clinic) func() {
		c.site.become(s)
		return func() { c.site.become(serveHTTP(respond(200))) }
	}
}

func payments(s server) func(*clinic) func() {
	return func(c *clinic) func() {
		c.payments.become(s)
		return func() { c.payments.become(serveHTTP(respond(200))) }
	}
}

func enableTLS(c *clinic) func() { return site(serveHTTPS(c.CA.Issue("localhost")))(c) }

func freezeDatabase(c *clinic) func() {
	c.db.become(frozen)
	return func() { c.db.become(c.db.echo) }
}

func resetDatabase(c *clinic) func() {
	c.db.become(serveTCP(func(conn net.Conn) {
		conn.Read(make([]byte, 1))
		conn.(*net.TCPConn).SetLinger(0)
		conn.Close()
	}))
	return func() { c.db.become(c.db.echo) }
}

// greetFirst replaces the database with one that sends first. The repair follows the hint, and then restores both.
func greetFirst(c *clinic) func() {
	c.db.greets.Store(true)
	return func() {
		undo := port("protocol: tcp,", "protocol: tcp, serverFirst: true,")(c)
		c.awaitHealth(callDatabase)
		c.db.greets.Store(false)
		undo()
	}
}

// editing applies an edit of one document. The change may break a proxy, so it does not wait for the proxies.
func editing(key string, edit func(string) string) func(*clinic) func() {
	return func(c *clinic) func() {
		before := c.Documents[key]
		c.Submit(c.LeaderIndex(), fleet.Documents(with(c.Documents, zttest.Documents{key: edit(before)}).YAML()))
		return func() { c.Change(nil) }
	}
}

func replace(old, text string) func(string) string {
	return func(s string) string { return strings.Replace(s, old, text, 1) }
}

func port(old, text string) func(*clinic) func() {
	return editing("Workload shop/orders", replace(old, text))
}

func expireSoon(grant string) string {
	return replace("{from:", fmt.Sprintf("{until: %q, from:", time.Now().Add(5*time.Second).UTC().Format(time.RFC3339)))(grant)
}

func failHealthPath(c *clinic) func() {
	restart := site(serveHTTP(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/ready" {
			w.WriteHeader(http.StatusServiceUnavailable)
		} else {
			w.WriteHeader(http.StatusInternalServerError)
		}
	}))(c)
	undo := port("protocol: http,", "protocol: http, healthPath: /ready,")(c)
	return func() {
		restart()
		c.awaitHealth(callOrders)
		undo()
	}
}

// reachLimit allows one request at a time, and keeps one open.
func reachLimit(c *clinic) func() {
	restart := site(serveHTTP(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/items/slow" {
			hang(w, r)
		}
	}))(c)
	undo := port("protocol: http,", "protocol: http, maxConnections: 1,")(c)
	slow := zttest.StartCalls(c.T.Context(), 2, 100*time.Millisecond, func(ctx context.Context) error {
		return fleet.Get(ctx, &http.Client{Timeout: 10 * time.Second}, c.web.Egress, "orders.shop.mesh", "/items/slow")
	})
	return func() {
		restart()
		undo()
		slow.Stop()
	}
}

func moveKeys(c *clinic) func() {
	return editing("IdentityProvider mesh/corp", func(string) string { return c.ProviderSpec(c.Provider.Issuer(), "https://127.0.0.1:1/keys") })(c)
}

func kill(c *clinic, i *edgefleet.Instance) func() {
	i.Agent.Kill()
	return func() { c.Run(i) }
}

func killOrders(c *clinic) func() { return kill(c, c.orders) }

func killGateway(c *clinic) func() { return kill(c, c.Gateways[0]) }

func freezeEnvoy(c *clinic) func() {
	envoy, err := readEnvoyStatus(c.Path(c.orders.Name))
	c.Check(err)
	c.Check(syscall.Kill(envoy.PID, syscall.SIGSTOP))
	resume := func() { _ = syscall.Kill(envoy.PID, syscall.SIGCONT) } // the process may have ended
	c.T.Cleanup(resume)
	return resume
}

// occupyPort declares a port on which another program is listening.
func occupyPort(c *clinic) func() {
	l, err := net.Listen("tcp", net.JoinHostPort(c.orders.Address, "9090"))
	c.Check(err)
	c.T.Cleanup(func() { l.Close() })
	return port("serves: [", fmt.Sprintf("serves: [{name: metrics, port: 9090, protocol: http, target: %q}, ", c.site.address))(c)
}

func blockWeb(c *clinic) func() {
	c.Ztctl("block", "shop/web", "--reason", "an incident", "--timeout", patience.String())
	return func() { c.Ztctl("unblock", "shop/web", "--timeout", patience.String()) }
}

func erasePayKey(c *clinic) func() {
	c.Ztctl("credential", "unset", payKey, "--yes")
	return func() { c.SetCredential(payKey, "second-value") }
}

func eraseCertificate(c *clinic) func() {
	c.Ztctl("credential", "unset", mainCertificate, "--yes")
	return func() {
		certificate, key := c.CA.IssueFiles("*.corp.example")
		c.Ztctl("credential", "set", mainCertificate, "--cert", certificate, "--key", key)
	}
}

// killServers kills servers other than the leader.
func killServers(n int) func(*clinic) func() {
	return func(c *clinic) func() {
		leader, killed := c.LeaderIndex(), []*fleet.Server(nil)
		for offset := range n {
			killed = append(killed, c.Servers[(leader+1+offset)%len(c.Servers)])
			killed[offset].Kill()
		}
		return func() {
			for _, s := range killed {
				c.Check(s.Start(c.Site))
			}
		}
	}
}
