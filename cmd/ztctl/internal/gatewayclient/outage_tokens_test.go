package gatewayclient

import (
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

func TestOutageToken(t *testing.T) {
	id := strings.Repeat("a", 32)
	c := clientOf(t, func(w http.ResponseWriter, _ *http.Request) {
		io.WriteString(w, `{"services": [
			{"host": "db.shop.mesh", "token": "db", "ports": [{"name": "pg", "number": 5432}, {"name": "ssh", "number": 22}], "instances": []},
			{"host": "nas.shop.mesh", "token": "nas", "ports": [{"name": "external", "number": 22}]},
			{"host": "jump.shop.mesh", "token": "jump", "ports": [{"name": "ssh", "number": 22}],
				"instances": [{"id": "1", "name": "web"}, {"id": "2", "name": "web.eu"}, {"id": "3", "name": "api.eu", "address": "10.0.0.3"}]}]}`)
	})
	login := Login{Token: "a.b.c", Expires: time.Now().Add(time.Hour)}
	c.fetchOutageTokens(t.Context(), login)
	for name, want := range map[string]string{
		"db.shop.mesh": "db 0 ", "db.shop.mesh:22": "db 22 ", "db.shop.mesh:pg": "db 5432 ", "db.shop.mesh:80": "", "other.shop.mesh": "",
		"web.db.shop.mesh:22": "", id + ".db.shop.mesh:22": "db 22 " + id, "a.example.nas.shop.mesh": "nas 22 a.example",
		"jump.shop.mesh": "jump 22 ", "api.jump.shop.mesh": "jump 22 3", "10.0.0.3.jump.shop.mesh": "jump 22 3", "web.jump.shop.mesh": "", "none.jump.shop.mesh": "",
	} {
		target, err := ParseTarget(name)
		if err != nil {
			t.Fatal(err)
		}
		got := ""
		if token, ok := c.outageToken(login, target); ok {
			got = fmt.Sprint(token.Token, " ", token.Port, " ", selection(target, token))
		}
		if got != want {
			t.Errorf("%s: got the token, port and selection %q, want %q", name, got, want)
		}
	}
	if _, ok := c.outageToken(Login{Token: "d.e.f", Expires: login.Expires}, Target{Host: "jump.shop.mesh"}); ok {
		t.Error("another login got the token")
	}
}

// TestFailedFetch checks that a login learns why it has no tokens, and does not wait for servers that hang.
func TestFailedFetch(t *testing.T) {
	t.Parallel()
	for want, handler := range map[string]http.HandlerFunc{
		"are upgraded":      http.NotFound,
		"status 503":        func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusServiceUnavailable) },
		"deadline exceeded": func(_ http.ResponseWriter, r *http.Request) { io.Copy(io.Discard, r.Body); <-r.Context().Done() },
	} {
		c, got := clientOf(t, handler), ""
		c.User.Tell = func(text string) { got += text }
		if c.fetchOutageTokens(t.Context(), Login{Token: "a.b.c"}); !strings.Contains(got, want) {
			t.Errorf("got the message %q, want %q", got, want)
		}
	}
}

// TestOutageChoices checks that a person learns what to select while no server responds.
func TestOutageChoices(t *testing.T) {
	t.Parallel()
	c := clientOf(t, func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != logintoken.CLITunnelsPath {
			w.WriteHeader(http.StatusServiceUnavailable)
			return
		}
		io.WriteString(w, `{"services": [{"host": "jump.shop.mesh", "token": "jump", "ports": [{"number": 22}], "instances": [{"id": "1", "name": "web"}]}]}`)
	})
	login := Login{Token: "a.b.c", Expires: time.Now().Add(time.Hour)}
	if err := write(c.Store.loginFile(c.Gateway), login); err != nil {
		t.Fatal(err)
	}
	c.fetchOutageTokens(t.Context(), login)
	for name, try := range map[string]func() error{
		"typo": func() error {
			_, err := c.Open(t.Context(), Target{Host: "jump.shop.mesh", Instance: "wbe"})
			return err
		},
		"list": func() error {
			_, _, err := c.Instances(t.Context(), Target{Host: "jump.shop.mesh"})
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if err := try(); !Temporary(err) || !strings.Contains(err.Error(), "(ports: 22; instances: web)") {
				t.Errorf("got %v, want a temporary error with the choices", err)
			}
		})
	}
}
