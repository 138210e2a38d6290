package main

import (
	"crypto/rand"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/connectproxy"
	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
)

// TestPeopleKeepSessions extends tunnels behind a load balancer, and then opens tunnels while the server is down. Logins last
// nine minutes, so each tunnel gets its warning at once.
func TestPeopleKeepSessions(t *testing.T) {
	t.Parallel()
	w := newEdgeWorld(t, edgetest.Config{
		Provider: demoidp.Config{Users: []demoidp.User{edgetest.User("carl", "staff")}},
		Agent:    func(c *agent.Config) { c.Name = path.Base(c.Workload) + "-1" },
		Documents: map[string]string{
			"EdgeGateway " + edgetest.Gateway: strings.Replace(edgetest.GatewaySpec("client: "+edgetest.Client+", lifetime: 9m"), "[wiki]", "[wiki, shop, a]", 1),

			"Grant wiki/db":         gatewayGrant("claims: {groups: [staff]}", "db", ""),
			"Workload shop/bastion": "{serves: [{name: ssh, port: 2222, protocol: tcp, target: $ECHO}]}",
			"Grant shop/on-call":    "{from: {gateways: [edge/public], users: {provider: corp, claims: {groups: [staff]}}}, to: {services: [bastion]}}",
		},
	})
	w.Run("shop/bastion")
	w.addGateway()
	expired := w.checkTokenFile()
	w.checkNewLogin()
	w.checkForeignTokens()
	expired()
	w.checkOutage()
}

// addGateway starts a second instance of the gateway, and sends the connections of ztctl to both instances in turn.
func (w *edgeWorld) addGateway() {
	w.Gateways = append(w.Gateways, w.Run(edgetest.Gateway))
	w.Change(nil)
	var instances []http.Handler
	for _, g := range w.Gateways {
		instances = append(instances, &connectproxy.Proxy{Targets: map[string]string{"*.corp.example:443": g.Config.Address + ":" + edgetest.Port}})
	}
	var turn atomic.Int32
	balancer := httptest.NewServer(http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) { instances[turn.Add(1)%2].ServeHTTP(rw, r) }))
	w.t.Cleanup(balancer.Close)
	w.proxy = balancer.URL
	w.awaitTunnels("wiki.wiki.mesh", w.tokenFile)
}

// awaitTunnels waits until a bearer token opens a tunnel through both gateway instances.
func (w *edgeWorld) awaitTunnels(service, tokenFile string) {
	probe, args := w.laptop("nobody"), strings.Fields("connect --stdio "+service+" --token-file "+tokenFile+w.firstFlags())
	w.Until("both gateway instances reach "+service, func() bool {
		first := probe.start(nil, args...).wait()
		return first == 0 && probe.start(nil, args...).wait() == 0
	})
}

// A heldTunnel is a ztctl process with one open tunnel to an echo server.
type heldTunnel struct {
	*process
	w  *edgeWorld
	in io.Writer
	// received returns all that has come back.
	received func() string
}

// hold runs a command whose standard input and output lead through a tunnel.
func (l *laptop) hold(args ...string) *heldTunnel {
	l.t.Helper()
	input, keyboard, err := os.Pipe()
	if err != nil {
		l.t.Fatal(err)
	}
	defer input.Close()
	p := l.start(input, args...)
	l.t.Cleanup(func() { keyboard.Close() })
	h := &heldTunnel{p, l.edgeWorld, keyboard, p.out.String}
	h.echo()
	return h
}

// holdPort opens a connection to a local port.
func (w *edgeWorld) holdPort(port *localPort) *heldTunnel {
	w.t.Helper()
	conn, err := net.Dial("tcp", port.Address)
	if err != nil {
		w.t.Fatal(err)
	}
	w.t.Cleanup(func() { conn.Close() })
	var received mesh.Log
	go io.Copy(&received, conn)
	h := &heldTunnel{port.process, w, conn, received.String}
	h.echo()
	return h
}

func (h *heldTunnel) echo() {
	h.t.Helper()
	text := rand.Text() + "\n"
	io.WriteString(h.in, text)
	h.w.Until("the tunnel echoes", func() bool {
		if log := h.log.String(); strings.Contains(log, "hint: ") {
			h.t.Fatalf("%v has no tunnel:\n%s", h.Args, log)
		}
		return strings.Contains(h.received(), text)
	})
}

