package xds_test

import (
	"strings"
	"testing"
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestLoginsAtCallee checks which login tokens a port accepts, and what its application learns about the user.
func TestLoginsAtCallee(t *testing.T) {
	t.Parallel()
	idp, servers := newSigner(t, "one"), newSigner(t, "login")
	conf := xdstest.TokenConfig(newEcho(t), xdstest.Provider("one", idp.jwks()), xdstest.Provider("two", idp.jwks()))
	conf.LoginKeys = servers.jwks()
	in := &conf.Inbound[0]
	xdstest.AddGatewayAccess(in, xdstest.PublicGateway, xdstest.OrdersSite, xdstest.SecondSite)
	xdstest.AddGatewayAccess(in, xdstest.OtherGateway, xdstest.OrdersSite, xdstest.SecondSite, "c.example", "d.example", "e.example") // too many for a list
	anyUser := xds.Conditions{Users: &xds.Users{Provider: "one"}}
	in.Rules = []xds.Rule{
		{Grant: "shop/users", Callers: xdstest.CallersNamed(xdstest.PublicGateway, xdstest.OtherGateway, "shop/web"), Conditions: anyUser},
		{Grant: "shop/anonymous", Callers: xdstest.CallersNamed(xdstest.PublicGateway, "shop/web"), Paths: []xds.Path{{Value: "/open", Kind: xds.Exact}}},
	}
	in.Blocks = []xds.Block{xdstest.UserBlock("mallory", "one", "sub", "mallory")}
	in.Plaintext = []xds.Plaintext{{Exception: "shop/old", CIDRs: []string{"127.0.0.0/8"}, Until: time.Now().Add(time.Hour)}}
	p := newPKI(t)
	c := newControl(t, p)
	orders := newProxy(t, p, c, conf)

	user := func(token string) string { return logintoken.Header + ": " + token }
	login := func(edit ...any) string {
		return user(servers.loginFor(t, xdstest.PublicGateway, xdstest.OrdersSite, edit...))
	}
	bearer := func(edit ...any) string { return "Authorization: Bearer " + idp.token(t, claims(edit...), nil) }
	call := func(caller, host, path string, headers ...string) answer {
		return orders.callAs(caller, strings.HasPrefix(caller, "edge/"), host, path, headers...)
	}
	alice := login()
	orders.until(func() bool {
		return call(xdstest.PublicGateway, xdstest.OrdersSite, "/", alice).receivedUser() == "alice|one"
	})

	forged := []string{"X-Ztmesh-Subject: forged", "X_Ztmesh_Subject: forged", "x-ztmesh.provider: forged", "X-Ztmesh-Email: forged", "X-Ztmesh_Username: forged", "X-User: forged"}
	type row struct {
		name, caller, host, path string
		headers                  []string
		status                   int
		want                     string // the user of an allowed request, or a part of the reason for a denial
	}
	run := func(rows ...row) {
		t.Helper()
		for _, r := range rows {
			a := call(r.caller, r.host, r.path, append(r.headers, forged...)...)
			switch {
			case a.status != r.status:
				t.Errorf("%s: got %d %q %q, want %d", r.name, a.status, a.reason, a.body, r.status)
			case a.status != 200 && (!strings.Contains(a.reason, r.want) || a.header.Get(xds.DecisionHeader) == ""):
				t.Errorf("%s: got the headers %v, want the reason %q and a decision ID", r.name, a.header, r.want)
			case a.status == 200 && (a.receivedUser() != r.want || strings.Contains(a.body, "forged") || a.receivedHeader(logintoken.Header)+a.receivedHeader("x-ztmesh-gateway") != ""):
				t.Errorf("%s: want the user %q, but the application received:\n%s", r.name, r.want, a.body)
			}
		}
	}
	h := func(headers ...string) []string { return headers }
	const gw, site = xdstest.PublicGateway, xdstest.OrdersSite
	ofOther := func(edit ...any) string { return user(servers.loginFor(t, xdstest.OtherGateway, site, edit...)) }
	run(
		row{"login", gw, site, "/", h(login("zt_email", "a@corp.example", "zt_name", "ada")), 200, "alice|one|a@corp.example|ada"},
		row{"another spelling of the host", gw, "Orders.corp.example.:8443", "/", h(alice), 200, "alice|one"},
		row{"unusual claims", gw, site, "/", h(login("sub", "admin ", "zt_name", "Zoë\r\nx: 100%\x00")), 200, "admin%20|one||Zo%C3%AB%0D%0Ax:%20100%25%00"},
		row{"anonymous", gw, site, "/open", nil, 200, ""},
		row{"no user", gw, site, "/", nil, 403, "[default-deny]"},
		row{"bearer token", gw, site, "/", h(bearer("zt_email", "forged", "zt_name", "forged")), 200, "alice|one"},
		row{"bearer token from a workload", "shop/web", xdstest.OrdersHost, "/", h(bearer()), 200, ""},
		row{"login and bearer token", gw, site, "/", h(alice, bearer("sub", "bob")), 200, "alice|one"},
		row{"login and a blocked user's bearer token", gw, site, "/", h(alice, bearer("sub", "mallory")), 403, "[block:shop/mallory]"},
		row{"blocked user", gw, site, "/", h(login("sub", "mallory"), "X-Request-Id: blocked"), 403, "[block:shop/mallory]"},
		row{"another gateway", xdstest.OtherGateway, site, "/", h(alice), 403, "[token]"},
		row{"another host", gw, xdstest.SecondSite, "/", h(alice), 403, "[token]"},
		row{"many hosts", xdstest.OtherGateway, "ORDERS.corp.example:1", "/", h(ofOther()), 200, "alice|one"},
		row{"another of many hosts", xdstest.OtherGateway, xdstest.SecondSite, "/", h(ofOther()), 403, "[token]"},
		row{"two of many audiences", xdstest.OtherGateway, site, "/", h(ofOther("aud", []string{xdstest.OtherGateway + "/" + site, "x"})), 403, "[token]"},
		row{"the mesh name", gw, xdstest.OrdersHost, "/", h(alice), 403, "[token]"},
		row{"another service", gw, site, "/", h(user(servers.loginFor(t, gw, "wiki.corp.example"))), 403, "jwt_authn"},
		row{"a workload with its own grant", "shop/web", site, "/", h(alice), 403, "[token]"},
		row{"two audiences", gw, site, "/", h(login("aud", []string{gw + "/" + site, "x"})), 403, "[token]"},
		row{"expired", gw, site, "/open", h(login("exp", time.Now().Add(-10*time.Second).Unix())), 401, ""},
		row{"no expiration", gw, site, "/open", h(login("exp", nil)), 401, ""},
		row{"signed by the provider", gw, site, "/open", h(user(idp.loginFor(t, gw, site))), 401, ""},
		row{"provider without a login", gw, site, "/open", h(login("iss", logintoken.Issuer("two"))), 401, ""},
		row{"bearer token as login", gw, site, "/open", h(user(idp.token(t, claims(), nil))), 401, ""},
		row{"login as bearer token", gw, site, "/open", h("Authorization: Bearer " + servers.loginFor(t, gw, site)), 401, ""},
		row{"two logins", gw, site, "/open", h(alice, alice), 401, ""},
		row{"text after the login", gw, site, "/open", h(alice + " x"), 401, ""},
	)
	a := call(gw, site, "/", alice, "Authorization: Bearer own", "X-Forwarded-For: 192.0.2.7", "X-Forwarded-Proto: https", "X-Forwarded-Host: "+site)
	for header, want := range map[string]string{"authorization": "Bearer own", "x-user": "alice", "x-forwarded-for": "192.0.2.7,", "x-forwarded-proto": "https", "x-forwarded-host": site} {
		if got := a.receivedHeader(header); !strings.HasPrefix(got, want) {
			t.Errorf("the application received %s: %q, want %q", header, got, want)
		}
	}
	plain := func(header string) answer {
		return orders.requestPlaintext(8080, "GET / HTTP/1.1\r\nHost: "+site+"\r\n"+strings.Join(append(h(header), forged...), "\r\n")+"\r\n\r\n")
	}
	if a := plain(bearer()); a.status != 200 || a.receivedUser() != "" || strings.Contains(a.body, "forged") {
		t.Errorf("plaintext with a bearer token: %+v", a)
	}
	if a := plain(alice); a.status != 403 {
		t.Errorf("plaintext with a login token: %+v", a)
	}
	var e *accesslogv3.HTTPAccessLogEntry
	orders.until(func() bool { e = c.logged("blocked"); return e != nil })
	if got := xds.ReadLogged(e); got.Provider != "one" || got.Subject != "mallory" || got.ID == "" {
		t.Errorf("the denial was logged as %+v", got)
	}

	// A login token names no client, and an application that keeps tokens receives no unverified one.
	conf.Providers[0].ClientClaim, conf.Providers[0].KeepToken = "azp", true
	orders.apply(orders.build(conf).All()...)
	orders.until(func() bool { return call(gw, site, "/", bearer()).status == 403 })
	if a := call(gw, site, "/", alice, "Authorization: Bearer forged"); a.status != 200 || strings.Contains(a.body, "forged") {
		t.Errorf("with KeepToken: %+v", a)
	}

	// A shadow-only provider changes no request that has a bearer token.
	conf.Providers = conf.Providers[:1]
	conf.Providers[0].Enforced = false
	in.Rules, in.Blocks, in.Shadow = in.Rules[1:], nil, &xds.Shadow{Rules: in.Rules[:1]}
	orders.apply(orders.build(conf).All()...)
	orders.until(func() bool { return call(gw, site, "/open", "Authorization: Bearer x").status == 200 })
	run(
		row{"shadow-only login", gw, site, "/open", h(alice), 200, "alice|one"},
		row{"shadow-only bearer token", gw, site, "/open", h(bearer("azp", "orders")), 200, ""},
		row{"shadow-only login as bearer token", gw, site, "/open", h("Authorization: Bearer " + servers.loginFor(t, gw, site)), 200, ""},
	)

	conf.LoginKeys = ""
	orders.apply(orders.build(conf).All()...)
	orders.until(func() bool { return call(gw, site, "/open", alice).status == 401 }) // although the token was cached

	conf.Providers, in.Shadow, in.Entrances = nil, nil, nil
	orders.apply(orders.build(conf).All()...)
	orders.until(func() bool { return call("shop/web", xdstest.OrdersHost, "/open", alice).status == 200 })
	run(row{"port without gateways", "shop/web", xdstest.OrdersHost, "/open", h(alice), 200, ""})
}
