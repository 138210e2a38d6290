//go:build system

package gameday

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/edgefleet"
	"github.com/ztmesh/ztmesh/internal/zttest/fleet"
)

// clinic is a working mesh into which TestDiagnosis injects one failure at a time.
type clinic struct {
	*edgefleet.World
	web, orders        *edgefleet.Instance
	site, db, payments *faultyApp
	token              string // a user's bearer token
}

// A call is something that a client does, together with its description for "ztctl why".
type call struct {
	why []string
	try func(*clinic) error
}

var (
	callOrders = &call{[]string{"shop/web", "GET orders:http /items/1"}, func(c *clinic) error { return c.get("orders.shop.mesh", "/items/1", "") }}
	callAsUser = &call{
		[]string{"shop/web", "GET orders:http /mine", "--user", "corp:anna"},
		func(c *clinic) error { return c.get("orders.shop.mesh", "/mine", c.token) },
	}
	callDatabase = &call{[]string{"shop/web", "TCP orders:db"}, (*clinic).queryDatabase}
	callPayments = &call{[]string{"shop/web", "GET pay /charge"}, func(c *clinic) error {
		return c.get(strings.Replace(c.payments.address, "127.0.0.1", "localhost", 1), "/charge", "")
	}}
	callGateway = &call{[]string{"https://" + ordersHost + "/items/1"}, func(c *clinic) error {
		if resp := c.Network.Get("https://" + ordersHost + "/items/1"); resp.Status != http.StatusOK {
			return fmt.Errorf("got %+v", resp)
		}
		return nil
	}}
	allCalls = []*call{callOrders, callAsUser, callDatabase, callPayments, callGateway}
)

// callTimeout is the clients' timeout. A call that exceeds it on a busy machine is only repeated.
const callTimeout = time.Second

// bearer is a transport that sends a bearer token, unless the token is empty.
type bearer string

func (token bearer) RoundTrip(r *http.Request) (*http.Response, error) {
	if token != "" {
		r.Header.Set("Authorization", "Bearer "+string(token))
	}
	return http.DefaultTransport.RoundTrip(r)
}

func (c *clinic) get(host, path, token string) error {
	return fleet.Get(context.Background(), &http.Client{Timeout: callTimeout, Transport: bearer(token)}, c.web.Egress, host, path)
}

// queryDatabase waits for the greeting if the database sends one, and then expects an echo.
func (c *clinic) queryDatabase() error {
	conn, err := net.Dial("tcp", net.JoinHostPort(c.web.Egress, dbPort))
	if err != nil {
		return err
	}
	defer conn.Close()
	conn.SetDeadline(time.Now().Add(callTimeout))
	if c.db.greets.Load() {
		if _, err := io.ReadFull(conn, make([]byte, len(greeting))); err != nil {
			return err
		}
	}
	io.WriteString(conn, "?")
	_, err = io.ReadFull(conn, make([]byte, 1))
	return err
}

func newClinic(t *testing.T) *clinic {
	c := &clinic{World: edgefleet.New(t, edgefleet.Config{Servers: 3, Gateways: 1, FastDrain: true})}
	c.web, c.orders = c.NewInstance("web", "shop/web"), c.NewInstance("orders", "shop/orders")
	c.site, c.db = newFaultyApp(c.World, c.NewAddress()+":7000"), newFaultyApp(c.World, c.NewAddress()+":7000")
	c.payments = newFaultyApp(c.World, lowPort(t))
	c.site.become(serveHTTP(respond(200)))
	c.db.become(c.db.echo)
	c.payments.become(serveHTTP(respond(200)))
	c.Person("anna", "staff")
	c.token = c.Provider.BearerToken("anna", "api", map[string]any{"exp": time.Now().Add(24 * time.Hour).Unix()})
	_, payPort, _ := net.SplitHostPort(c.payments.address)
	c.Documents = with(c.Documents, zttest.Documents{
		"Workload shop/web":        `{tcpCalls: [{service: "orders:db", localPort: ` + dbPort + "}]}",
		"Workload shop/orders":     fmt.Sprintf("{serves: [{name: http, port: 8080, protocol: http, target: %q}, {name: db, port: 5432, protocol: tcp, target: %q}]}", c.site.address, c.db.address),
		"Grant shop/web":           grant("workloads: [web]", toOrders, "paths: [/items/**]"),
		"Grant shop/users":         grant("workloads: [web], users: {provider: corp}", toOrders, "paths: [/mine]"),
		"Grant shop/db":            grant("workloads: [web]", toDB, ""),
		"Grant shop/public":        grant(anonymous, toOrders, "paths: [/items/**]"),
		"Grant shop/pay":           grant("workloads: [web]", "services: [pay]", ""),
		"EdgeRoute shop/orders":    "{gateways: [edge/public], hosts: [" + ordersHost + "], rules: [{to: [{service: orders, port: http}]}]}",
		"Credential " + payKey:     "{hosts: [localhost], header: {name: authorization}}",
		"Service shop/pay":         "{external: {hosts: [localhost], port: " + payPort + ", tls: {disabled: true}, credential: pay}}",
		"Exception shop/pay":       edgefleet.Loopback("pay"),
		"Exception shop/plaintext": "{finding: plaintext-egress, subject: pay, owner: tests, reason: test, until: 2040-01-01T00:00:00Z}",
		"Workload bank/ledger":     "{}",
	})
	c.Start(c.web, c.orders, c.NewInstance("ledger", "bank/ledger"))
	c.SetCredential(payKey, "first-value")
	return c
}

