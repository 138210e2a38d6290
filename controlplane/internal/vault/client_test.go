package vault

import (
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ztmesh/ztmesh/internal/net/retryafter"
)

// fakeVault serves one KV engine at secret/ and an AppRole login. The components suite tests against a real Vault.
type fakeVault struct {
	mu         sync.Mutex
	calls      map[string]int // by the last element of the path
	version    string         // of the KV engine
	secretID   string
	tokens     map[string]*fakeToken
	ttl, limit time.Duration // of new tokens
	noDefault  bool          // whether tokens lack the default policy
	status     int           // if set, the status of every response
	retryAfter string
}

type fakeToken struct{ expires, limit time.Time }

func newFakeVault() *fakeVault {
	return &fakeVault{calls: map[string]int{}, version: "2", secretID: "CANARY-1", tokens: map[string]*fakeToken{}, ttl: time.Hour, limit: 1000 * time.Hour}
}

func (v *fakeVault) RoundTrip(r *http.Request) (*http.Response, error) {
	w := httptest.NewRecorder()
	v.ServeHTTP(w, r)
	return w.Result(), nil
}

func (v *fakeVault) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	v.mu.Lock()
	defer v.mu.Unlock()
	path, id := strings.TrimPrefix(r.URL.Path, "/v1/"), r.Header.Get("X-Vault-Token")
	call := filepath.Base(path)
	if strings.HasPrefix(path, "sys/") {
		call = "mount"
	}
	v.calls[call]++
	fail := func(code int, text string) { w.WriteHeader(code); fmt.Fprintf(w, `{"errors": [%q]}`, text) }
	extend := func(id string) {
		ttl := min(v.ttl, time.Until(v.tokens[id].limit))
		v.tokens[id].expires = time.Now().Add(ttl)
		fmt.Fprintf(w, `{"auth": {"client_token": %q, "lease_duration": %d, "renewable": true}}`, id, ttl/time.Second)
	}
	switch token := v.tokens[id]; {
	case v.status != 0:
		w.Header().Set("Retry-After", v.retryAfter)
		fail(v.status, "busy")
	case path == "auth/approle/login":
		var body map[string]string
		if json.NewDecoder(r.Body).Decode(&body) != nil || body["role_id"] != "role" || body["secret_id"] != v.secretID {
			fail(http.StatusBadRequest, "invalid secret id "+body["secret_id"])
			return
		}
		id = fmt.Sprint("CANARY-token-", v.calls[call])
		v.tokens[id] = &fakeToken{limit: time.Now().Add(v.limit)}
		extend(id)
	case token == nil || !time.Now().Before(token.expires), strings.HasSuffix(path, "/denied") && call != "mount", v.noDefault && strings.HasPrefix(path, "auth/"):
		fail(http.StatusForbidden, "permission denied")
	case call == "lookup-self":
		fmt.Fprint(w, `{"data": {}}`)
	case call == "renew-self":
		extend(id)
	case call == "mount":
		fmt.Fprintf(w, `{"data": {"path": "secret/", "type": "kv", "options": {"version": %q}}}`, v.version)
	case v.version == "2" && path == "secret/data/pay":
		fmt.Fprint(w, `{"data": {"data": {"key": "value"}}}`)
	case v.version == "1" && path == "secret/pay":
		fmt.Fprint(w, `{"data": {"key": "value"}}`)
	default:
		fail(http.StatusNotFound, "")
	}
}