// says waits for a message of ztctl.
func (h *heldTunnel) says(text string) {
	h.t.Helper()
	poll.Wait(h.t, mesh.Patience, fmt.Sprint(h.Args, " says ", text), func() error {
		if log := h.log.String(); !strings.Contains(log, text) {
			return fmt.Errorf("got only:\n%s", log)
		}
		return nil
	})
}

const (
	saysExtended = "was extended until"
	saysEnded    = "has ended"
)

// checkTokenFile gives one tunnel a newer token, and a later tunnel the token of another person. The returned function waits
// until their first tokens have expired.
func (w *edgeWorld) checkTokenFile() (expired func()) {
	const firstLifetime = 15 * time.Second
	machine := w.laptop("nobody")
	write := func(name, user string, lifetime time.Duration) (file string) {
		file = filepath.Join(machine.home, name)
		if err := os.WriteFile(file, []byte(w.Provider.BearerToken(user, "api", map[string]any{"exp": time.Now().Add(lifetime).Unix()})), 0o600); err != nil {
			w.t.Fatal(err)
		}
		return file
	}
	connect := "connect --stdio wiki.wiki.mesh" + w.firstFlags() + " --token-file "
	kept := machine.hold(strings.Fields(connect + write("kept", "anna", firstLifetime))...)
	kept.says("write a newer token to " + machine.home)
	write("kept", "anna", time.Hour)
	kept.says(saysExtended)

	lost := machine.hold(strings.Fields(connect + write("lost", "anna", firstLifetime))...)
	write("lost", "carl", time.Hour)
	lost.says("does not have the issuer and the subject")
	lost.echo()
	return func() {
		lost.expect(app.ExitError, saysEnded)
		kept.echo()
		w.Change(map[string]string{"Block mesh/anna": "{users: {provider: corp, subjects: [id-anna]}, reason: test}"})
		kept.expect(app.ExitError, saysEnded)
		w.Change(map[string]string{"Block mesh/anna": ""})
	}
}

// savedLogin returns the laptop's CLI token.
func (l *laptop) savedLogin() string {
	saved, err := os.ReadFile(filepath.Join(l.home, ".config/ztmesh/gateways/login.corp.example_443/login.json"))
	if err != nil {
		l.t.Fatal(err)
	}
	return decodeOutput[logintoken.TokenResponse](l.t, string(saved)).Token
}

// checkNewLogin extends the tunnels of each form of the command with logins in another terminal.
func (w *edgeWorld) checkNewLogin() {
	l := w.laptop("anna")
	logIn := func(user string) (token string) {
		l.user, l.browser = user, w.Network.Browser() // a new session at the provider
		l.run("login"+w.firstFlags(), app.ExitOK)
		return l.savedLogin()
	}
	first := logIn("anna")
	port := l.listen("connect wiki.wiki.mesh")
	tunnels := []*heldTunnel{
		w.holdPort(port), w.holdPort(port), l.hold("connect", "--stdio", "wiki.wiki.mesh:db"),
		l.hold("connect", "wiki.wiki.mesh", "--", "bash", "-c", "exec 3<>/dev/tcp/{host}/{port}; cat <&0 >&3 2>&- & cat <&3"),
	}
	each := func(message string) {
		for _, h := range tunnels {
			h.says(message)
			h.echo()
		}
	}
	each(`when your login expires; to keep it open, run "ztctl login --gateway login.corp.example"`)
	if n := strings.Count(port.log.String(), "warning: "); n != 1 {
		w.t.Errorf("a port with two connections has %d warnings, want 1:\n%s", n, &port.log)
	}
	logIn("carl")
	each("belongs to another user")
	w.Provider.SetGroups("anna")
	logIn("anna")
	each("the new token is denied")
	w.Provider.SetGroups("anna", "staff")

	// A thief has a copy of the first login. The thief's tunnel must end with that login.
	stolen, _ := w.Call(logintoken.CLIExchangePath, first, logintoken.ExchangeRequest{Host: "wiki.wiki.mesh"})
	thief, err := w.openTunnel("wiki.wiki.mesh:5432", http.Header{logintoken.Header: {stolen.Token}})
	if err != nil {
		w.t.Fatal(err)
	}
	defer thief.Close()
	before := w.extensions()
	logIn("anna")
	each(saysExtended)
	w.Until("all tunnels are extended", func() bool { return w.extensions() == before+len(tunnels) })
	if _, problem := w.Call(logintoken.CLILogoutPath, first, struct{}{}); problem != nil {
		w.t.Fatal(problem)
	}
	if _, err := io.ReadAll(thief); err == nil {
		w.t.Error("the thief's tunnel was closed, want a reset")
	}
	w.Change(nil)
	each(saysExtended)

	l.run("logout", app.ExitOK)
	for _, h := range tunnels {
		h.says(saysEnded)
	}
	if n := l.logins.Load(); n != 4 {
		w.t.Errorf("the browser was opened %d times, want only once for each of the 4 logins", n)
	}
	port.stop()
}