// problem is an element of the output of "ztctl check", or of a proxy's problems in "ztctl status".
type problem struct{ Code, Severity, Subject, Message, Hint, Caller, Service, Port string }

// check runs "ztctl check", and verifies its exit code.
func (c *clinic) check(args ...string) ([]problem, error) {
	text, err := c.TryZtctl(append([]string{"check", "-o", "json"}, args...)...)
	var out struct{ Problems []problem }
	if json.Unmarshal([]byte(text), &out) != nil {
		return nil, fmt.Errorf("ztctl check printed %q: %w", text, err)
	}
	if failed := slices.ContainsFunc(out.Problems, func(p problem) bool { return p.Severity == "error" }); failed != (exitCode(err) == exitDenied) {
		c.T.Fatalf("ztctl check exited with %d for %+v", exitCode(err), out.Problems)
	}
	return out.Problems, nil
}

// statusCodes returns the codes of the proxies' problems in "ztctl status".
func (c *clinic) statusCodes() (codes []string) {
	text, _ := c.TryZtctl("status", "-o", "json")
	var out struct {
		Proxies []struct{ Problems []problem }
	}
	_ = json.Unmarshal([]byte(text), &out) // the caller reports the missing code
	for _, proxy := range out.Proxies {
		for _, p := range proxy.Problems {
			codes = append(codes, p.Code)
		}
	}
	return codes
}

// awaitHealth waits until all calls work and no command reports anything.
func (c *clinic) awaitHealth(repaired *call) {
	c.Await("the commands to report nothing", func() error {
		for _, k := range allCalls {
			if err := k.try(c); err != nil {
				return fmt.Errorf("the call %q fails: %w", k.why, err)
			}
		}
		problems, err := c.check()
		// TestRandomFaults checks that the warning about past failures ends.
		if problems = slices.DeleteFunc(problems, func(p problem) bool { return p.Code == "calls-failed" }); err != nil || len(problems) > 0 {
			return errors.Join(err, fmt.Errorf("ztctl check reports %+v", problems))
		}
		if codes := c.statusCodes(); codes != nil {
			return fmt.Errorf("ztctl status reports %v", codes)
		}
		if text, err := c.TryZtctl(append([]string{"why"}, repaired.why...)...); err != nil || !strings.HasPrefix(text, "found no problem") {
			return errors.Join(err, fmt.Errorf("ztctl why prints:\n%s", text))
		}
		return nil
	})
}

// awaitDiagnosis waits until the commands name the failure, and no other cause.
func (c *clinic) awaitDiagnosis(f failure) {
	c.Await("the commands to name the cause", func() error {
		var failed error
		for range 4 {
			failed = errors.Join(failed, f.call.try(c))
		}
		if failed == nil && f.why != "" {
			return errors.New("the call still works")
		}
		problems, err := c.check()
		if err != nil {
			return err
		}
		named := func(p problem) bool { return slices.Contains(strings.Split(f.code, " or "), p.Code) && p.Hint != "" }
		other := func(p problem) bool {
			return p.Severity == "error" && !named(p) && p.Code != "calls-fail" && !slices.Contains(f.also, p.Code)
		}
		if !slices.ContainsFunc(problems, named) || slices.ContainsFunc(problems, other) {
			return fmt.Errorf("ztctl check reports %+v, want %s", problems, f.code)
		}
		if codes := c.statusCodes(); f.inStatus && !slices.Contains(codes, f.code) {
			return fmt.Errorf("ztctl status reports %v, want %s", codes, f.code)
		}
		if f.why == "" {
			return nil
		}
		text, err := c.TryZtctl(append([]string{"why"}, f.call.why...)...)
		if first, _, _ := strings.Cut(text, "\n\n"); exitCode(err) != exitDenied || !strings.Contains(first, f.why) {
			return errors.Join(err, fmt.Errorf("ztctl why prints the following, want %q first:\n%s", f.why, text))
		}
		return nil
	})
}

// TestDiagnosis breaks a working mesh in one way after another. The commands must name the true cause and leave the
// namespace of a bystander out of it, and they must report nothing after the repair.
func TestDiagnosis(t *testing.T) {
	root := newClinic(t)
	root.awaitHealth(callOrders)
	for _, f := range failures {
		t.Run(f.name, func(t *testing.T) {
			c := *root
			c.World = root.In(t)
			repair := sync.OnceFunc(f.inject(&c))
			defer repair()
			c.awaitDiagnosis(f)
			if f.inStatus && f.why != "" && f.call == callOrders { // a check of the caller must find its callee's problem too
				c.Await("the caller's check to name the cause", func() error {
					problems, err := c.check("shop/web")
					if _ = f.call.try(&c); !slices.ContainsFunc(problems, func(p problem) bool { return p.Code == f.code }) {
						return errors.Join(err, fmt.Errorf("ztctl check shop/web reports %+v", problems))
					}
					return nil
				})
			}
			problems, err := c.check("bank")
			c.Check(err)
			if i := slices.IndexFunc(problems, func(p problem) bool { return strings.Contains(p.Subject+p.Message, "shop/") }); i >= 0 {
				t.Errorf("ztctl check bank reports %+v", problems[i])
			}
			repair()
			c.awaitHealth(f.call)
		})
	}
	t.Run("support_bundle", func(t *testing.T) {
		c := *root
		c.World = root.In(t)
		c.checkBundle()
	})
}
