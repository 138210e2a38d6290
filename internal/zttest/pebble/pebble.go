// Package pebble runs Pebble, the ACME test server of Let's Encrypt, on a loopback address. Pebble really validates
// each challenge, and resolves names with a DNS server that runs in the test.
package pebble

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/browser"
	"github.com/ztmesh/ztmesh/internal/zttest/webca"
)

// Config configures a Server.
type Config struct {
	// Addresses lists the loopback addresses to which every name resolves. Pebble dials only the first address.
	Addresses []string
	// Nameserver is the address and port of the DNS server that Pebble uses in place of Addresses.
	Nameserver string
	// HTTPPort is the port on which Pebble validates HTTP-01 challenges. The default is 80.
	HTTPPort int
	// Host is the loopback address of Pebble and the DNS server. The default is an address in a random block.
	Host string
	// Port is the port of the directory. The next two ports serve Pebble's management API and DNS. The default is
	// 14000.
	Port int
	// Lifetime is the validity period of the certificates. The default is five years.
	Lifetime time.Duration
	// BadNonces is the percentage of valid nonces that Pebble rejects, to test a client's retries.
	BadNonces int
}

// Server is a running Pebble.
type Server struct {
	Directory string // the URL of the ACME directory
	CA        string // the PEM certificate that verifies the server at Directory
	Root      string // the PEM root of the certificates that Pebble issues
	Process   *zttest.Process

	resolver *resolver
}

// Start runs Pebble until the test ends. If the test fails, it prints Pebble's log.
func Start(t testing.TB, cfg Config) *Server {
	t.Helper()
	program, err := exec.LookPath("pebble")
	if err != nil {
		t.Fatalf("%v; on Debian and Ubuntu, run: apt-get install pebble", err)
	}
	if cfg.Host == "" {
		block, err := zttest.NewBlock()
		check(t, err)
		cfg.Host = block.At(1)
	}
	at := func(offset int) string {
		return net.JoinHostPort(cfg.Host, strconv.Itoa(cmp.Or(cfg.Port, 14000)+offset))
	}
	ca := webca.New(t)
	s := &Server{Directory: "https://" + at(0) + "/dir", CA: ca.PEM(), resolver: startResolver(t, at(2))}
	s.Resolve(".", cfg.Addresses...)

	certificate, key := ca.IssueFiles(cfg.Host)
	settings, err := json.Marshal(map[string]any{"pebble": map[string]any{
		"listenAddress": at(0), "managementListenAddress": at(1), "certificate": certificate, "privateKey": key,
		"httpPort": cmp.Or(cfg.HTTPPort, 80), "tlsPort": 443, "certificateValidityPeriod": int(cfg.Lifetime.Seconds()),
	}})
	check(t, err)
	dir := t.TempDir()
	check(t, os.WriteFile(filepath.Join(dir, "pebble.json"), settings, 0o600))
	s.Process, err = zttest.Start(zttest.Command{
		Name: "pebble", Path: program, Args: []string{"-config", "pebble.json", "-dnsserver", cmp.Or(cfg.Nameserver, at(2))}, Dir: dir, Log: filepath.Join(dir, "log"),
		// By default, Pebble sleeps, rejects nonces and reuses authorizations at random.
		Env: []string{"PEBBLE_VA_NOSLEEP=1", "PEBBLE_AUTHZREUSE=0", "PEBBLE_WFE_NONCEREJECT=" + strconv.Itoa(cfg.BadNonces)},
	})
	check(t, err)
	t.Cleanup(func() {
		s.Process.Kill()
		if t.Failed() {
			t.Logf("log of pebble:\n%s", zttest.Tail(s.Process.Log(), 50))
		}
	})

	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	client := browser.NewNetwork(t, s.CA).Client()
	check(t, s.Process.Await(ctx, "its directory and root", func(context.Context) (err error) {
		if _, err = get(client, s.Directory); err == nil {
			s.Root, err = get(client, "https://"+at(1)+"/roots/0")
		}
		return err
	}))
	return s
}

// Resolve sets the loopback addresses of one name, or the default addresses if the name is ".". The validation of a
// name without addresses fails.
func (s *Server) Resolve(name string, addresses ...string) { s.resolver.set(name, addresses) }

func get(client *http.Client, address string) (string, error) {
	resp, err := client.Get(address)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return "", fmt.Errorf("%s returned %s", address, resp.Status)
	}
	body, err := io.ReadAll(resp.Body)
	return string(body), err
}

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