// extensions returns the number of tunnels that the gateway's instances have extended.
func (w *edgeWorld) extensions() (n int) {
	for _, g := range w.Gateways {
		n += strings.Count(g.Log.String(), "extended a tunnel")
	}
	return n
}

// checkForeignTokens sends requests that must neither extend nor end a tunnel. Package leases has further tokens.
func (w *edgeWorld) checkForeignTokens() {
	t := w.t
	exchange := func(cli, host string) logintoken.TokenResponse {
		token, problem := w.Call(logintoken.CLIExchangePath, cli, logintoken.ExchangeRequest{Host: host})
		if problem != nil {
			t.Fatal(problem)
		}
		return token
	}
	logIn := func(user string) string { return w.CLIToken(w.Network.Browser(), user, "") }
	first := exchange(logIn("anna"), "wiki.wiki.mesh")
	tunnel, err := w.openTunnel("wiki.wiki.mesh:5432", http.Header{logintoken.Header: {first.Token}})
	if err != nil {
		t.Fatal(err)
	}
	defer tunnel.Close()
	var second string
	w.Until("a new login outlasts the first", func() bool {
		second = logIn("anna")
		return exchange(second, "wiki.wiki.mesh").Expires.After(first.Expires)
	})
	ended := logIn("anna")
	key, good, loggedOut := tunnel.Header.Get(logintoken.TunnelKeyHeader), exchange(second, "wiki.wiki.mesh").Token, exchange(ended, "wiki.wiki.mesh").Token
	w.Call(logintoken.CLILogoutPath, ended, struct{}{})
	for _, c := range []struct {
		name, key, token string
		status           int
	}{
		{"no key", "", good, http.StatusNotFound},
		{"another key", rand.Text(), good, http.StatusNotFound},
		{"another person", key, exchange(logIn("carl"), "wiki.wiki.mesh").Token, http.StatusForbidden},
		{"another issuer", key, w.Provider.BearerToken("anna", "api", nil), http.StatusForbidden},
		{"another service", key, exchange(second, "bastion.shop.mesh").Token, http.StatusForbidden},
		{"the CLI token", key, second, http.StatusForbidden},
		{"a login that has ended", key, loggedOut, http.StatusForbidden},
		{"no token", key, "", http.StatusForbidden},
		{"a long text", key, strings.Repeat("\n.", 20_000), http.StatusForbidden},
		{"the newer token", key, good, http.StatusOK},
	} {
		status, body, err := tunnel.Post(t.Context(), "login.corp.example", logintoken.CLIExtendPath, must(json.Marshal(logintoken.ExtendRequest{Key: c.key, Token: c.token})))
		if status != c.status {
			t.Errorf("%s: got the status %d, %s and %v, want the status %d", c.name, status, body, err, c.status)
		}
		fmt.Fprint(tunnel, "a")
		if _, err := tunnel.Read(make([]byte, 1)); err != nil {
			t.Fatalf("%s has ended the tunnel: %v", c.name, err)
		}
	}
	if log := w.Gateways[0].Log.String(); strings.Contains(log, key) || strings.Contains(log, good) {
		t.Error("the gateway's log has the tunnel's key or token")
	}
}
