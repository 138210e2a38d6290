package main

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/internal/net/tunnelconn"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
)

// TestConnect runs ztctl against a real gateway and callee. The application echoes its input.
func TestConnect(t *testing.T) {
	t.Parallel()
	w := newEdgeWorld(t, edgetest.Config{Documents: map[string]string{"Grant wiki/db": gatewayGrant("claims: {groups: [staff]}", "db", "")}})
	anna, bob := w.laptop("anna"), w.laptop("bob")

	anna.run("connect wiki.wiki.mesh", app.ExitError, "--gateway")
	anna.run("connect wiki.wiki.mesh --gateway login.corp.example", app.ExitError, "--ca-file")

	// Commands that start together share one login. Each gets its whole echo after it has closed its input.
	payload := strings.Repeat(rand.Text(), 20_000)
	var together []*process
	for _, target := range []string{"wiki.wiki.mesh 5432", "wiki.wiki.mesh", "wiki/wiki:db"} {
		together = append(together, anna.start(strings.NewReader(payload), strings.Fields("connect --stdio "+target+w.firstFlags())...))
	}
	for _, p := range together {
		if got := p.expect(app.ExitOK); got != payload {
			t.Errorf("%v printed %d bytes instead of the %d bytes of its input", p.Args, len(got), len(payload))
		}
	}
	if n := anna.logins.Load(); n != 1 {
		t.Errorf("the browser was opened %d times", n)
	}
	filepath.WalkDir(anna.home, func(path string, d fs.DirEntry, _ error) error {
		if info, _ := d.Info(); !d.IsDir() && info.Mode().Perm() != 0o600 {
			t.Errorf("%s has mode %v", path, info.Mode())
		}
		return nil
	})

	// The gateway and its CA are remembered.
	anna.start(nil, "connect", "wiki.wiki.mesh", "--", "bash", "-c",
		`exec 3<>/dev/tcp/{host}/$ZT_PORT; echo hello >&3; head -1 <&3; exit 7`).expect(7, "hello")
	anna.run("connect nothing.wiki.mesh", app.ExitDenied, "Check the name")
	if out := bob.run("connect wiki.wiki.mesh"+w.firstFlags(), app.ExitDenied, "decision ID", "ztctl explain"); out != "" {
		t.Errorf("a port was opened for a denied user: %s", out)
	}

	machine := w.laptop("nobody")
	machine.start(strings.NewReader("from a machine"), strings.Fields("connect --stdio wiki.wiki.mesh --token-file "+w.tokenFile+w.firstFlags())...).expect(app.ExitOK, "from a machine")
	machine.run("connect wiki.wiki.mesh:1 --token-file "+w.tokenFile, app.ExitError, "db is 5432")

	anna.run("connect wiki.wiki.mesh:other", app.ExitDenied, "Check the name")

	checkPortNames(anna)

	// An open port logs in again when a grant demands more.
	listening := anna.start(nil, "connect", "wiki.wiki.mesh", "-o", "json")
	w.Until("the port is open", func() bool { return strings.HasSuffix(listening.out.String(), "\n}\n") })
	address := decodeOutput[struct{ Address string }](t, listening.out.String()).Address
	echo := func() {
		t.Helper()
		conn, err := net.Dial("tcp", address)
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		io.WriteString(conn, "ping")
		conn.(*net.TCPConn).CloseWrite()
		if got, err := io.ReadAll(conn); string(got) != "ping" || err != nil {
			t.Fatalf("got %q, %v:\n%s", got, err, &listening.log)
		}
	}
	echo()
	w.Change(map[string]string{"Grant wiki/db": gatewayGrant("claims: {groups: [staff]}, acr: [mfa]", "db", "")})
	echo()
	if n := anna.logins.Load(); n != 2 {
		t.Errorf("the browser was opened %d times, want once more for the step-up", n)
	}
	listening.Process.Signal(os.Interrupt)
	listening.expect(app.ExitOK)

	// A copy of a login that has ended is replaced by a new login.
	saved := filepath.Join(anna.home, ".config/ztmesh/gateways/login.corp.example_443/login.json")
	copied, err := os.ReadFile(saved)
	if err != nil {
		t.Fatal(err)
	}
	anna.run("logout", app.ExitOK, "logged out")
	anna.run("logout", app.ExitOK, "not logged in")
	os.Mkdir(filepath.Dir(saved), 0o700)
	os.WriteFile(saved, copied, 0o600)
	anna.run("connect --stdio wiki.wiki.mesh", app.ExitOK, "log in with your browser")

	checkConsent(w)
	w.Callee.Stop()
	anna.run("connect wiki.wiki.mesh", app.ExitError, "no instance")
}

