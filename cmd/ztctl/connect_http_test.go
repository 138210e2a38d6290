package main

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
)

// describeRequest is an application that describes each request in its response.
func describeRequest(w http.ResponseWriter, r *http.Request) {
	switch r.URL.Path {
	case "/password":
		w.Header().Set("WWW-Authenticate", `Basic realm="wiki"`)
		w.WriteHeader(http.StatusUnauthorized)
	case "/groups":
		fmt.Fprintf(w, "groups=%s.", r.Header.Get("X-Groups"))
	case "/redirect":
		http.Redirect(w, r, r.FormValue("to"), http.StatusFound)
	default:
		body, _ := io.ReadAll(r.Body)
		w.Header().Set("Trailer", "Sum")
		fmt.Fprintf(w, "%s %s%s user=%s email=%s authorization=%s token=%s body=%s.\n", r.Method, r.Host, r.RequestURI,
			r.Header.Get(logintoken.SubjectHeader), r.Header.Get("X-Mail"), r.Header.Get("Authorization"), r.Header.Get(logintoken.Header), body)
		w.Header().Set("Sum", r.Trailer.Get("Sum")+"0")
	}
}

// localPort is a running "ztctl connect" for an HTTP application.
type localPort struct {
	*process
	Address, URL, Service string
}

func (l *laptop) listen(line string) *localPort {
	l.t.Helper()
	p := l.start(nil, strings.Fields(line+" -o json")...)
	l.Until("the port is open", func() bool {
		if strings.Contains(p.log.String(), "hint: ") {
			l.t.Fatal(&p.log)
		}
		return strings.HasSuffix(p.out.String(), "\n}\n")
	})
	port := decodeOutput[localPort](l.t, p.out.String())
	port.process = p
	return &port
}

// send sends a request line, more header lines and a body, and checks that the first response contains some texts.
func (p *localPort) send(line, rest string, texts ...string) {
	p.t.Helper()
	conn, err := net.Dial("tcp", p.Address)
	if err != nil {
		p.t.Fatal(err)
	}
	defer conn.Close()
	fmt.Fprintf(conn, "%s HTTP/1.1\r\nHost: %s\r\n%s\r\n", line, p.Address, strings.ReplaceAll(rest, "\n", "\r\n"))
	var got, body strings.Builder
	resp, err := http.ReadResponse(bufio.NewReader(io.TeeReader(conn, &got)), nil)
	if err == nil {
		_, err = io.Copy(&body, resp.Body)
	}
	for _, text := range texts {
		if err != nil || !strings.Contains(got.String()+body.String(), text) { // a chunk can end in the middle of a text
			p.t.Fatalf("%s: want %q, got %v and:\n%s\n%s", line, text, err, &got, &p.log)
		}
	}
}

func (p *localPort) stop(texts ...string) {
	p.t.Helper()
	p.Process.Signal(os.Interrupt)
	p.expect(app.ExitOK, texts...)
}

