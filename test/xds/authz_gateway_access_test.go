package xds_test

import (
	"crypto/tls"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// callAs sends a GET request to port 8080 with an identity. If marked is true, the request has a gateway's marks.
func (p *proxy) callAs(caller string, marked bool, host, path string, headers ...string) answer {
	p.t.Helper()
	conf := &tls.Config{InsecureSkipVerify: true, Certificates: []tls.Certificate{*p.p.svid(p.t, id(caller)).TLS()}, MinVersion: tls.VersionTLS13}
	if marked {
		conf.ServerName, headers = xds.EntranceServerName(xdstest.OrdersHost), append(headers, "X-Ztmesh-Gateway: "+caller)
	}
	conn, err := (&tls.Dialer{Config: conf}).DialContext(p.t.Context(), "tcp", p.address(8080))
	if err != nil {
		return answer{}
	}
	defer conn.Close()
	check(p.t, conn.SetDeadline(time.Now().Add(patience)))
	return exchange(conn, strings.Join(slices.Concat([]string{"GET " + path + " HTTP/1.1", "Host: " + host}, headers, []string{"", ""}), "\r\n"))
}

// receivedUser returns the user headers that the application received, separated by "|".
func (a answer) receivedUser() string {
	var values []string
	for _, h := range []string{logintoken.SubjectHeader, logintoken.ProviderHeader, logintoken.EmailHeader, logintoken.UsernameHeader} {
		values = append(values, a.receivedHeader(h))
	}
	return strings.TrimRight(strings.Join(values, "|"), "|")
}

// TestAnyWorkloadExcludesGateways checks that rules for all workloads or for a namespace allow no gateway, even while
// the gate admits a gateway that the policy does not know.
func TestAnyWorkloadExcludesGateways(t *testing.T) {
	t.Parallel()
	for name, current := range map[string]bool{"released proxy": false, "current proxy": true} {
		t.Run(name, func(t *testing.T) {
			conf := xdstest.OrdersConfig(newEcho(t), "127.0.0.1:1")
			conf.Inbound = conf.Inbound[:1]
			in := &conf.Inbound[0]
			at := func(path string) []xds.Path { return []xds.Path{{Value: path, Kind: xds.Exact}} }
			in.Rules = []xds.Rule{
				{Grant: "shop/any", Callers: xds.Callers{Any: true}, Paths: at("/any")},
				{Grant: "shop/edge", Callers: xds.Callers{Prefixes: []string{xdstest.AccountPrefix("edge")}}, Paths: at("/edge")},
			}
			p := newPKI(t)
			c := newControl(t, p)
			c.transparent = current
			orders := newProxy(t, p, c, conf)
			status := func(caller string, marked bool, path string) int {
				return orders.callAs(caller, marked, xdstest.OrdersHost, path).status
			}
			wantDenied := func(when string, marked bool, want int) {
				t.Helper()
				for _, path := range []string{"/any", "/edge"} {
					if got := status(xdstest.PublicGateway, marked, path); got != want {
						t.Errorf("%s, marked %t: the gateway got %d for %s, want %d", when, marked, got, path, want)
					}
				}
			}
			orders.until(func() bool { return status("shop/web", false, "/any") == 200 })

			xdstest.AddGatewayAccess(in, xdstest.PublicGateway)
			in.Entrances[0].LoginProvider = ""
			in.Rules = append(in.Rules, xds.Rule{Grant: "shop/own", Callers: xdstest.CallersNamed(xdstest.PublicGateway), Paths: at("/own")})
			orders.apply(orders.build(conf).Get(xds.ExtensionType, xds.GateName(conf.Workload, in.Name)))
			orders.until(func() bool { return status(xdstest.PublicGateway, true, xds.HealthPath) == 200 })
			wantDenied("with the old policy", true, http.StatusForbidden)
			unmarked := http.StatusForbidden
			if current {
				unmarked = 0 // the gate closes the connection
				wantDenied("with the old policy", false, unmarked)
			}

			orders.apply(orders.build(conf).All()...)
			orders.until(func() bool { return status(xdstest.PublicGateway, true, "/own") == 200 })
			wantDenied("with the new policy", true, http.StatusForbidden)
			wantDenied("with the new policy", false, unmarked)
			if got := status("shop/web", false, "/any"); got != 200 {
				t.Errorf("a workload got %d", got)
			}
		})
	}
}

// TestEntranceValidation checks that invalid gateways and tunnel rules are rejected.
// TestIdleHosts checks that a backend with the weight 0 accepts the route's host from a workload.
func TestIdleHosts(t *testing.T) {
	t.Parallel()
	keys := newSigner(t, "one").jwks()
	conf := xdstest.TokenConfig(newEcho(t), xdstest.Provider("one", keys), xdstest.Provider("two", keys))
	conf.LoginKeys = newSigner(t, "login").jwks()
	in := &conf.Inbound[0]
	xdstest.AddGatewayAccess(in, xdstest.PublicGateway)
	in.Entrances[0].IdleHosts = []string{xdstest.OrdersSite}
	in.Rules = []xds.Rule{{Grant: "shop/all", Callers: xdstest.CallersNamed(xdstest.PublicGateway, "shop/web")}}
	p := newPKI(t)
	orders := newProxy(t, p, newControl(t, p), conf)
	orders.until(func() bool { return orders.callAs("shop/web", false, xdstest.OrdersHost, "/").status == 200 })
	for host, want := range map[string]int{xdstest.OrdersSite: 200, xdstest.SecondSite: 404} {
		if got := orders.callAs("shop/web", false, host, "/").status; got != want {
			t.Errorf("a request for %s got the status %d, want %d", host, got, want)
		}
	}
}