func writeFile(t *testing.T, path, text string) string {
	t.Helper()
	if err := os.WriteFile(path, []byte(text+"\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

func appRoleQuery(t *testing.T) string {
	dir := t.TempDir()
	return "?auth=approle&role-id-file=" + writeFile(t, dir+"/role", "role") + "&secret-id-file=" + writeFile(t, dir+"/secret", "CANARY-1")
}

// withFake runs a test with a fake clock, and with a client that logs in to a fakeVault without using the network.
func withFake(t *testing.T, test func(*testing.T, *fakeVault, *Client)) {
	t.Setenv("VAULT_CACERT", "")
	synctest.Test(t, func(t *testing.T) {
		c, err := ParseServer("http://127.0.0.1:1"+appRoleQuery(t), "the manual")
		if err != nil {
			t.Fatal(err)
		}
		v := newFakeVault()
		c.http = &http.Client{Transport: v}
		test(t, v, c)
	})
}

func mustRead(t *testing.T, c *Client) {
	t.Helper()
	if s, err := c.ReadKV(t.Context(), "secret/pay"); err != nil || string(s.Data["key"]) != "value" {
		t.Errorf("reading the secret: got %q, %v; want its value", s.Data, err)
	}
}

func mustFail(t *testing.T, c *Client, path, want string) {
	t.Helper()
	_, err := c.ReadKV(t.Context(), path)
	if err == nil || errors.Is(err, ErrNoSecret) || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "CANARY") {
		t.Fatalf("reading %s: got %v, want an error that contains %q and no secret, and is not ErrNoSecret", path, err, want)
	}
}

func (v *fakeVault) expect(t *testing.T, call string, want int) {
	t.Helper()
	if got := v.calls[call]; got != want {
		t.Errorf("got %d %s requests, want %d", got, call, want)
	}
}

func TestParseServer(t *testing.T) {
	for query, want := range map[string]string{
		"token-file=/t&ca-file=/c":                               "",
		"auth=approle&role-id-file=/r&secret-id-file=/s":         "",
		"auth=kubernetes&auth-role=r&auth-path=east&jwt-file=/j": "",
		"auth=approle&role-id-file=/r":                           "requires role-id-file and secret-id-file",
		"auth=approle&role-id-file=/r&secret-id=CANARY":          "supported parameters",
		"auth=kubernetes":                                        "requires auth-role",
		"auth=kubernetes&auth-role=r&secret-id-file=/s":          "accepts neither",
		"auth=kubernetes&auth-role=r&token-file=/t":              "remove one",
		"auth=ldap":                         "auth=approle or auth=kubernetes",
		"role-id-file=/r&secret-id-file=/s": "auth=approle or auth=kubernetes",
	} {
		_, err := ParseServer("https://vault.example?"+query, "")
		if (err == nil) != (want == "") || err != nil && (!strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "CANARY")) {
			t.Errorf("parsing %s: got %v, want %q", query, err, want)
		}
	}
}

func TestRetryAfter(t *testing.T) {
	for header, want := range map[string]time.Duration{
		"20": 20 * time.Second, "3600": retryafter.MaxPause, "99999999999999999999999": retryafter.MaxPause, "": 0, "-1": 0, "soon": 0,
		"Sat, 01 Jan 2000 00:01:00 GMT": time.Minute, "Sun, 02 Jan 2000 00:00:00 GMT": retryafter.MaxPause, "Fri, 31 Dec 1999 00:00:00 GMT": 0,
	} {
		for _, status := range []int{http.StatusTooManyRequests, http.StatusServiceUnavailable} {
			withFake(t, func(t *testing.T, v *fakeVault, c *Client) { // the clock starts on January 1, 2000
				mustRead(t, c)
				v.status, v.retryAfter = status, header
				mustFail(t, c, "secret/pay", "busy")
				if v.status = 0; want > 0 {
					time.Sleep(want - time.Second)
					mustFail(t, c, "secret/pay", "Retry-After")
					v.expect(t, "pay", 2)
					if err := c.held(c.API + "/auth/token/renew-self"); err != nil {
						t.Errorf("a renewal while a mount is suspended: got %v, want no error", err)
					}
					time.Sleep(time.Second)
				}
				mustRead(t, c)
			})
		}
	}
}

func TestMountCache(t *testing.T) {
	withFake(t, func(t *testing.T, v *fakeVault, c *Client) {
		v.version = "1"
		mustRead(t, c)
		mustRead(t, c)
		v.expect(t, "mount", 1)
		v.version = "2" // the upgrade must not look like a deleted secret
		mustRead(t, c)
		mustRead(t, c)
		v.expect(t, "mount", 2)
		if _, err := c.ReadKV(t.Context(), "secret/none"); !errors.Is(err, ErrNoSecret) {
			t.Errorf("reading a missing secret: got %v, want ErrNoSecret", err)
		}
		v.expect(t, "none", 1)
		v.status = http.StatusNotFound // as from a load balancer without backends
		mustFail(t, c, "secret/pay", "404")
	})
}

func TestConnectionReuse(t *testing.T) {
	v := newFakeVault()
	var connections atomic.Int32
	srv := httptest.NewUnstartedServer(v)
	srv.Config.ConnState = func(_ net.Conn, state http.ConnState) {
		if state == http.StateNew {
			connections.Add(1)
		}
	}
	srv.StartTLS()
	defer srv.Close()
	ca := writeFile(t, t.TempDir()+"/ca.pem", string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: srv.Certificate().Raw})))
	c, err := ParseServer(srv.URL+appRoleQuery(t)+"&ca-file="+ca, "")
	if err != nil {
		t.Fatal(err)
	}
	defer c.CloseIdleConnections()
	for range 20 {
		mustRead(t, c)
	}
	if n := connections.Load(); n > 10 { // on a slow machine, the transport discards some connections
		t.Errorf("20 reads used %d connections, want them to share connections", n)
	}
	writeFile(t, ca, "")
	mustFail(t, c, "secret/pay", "contains no certificate")
}