// TestConnectHTTP runs ztctl against a real gateway and callee. Package test/system/edge has the tests with real clients.
func TestConnectHTTP(t *testing.T) {
	t.Parallel()
	grant := func(users, to, more string) string {
		return strings.Replace(gatewayGrant(users, "http", more), "ports: [http]", "ports: [http], "+to, 1)
	}
	const onRequest = "onRequest: {approvers: {provider: corp, claims: {groups: [sre]}}}"
	slow := &slowApplication{respond: make(chan struct{}, 1)}
	w := newEdgeWorld(t, edgetest.Config{
		App: slow.serve, Provider: demoidp.Config{Users: []demoidp.User{edgetest.User("dana", "dev"), edgetest.User("olga", "ops", "later")}},
		Documents: map[string]string{
			"IdentityProvider mesh/corp": "{issuer: $ISSUER, audiences: [api], jwks: {uri: $JWKS, ca: $CA}, " +
				"claims: [{name: groups, kind: list}, {name: email}], forward: {headers: {x-mail: email}}}",
			"Grant wiki/db":      gatewayGrant("claims: {groups: [staff]}", "db", ""),
			"Grant wiki/ops":     grant("claims: {groups: [ops]}", "paths: [/open]", ""),
			"Grant wiki/admin":   grant("claims: {groups: [ops]}, acr: [mfa]", "paths: [/admin]", ""),
			"Grant wiki/never":   grant("claims: {groups: [ops]}, acr: [unknown]", "paths: [/never]", ""),
			"Grant wiki/restore": grant("claims: {groups: [ops, dev]}", "paths: [/restore]", onRequest),
		},
	})
	wantLogins := func(l *laptop, want int32) {
		t.Helper()
		if got := l.logins.Swap(0); got != want {
			t.Errorf("the browser of %s was opened %d times, want %d", l.user, got, want)
		}
	}

	anna := w.laptop("anna")
	anna.run("connect --stdio wiki.wiki.mesh"+w.firstFlags(), app.ExitOK)
	port := anna.listen("connect https://wiki.corp.example")
	wantLogins(anna, 1) // the tunnel's login is sufficient
	if port.URL != "http://"+port.Address || port.Service != edgetest.WikiURL {
		t.Errorf("the output is %s", &port.out)
	}
	port.send("GET /", "Authorization: Bearer own\nX-Ztmesh-User: forged\nConnection: x-ztmesh-user, upgrade\nUpgrade: h2c\n",
		"GET wiki.corp.example/ user=id-anna email=anna@corp.example authorization=Bearer own token= ")
	for _, path := range []string{"/a%7e%20b/{c}|d?x=%zz;y&z", "//a//b/?", "//{a}"} {
		port.send("GET "+path, "", " wiki.corp.example"+path+" ")
	}
	port.send("PUT /", "Transfer-Encoding: chunked\nTrailer: Sum\n\n2\nab\n0\nSum: 7\n", "body=ab.", "Sum: 70")
	port.send("PUT /", "Expect: 100-continue\nContent-Length: 2\n", "100 Continue")
	port.send("GET /password", "", "401 Unauthorized", `Basic realm="wiki"`)
	port.send("GET /redirect?to=https://wiki.corp.example/a", "", "Location: "+port.URL+"/a")
	port.send("GET /redirect?to=https://docs.corp.example/a", "", "Location: https://docs.corp.example/a")
	port.send("GET https://docs.corp.example/", "", "403 Forbidden", "forward proxy")

	// After the login has ended elsewhere, the gateway rejects the token. The request is repeated with a new login.
	elsewhere := w.laptop("anna")
	if err := os.CopyFS(filepath.Join(elsewhere.home, ".config"), os.DirFS(filepath.Join(anna.home, ".config"))); err != nil {
		t.Fatal(err)
	}
	filepath.WalkDir(elsewhere.home, func(path string, _ os.DirEntry, _ error) error { return os.Chmod(path, 0o700) })
	elsewhere.run("logout", app.ExitOK, "logged out")
	w.Until("a request causes a new login", func() bool {
		port.send("POST /", "Content-Length: 4\n\nab", "200 OK", "body=ab\r\n.")
		return anna.logins.Load() > 0
	})
	wantLogins(anna, 1)
	port.stop()
	anna.checkFailedLogin()

	anna.run("connect other.corp.example", app.ExitError, "has no route for the host")
	anna.run("connect wiki.corp.example:8443", app.ExitError, "use https://wiki.corp.example")
	anna.run("connect wiki.corp.example --stdio", app.ExitError, "--stdio needs a TCP port")
	anna.run("connect wiki.wiki.mesh:http", app.ExitError, "docs.corp.example", "wiki.corp.example")
	w.laptop("bob").run("connect wiki.corp.example"+w.firstFlags(), app.ExitDenied, "decision ID", "ztctl explain")
	w.laptop("dana").run("connect wiki.corp.example"+w.firstFlags(), app.ExitDenied, "ztctl access request wiki/restore")

	// A bearer token needs no login host.
	machine, bearer := w.laptop("nobody"), "connect https://wiki.corp.example --ca-file "+w.caFile+" --token-file "
	machine.run("connect wiki.wiki --token-file "+w.tokenFile+w.firstFlags(), app.ExitError, "the token was not sent", "NAME.NAMESPACE.mesh")
	port = machine.listen(bearer + w.tokenFile)
	port.send("GET /", "", "user=id-anna")
	port.send("GET /", "Authorization: Basic dTpw\n", "403 Forbidden", "its own Authorization header")
	port.stop()
	machine.start(strings.NewReader(w.Provider.BearerToken("anna", "other", nil)), strings.Fields(bearer+"-")...).expect(app.ExitError, "bearer token was rejected")
	machine.run(bearer+w.tokenFile+" --gateway typo.corp.example -- true", app.ExitOK)
	machine.run("connect wiki.wiki.mesh", app.ExitError, "no gateway is selected")

	// A user whose Grants depend on the path learns about each denial, and logs in again only if that can help.
	olga := w.laptop("olga")
	olga.run("login"+w.firstFlags(), app.ExitOK)
	w.Change(map[string]string{
		"EdgeRoute wiki/wiki": "{gateways: [edge/public], hosts: [wiki.corp.example], rules: [{to: [{service: wiki}]}]}",
		"Grant wiki/later":    grant("claims: {groups: [later]}", "paths: [/later]", ""),
	})
	port = olga.listen("connect wiki.wiki.mesh:8080")
	port.send("GET /open", "", "200 OK")
	wantLogins(olga, 1)
	port.send("GET /later", "", "200 OK")
	wantLogins(olga, 0)
	port.send("GET /closed", "", "403 Forbidden", "Decision ID")
	port.send("GET /closed", "Accept: text/html\n", "403 Forbidden", "decision ID") // the gateway takes this for a browser
	port.send("GET /restore", "", "403 Forbidden")
	wantLogins(olga, 0)
	port.send("POST /admin", "Content-Length: 4\n\nab", "200 OK", "body=ab\r\n.")
	wantLogins(olga, 1)
	for range 3 {
		port.send("GET /never", "", "403 Forbidden")
	}
	wantLogins(olga, 1)
	port.stop("/closed is denied", "ztctl explain", "ztctl access request wiki/restore", "stronger")

	// A request that the application has received is not repeated, even if a step-up or a new login would let it pass.
	dana := w.laptop("dana")
	w.Change(map[string]string{"Grant wiki/slow": grant("claims: {groups: [dev]}", "paths: [/slow]", "")})
	dana.run("login"+w.firstFlags(), app.ExitOK)
	dana.checkRevocation(slow, func() { dana.run("logout", app.ExitOK) })
	dana.checkRevocation(slow, func() {
		w.Change(map[string]string{"Grant wiki/slow": grant("claims: {groups: [dev]}, acr: [mfa]", "paths: [/slow]", "")})
	})

	// A running command gets newly forwarded groups, and keeps the renewed token from its clients.
	groups := []string{"staff"}
	for i := range 200 {
		groups = append(groups, fmt.Sprintf("6f1c2a9e-0000-4000-8000-%012d", i))
	}
	w.Provider.SetUser(edgetest.User("many", groups...))
	running := w.laptop("many").listen("connect wiki.corp.example" + w.firstFlags())
	w.Change(map[string]string{"IdentityProvider mesh/corp": "{issuer: $ISSUER, audiences: [api], jwks: {uri: $JWKS, ca: $CA}, " +
		"claims: [{name: groups, kind: list}, {name: email}], forward: {headers: {x-mail: email, x-groups: groups}}}"})
	w.Until("the application receives the groups", func() bool {
		resp, err := http.Get(running.URL + "/groups")
		if err != nil || resp.Header["Set-Cookie"] != nil {
			t.Fatalf("got %v and %v, want a response without cookies", resp, err)
		}
		defer resp.Body.Close()
		body, _ := io.ReadAll(resp.Body)
		return len(body) > 7000
	})

	// Without servers, a command uses the token of an earlier command.
	w.Servers[0].Stop()
	running.send("GET /groups", "", "groups="+strings.Join(groups, ",")+".")
	running.stop()
	port = anna.listen("connect wiki.corp.example --request-timeout 2s")
	port.send("GET /", "", "user=id-anna")
	port.stop()
}
