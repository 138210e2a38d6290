package xds_test

import (
	"errors"
	"io"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestTCPPolicy checks that a TCP connection is authorized once, based on caller, address, time and Blocks.
// It covers both RBAC matchers and RBAC policies.
func TestTCPPolicy(t *testing.T) {
	now := time.Now()
	db := newTCPApp(t)
	rule := func(name, caller string, c xds.Conditions) xds.Rule {
		return xds.Rule{Grant: "shop/" + name, Callers: xds.Callers{IDs: []string{id(caller)}}, Conditions: c}
	}
	here, there := []string{"127.0.0.0/8"}, []string{"10.0.0.0/8", "2001:db8::/32"}
	flat := []xds.Rule{
		rule("a", "shop/web", xds.Conditions{}),
		rule("b", "shop/cart", xds.Conditions{Sources: there}),
		rule("c", "shop/here", xds.Conditions{Sources: here}),
		{Grant: "shop/d", Callers: xds.Callers{Prefixes: []string{xdstest.AccountPrefix("ops")}}},
	}
	window := func(w xds.Window) xds.Conditions { return xds.Conditions{Windows: []xds.Window{w}} }
	timed := []xds.Rule{
		rule("e", "shop/before", xds.Conditions{Until: now.Add(time.Hour), Sources: here}),
		rule("f", "shop/after", xds.Conditions{Until: now.Add(-time.Second)}),
		rule("g", "shop/now", window(windowAround(t, "Europe/Berlin", now, time.Hour, true))),
		rule("g", "shop/later", window(windowAround(t, "UTC", now.Add(5*time.Hour), time.Hour, false))),
		rule("h", "shop/mars", window(xds.Window{Zone: "Mars/Olympus", Start: 0, End: 1440})),
		rule("i", "shop/there", xds.Conditions{Until: now.Add(time.Hour), Sources: there}),
	}
	blocks := []xds.Block{
		{Name: "shop/probe-is-bad", Callers: &xds.Callers{IDs: []string{id("ops/probe")}}},
		{Name: "shop/far-is-bad", Callers: &xds.Callers{Prefixes: []string{xdstest.AccountPrefix("far")}}},
	}
	conf := xdstest.RulesConfig(db.target)
	conf.Inbound = []xds.Inbound{{Name: "tcp", Port: 7000, Target: db.target, Protocol: xds.TCP, Rules: flat, Blocks: blocks}}
	for _, ref := range strings.Fields("shop/web shop/cart shop/here shop/before shop/after shop/now shop/later shop/mars shop/there ops/probe ops/other far/web shop/nobody") {
		conf.Inbound[0].Gate = append(conf.Inbound[0].Gate, xds.GateEntry{ID: id(ref), Key: "zt." + strings.ReplaceAll(ref, "/", "-")})
	}
	p := newPKI(t)
	c := newControl(t, p)
	orders := newProxy(t, p, c, conf, "tcppolicy/")
	admitted := func() string {
		var out []string
		for _, g := range conf.Inbound[0].Gate {
			if orders.greeted(g.ID) {
				out = append(out, strings.TrimPrefix(g.Key, "zt."))
			}
		}
		return strings.Join(out, " ")
	}
	if got := admitted(); got != "" {
		t.Errorf("admitted without a policy: %s", got)
	}
	orders.apply(orders.build(conf).All()...)
	if got, want := admitted(), "shop-web shop-here ops-other"; got != want {
		t.Errorf("flat: got %s, want %s", got, want)
	}
	conf.Inbound[0].Rules = append(timed, flat...)
	orders.apply(orders.build(conf).All()...)
	if got, want := admitted(), "shop-web shop-here shop-before shop-now ops-other"; got != want {
		t.Errorf("timed: got %s, want %s", got, want)
	}
	conf.Inbound[0].Blocks = append(blocks, xds.Block{Name: "shop/everybody"})
	for _, rules := range [][]xds.Rule{flat, conf.Inbound[0].Rules} {
		conf.Inbound[0].Rules = rules
		orders.apply(orders.build(conf).All()...)
		if got := admitted(); got != "" {
			t.Errorf("everybody is blocked, but admitted: %s", got)
		}
	}
	if n := db.accepted.Load(); n != 8 {
		t.Errorf("the application got %d connections, want 8", n)
	}
}

// greeted reports whether the application responds to a client with this identity.
func (p *proxy) greeted(id string) bool {
	p.t.Helper()
	conn, err := p.dial(7000, p.p.svid(p.t, id))
	if err != nil {
		return false
	}
	defer conn.Close()
	if _, err := io.WriteString(conn, "x"); err != nil {
		return false
	}
	b := make([]byte, len("hello\nx"))
	_, err = io.ReadFull(conn, b)
	if err != nil && !isClosed(err) {
		p.t.Fatal(err)
	}
	return err == nil && string(b) == "hello\nx"
}

// TestTCPBeforeAuthorization checks that the proxy connects to a TCP application only after it has authorized
// the client.
func TestTCPBeforeAuthorization(t *testing.T) {
	p := newPKI(t)
	app := newTCPApp(t)
	orders := newProxy(t, p, newControl(t, p), xdstest.OrdersConfig(newApp(t), app.target))

	stranger, err := orders.dial(7000, p.svid(t, id("far/stranger")))
	check(t, err) // in TLS 1.3, the client finishes before the server has verified it
	defer stranger.Close()
	_, err = io.WriteString(stranger, "x")
	check(t, err)
	if b, err := io.ReadAll(stranger); len(b) > 0 || errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("a peer that is not admitted got %q, %v", b, err)
	}
	silent, err := orders.dial(7000, p.svid(t, id("far/stranger")))
	check(t, err)
	defer silent.Close()
	check(t, silent.SetReadDeadline(time.Now().Add(300*time.Millisecond))) // long enough to receive a greeting
	if n, err := silent.Read(make([]byte, 1)); n > 0 {
		t.Errorf("a silent peer that is not admitted got %d bytes, %v", n, err)
	}
	if n := app.accepted.Load(); n != 0 {
		t.Errorf("the application got %d connections", n)
	}
	web, err := orders.dial(7000, p.svid(t, id("shop/web")))
	check(t, err)
	defer web.Close()
	_, err = io.WriteString(web, "x")
	check(t, err)
	b := make([]byte, len("hello\nx"))
	if _, err := io.ReadFull(web, b); err != nil || string(b) != "hello\nx" {
		t.Errorf("an admitted peer got %q, %v", b, err)
	}
	if n := app.accepted.Load(); n != 1 {
		t.Errorf("the application got %d connections, want only that of the admitted peer", n)
	}
}
