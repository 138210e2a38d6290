// Package keycloak runs Keycloak on a loopback address, with one realm for the tests of logins. Run
// "make keycloak" to install it. A start takes about 90 CPU-seconds, so subtests should share one server.
package keycloak

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/browser"
	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
	"github.com/ztmesh/ztmesh/internal/zttest/webca"
)

const (
	realmName    = "corp"
	port         = "8443"
	startTimeout = 15 * time.Minute
)

// Config configures a Server. It uses the types of package demoidp, so that a test can run against both providers.
type Config struct {
	// Users need a Name and a Password. A user's Code is the secret of a time-based one-time password. Claims are
	// not supported, and Subject defaults to the result of the Subject function.
	Users   []demoidp.User
	Clients []demoidp.Client
	// DeviceClients lists the IDs of the clients that may use the device authorization flow.
	DeviceClients []string
	// Host is Keycloak's loopback address. The default is an address in a random block.
	Host string
	// Hosts maps the names in the clients' back-channel URLs to loopback addresses. Keycloak resolves no other names.
	Hosts map[string]string
	// Trust lists further PEM certificates that verify the servers at the back-channel URLs.
	Trust []string
}

// Server is a running Keycloak. Its acr values are demoidp.PasswordACR and demoidp.MFAACR.
type Server struct {
	Issuer  string
	JWKS    string // the URL of the realm's keys
	Process *zttest.Process

	base     string
	password string // of the user admin
	users    map[string]demoidp.User
	client   *http.Client
}

// Start runs Keycloak until the test ends. The given authority issues Keycloak's certificate, and Keycloak trusts it.
// If the test fails, Start prints Keycloak's log.
func Start(t testing.TB, ca *webca.CA, cfg Config) *Server {
	t.Helper()
	if cfg.Host == "" {
		block, err := zttest.NewBlock()
		check(t, err)
		cfg.Host = block.At(1)
	}
	s := &Server{
		base: "https://" + net.JoinHostPort(cfg.Host, port), password: rand.Text(),
		users: map[string]demoidp.User{}, client: browser.NewNetwork(t, ca.PEM()).Client(),
	}
	s.Issuer = s.base + "/realms/" + realmName
	s.JWKS = s.Issuer + "/protocol/openid-connect/certs"
	for _, u := range cfg.Users {
		u.Subject = cmp.Or(u.Subject, Subject(u.Name))
		s.users[u.Name] = u
	}
	home := prepare(t, ca, cfg)
	certificate, key := ca.IssueFiles(cfg.Host)
	var err error
	s.Process, err = zttest.Start(zttest.Command{
		Name: "keycloak", Path: filepath.Join(home, "bin", "kc.sh"), Dir: home, Log: filepath.Join(home, "log"),
		Args: []string{
			"start", "--import-realm", "--db=dev-file", "--cache=local", "--hostname=" + s.base, "--http-host=" + cfg.Host, "--https-port=" + port,
			"--https-certificate-file=" + certificate, "--https-certificate-key-file=" + key,
		},
		// The environment omits the proxy settings, which Keycloak would use for back-channel logouts.
		Env: []string{
			"PATH=" + os.Getenv("PATH"), "JAVA_HOME=" + os.Getenv("JAVA_HOME"), "HOME=" + home,
			"KC_BOOTSTRAP_ADMIN_USERNAME=admin", "KC_BOOTSTRAP_ADMIN_PASSWORD=" + s.password,
			// A short-lived server does not benefit from the optimizing compiler.
			"JAVA_OPTS_APPEND=-XX:TieredStopAtLevel=1 -Djdk.net.hosts.file=conf/hosts",
		},
	})
	check(t, err)
	t.Cleanup(func() {
		s.Process.Kill()
		if t.Failed() {
			t.Logf("log of keycloak:\n%s", zttest.Tail(s.Process.Log(), 50))
		}
	})
	ctx, cancel := context.WithTimeout(t.Context(), startTimeout)
	defer cancel()
	check(t, s.Process.Await(ctx, "its realm", func(context.Context) error {
		if _, err := read(s.client.Get(s.JWKS)); err != nil { // cheaper than a login
			return err
		}
		return s.admin(http.MethodGet, "", nil)
	}))
	return s
}

// prepare returns a configured copy of the installation. Keycloak writes to its directory when it starts.
func prepare(t testing.TB, ca *webca.CA, cfg Config) (home string) {
	t.Helper()
	installed := os.Getenv("ZT_KEYCLOAK")
	if _, err := os.Stat(filepath.Join(installed, "bin", "kc.sh")); err != nil {
		t.Fatalf("Keycloak is not installed in ZT_KEYCLOAK=%q; run make keycloak, and set the variable to the absolute path of .bin/keycloak", installed)
	}
	home = t.TempDir()
	check(t, os.CopyFS(home, os.DirFS(installed)))
	realm, err := json.Marshal(realmOf(cfg))
	check(t, err)
	machine, err := os.Hostname()
	check(t, err)
	hosts := fmt.Sprintf("127.0.0.1 localhost %s\n", machine)
	for name, address := range cfg.Hosts {
		if !net.ParseIP(address).IsLoopback() {
			t.Fatalf("the address of %s, %q, is not a loopback address", name, address)
		}
		hosts += address + " " + name + "\n"
	}
	for name, content := range map[string]string{
		"data/import/" + realmName + "-realm.json": string(realm),
		"conf/truststores/test.pem":                strings.Join(append([]string{ca.PEM()}, cfg.Trust...), "\n"),
		"conf/hosts":                               hosts,
	} {
		file := filepath.Join(home, name)
		check(t, os.MkdirAll(filepath.Dir(file), 0o700))
		check(t, os.WriteFile(file, []byte(content), 0o600))
	}
	return home
}

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