// checkPortNames checks that a client without a user learns which services and ports exist only while the gateway sets
// revealPortNames, and that a logged-in ztctl of release 624cc9fd can then select a port by name.
func checkPortNames(anna *laptop) {
	w, t := anna.edgeWorld, anna.t
	// lookUp sends the request with which that release looks up any name. It has no credential, even after a login.
	lookUp := func(target string) string {
		_, err := w.openTunnel(target, http.Header{"ztmesh-port": {"?"}})
		got, ok := errors.AsType[*tunnelconn.RejectedError](err)
		if !ok {
			t.Fatalf("CONNECT %s without a user: got %v, want a rejection", target, err)
		}
		return strings.TrimSpace(fmt.Sprint(got.Status, " ", got.Header.Get("x-ztmesh-tunnel-error"), " ", got.Header.Get("x-ztmesh-ports")))
	}
	expect := func(want string, targets ...string) {
		for _, target := range targets {
			if got := lookUp(target); got != want {
				t.Errorf("CONNECT %s without a user: got %q, want %q", target, got, want)
			}
		}
	}
	all := []string{"wiki.wiki.mesh:5432", "wiki.wiki.mesh:1", "wiki.wiki.mesh:0", "nothing.wiki.mesh:5432", "nothing.wiki.mesh:0"}
	expect("401", all...)

	w.Change(map[string]string{"EdgeGateway " + edgetest.Gateway: edgetest.GatewaySpec("client: " + edgetest.Client + ", revealPortNames: true")})
	expect("404 unknown-port db=5432", "wiki.wiki.mesh:0")
	expect("404 unknown-service", "nothing.wiki.mesh:0")
	expect("401", "wiki.wiki.mesh:5432")

	// The release exchanges its login for a token for the listed number, and opens the tunnel with that token.
	saved, err := os.ReadFile(filepath.Join(anna.home, ".config/ztmesh/gateways/login.corp.example_443/login.json"))
	if err != nil {
		t.Fatal(err)
	}
	type token struct {
		Token string
		Port  int
	}
	request := httptest.NewRequestWithContext(t.Context(), http.MethodPost, "https://login.corp.example"+logintoken.CLIExchangePath,
		strings.NewReader(`{"host":"wiki.wiki.mesh","port":5432}`))
	request.Header = http.Header{"Content-Type": {"application/json"}, logintoken.Header: {decodeOutput[token](t, string(saved)).Token}}
	transport := http.Transport{DisableKeepAlives: true, DialTLSContext: func(context.Context, string, string) (net.Conn, error) { return w.dialGateway("http/1.1") }}
	response, err := transport.RoundTrip(request)
	if err != nil {
		t.Fatal(err)
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err != nil || response.StatusCode != http.StatusOK {
		t.Fatalf("the exchange returned %s, %v: %s", response.Status, err, body)
	}
	exchanged := decodeOutput[token](t, string(body))
	tunnel, err := w.openTunnel(fmt.Sprint("wiki.wiki.mesh:", exchanged.Port), http.Header{logintoken.Header: {exchanged.Token}})
	if err != nil {
		t.Fatal(err)
	}
	defer tunnel.Close()
	io.WriteString(tunnel, "ping")
	tunnel.CloseWrite()
	if got, err := io.ReadAll(tunnel); string(got) != "ping" || err != nil {
		t.Errorf("the tunnel returned %q, %v", got, err)
	}

	// The current ztctl uses the list too. A new laptop has no saved token, so it must look up the name.
	w.laptop("anna").start(strings.NewReader("by name"), strings.Fields("connect --stdio wiki.wiki.mesh:db"+w.firstFlags())...).expect(app.ExitOK, "by name")

	w.Change(map[string]string{"EdgeGateway " + edgetest.Gateway: edgetest.GatewaySpec("")})
	expect("401", all...)
}

// dialGateway opens a TLS connection to the gateway's login host.
func (w *edgeWorld) dialGateway(protocol string) (net.Conn, error) {
	config := w.ClientTLS()
	config.ServerName, config.NextProtos = "login.corp.example", []string{protocol}
	return (&tls.Dialer{Config: config}).DialContext(w.t.Context(), "tcp", w.Gateways[0].Config.Address+":"+edgetest.Port)
}

// openTunnel sends a CONNECT request to the gateway.
func (w *edgeWorld) openTunnel(target string, header http.Header) (*tunnelconn.Conn, error) {
	conn, err := w.dialGateway("h2")
	if err != nil {
		return nil, err
	}
	return tunnelconn.Open(w.t.Context(), conn, target, header)
}

// checkConsent checks that ztctl repeats a login without a refresh token exactly once. The step-up that follows joins
// the same session, so it needs no repetition.
func checkConsent(w *edgeWorld) {
	defer w.Provider.LimitRefreshTokens(nil)
	w.Provider.SetUser(edgetest.User("carl", "staff"))
	carl := w.laptop("carl")
	opened := func(want int) {
		w.t.Helper()
		if n := int(carl.logins.Swap(0)); n != want {
			w.t.Errorf("the browser was opened %d times, want %d", n, want)
		}
	}
	w.Provider.LimitRefreshTokens(func(url.Values) bool { return false })
	carl.start(nil, strings.Fields("connect --stdio wiki.wiki.mesh"+w.firstFlags())...).expect(app.ExitError, "did not issue a refresh token")
	opened(2)

	w.Provider.LimitRefreshTokens(func(request url.Values) bool { return request.Get("prompt") == "consent" })
	carl.start(strings.NewReader("hello"), strings.Fields("connect --stdio wiki.wiki.mesh"+w.firstFlags())...).expect(app.ExitOK, "hello", "needs your consent")
	opened(3)
}
