package controlplane_test

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

// verifyHost connects to an address as a Go program with default settings does, and verifies the given host name.
func (c *cluster) verifyHost(address, host string, roots ...*x509.Certificate) (*x509.Certificate, error) {
	pool := x509.NewCertPool()
	for _, r := range roots {
		pool.AddCert(r)
	}
	conn, err := (&tls.Dialer{Config: &tls.Config{MinVersion: tls.VersionTLS12, RootCAs: pool, ServerName: host}}).DialContext(c.ctx(), "tcp", address)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	return conn.(*tls.Conn).ConnectionState().PeerCertificates[0], nil
}

// curl calls a server's REST API under the given host name, which curl verifies with the roots.
func (c *cluster) curl(s *mesh.Server, host string, roots []*x509.Certificate, flags ...string) {
	c.t.Helper()
	dir, pair := c.t.TempDir(), c.AdminPair()
	key, err := pair.Key.PEM()
	c.check(err)
	c.check(errors.Join(
		os.WriteFile(filepath.Join(dir, "admin.pem"), append(identity.EncodePEM(pair.Chain), key.Reveal()...), 0o600),
		os.WriteFile(filepath.Join(dir, "roots.pem"), identity.EncodePEM(roots), 0o600),
	))
	cmd := exec.CommandContext(c.ctx(), "curl", append([]string{
		"-q", "-sS", "--noproxy", "*", "--cacert", "roots.pem", "--cert", "admin.pem", "--connect-to", "::" + s.Addresses().Admin,
		"https://" + host + "/v1alpha1/logins",
	}, flags...)...)
	cmd.Dir = dir
	if out, err := cmd.CombinedOutput(); err != nil {
		c.t.Errorf("curl %q for %s at %s: %v: %s", flags, host, s, err, out)
	}
}

func (c *cluster) caRoots() (roots []*x509.Certificate) {
	c.t.Helper()
	for _, r := range c.ca().Roots {
		root, err := x509.ParseCertificate(r.Certificate)
		c.check(err)
		roots = append(roots, root)
	}
	return roots
}

func adminHost(s *mesh.Server) string {
	host, _, _ := net.SplitHostPort(s.Addresses().Admin)
	return host
}

// TestAdminPortNames verifies the servers by name through a root rotation, a join and a restart. The test's own admin
// client accepts only a certificate without host names, as released clients do.
func TestAdminPortNames(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, func(cfg *controlplane.Config) {
		mesh.ExpectJoins(cfg)
		cfg.AdminNames = []string{"ZT.corp.example", "192.0.2.7"}
	})
	s, old := c.Servers[0], c.caRoots()
	for _, flag := range []string{"--http1.1", "--tlsv1.3", "--no-alpn"} {
		c.curl(s, adminHost(s), old, flag)
	}
	c.curl(s, "zt.corp.example", old)
	c.curl(s, "192.0.2.7", old)
	leaf, err := c.verifyHost(s.Addresses().Admin, "localhost", old...)
	c.check(err)
	if len(leaf.URIs) != 1 || leaf.URIs[0].String() != identity.ServerID(trustDomain, s.ID()) || !slices.Equal(leaf.ExtKeyUsage, []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth}) {
		t.Errorf("the certificate has the URIs %v and the usages %v, want the server's ID and only server authentication", leaf.URIs, leaf.ExtKeyUsage)
	}
	for address, host := range map[string]string{s.Addresses().Admin: "other.corp.example", s.Addresses().Node: "zt.corp.example"} {
		if _, err := c.verifyHost(address, host, old...); !errors.As(err, &x509.HostnameError{}) {
			t.Errorf("verifying %s at %s: got %v, want a host name mismatch", host, address, err)
		}
	}

	c.changeCA("prepare", false)
	c.changeCA("activate", true)
	c.signsByFirst()
	both := c.caRoots()
	c.curl(s, "zt.corp.example", old)
	c.curl(s, "zt.corp.example", both)
	joined := c.Join("")
	c.WaitJoined()
	c.curl(joined, adminHost(joined), both)

	c.RenewAdmin()
	c.changeCA("revoke", true)
	c.Until("the server to drop the old root", func() bool { return len(s.Intermediate().Chain) == 1 })
	s.Stop()
	s.Start()
	c.WaitJoined()
	c.curl(s, "zt.corp.example", both[:1])
}

// TestAdminPortNameConstraints rotates to an upstream root that forbids some of the admin port's names.
func TestAdminPortNameConstraints(t *testing.T) {
	t.Parallel()
	setting, _ := upstreamRoot(t, time.Now().AddDate(0, 6, 0), func(root *x509.Certificate) {
		root.PermittedDNSDomains = []string{"corp.example"}
		root.ExcludedIPRanges = []*net.IPNet{{IP: net.IP{192, 0, 2, 0}, Mask: net.CIDRMask(24, 32)}}
	})
	c := newCluster(t, 1, func(cfg *controlplane.Config) {
		cfg.UpstreamCA, cfg.AdminNames = setting, []string{"zt.corp.example", "zt.other.example", "192.0.2.7"}
	})
	s := c.Servers[0]
	c.curl(s, "zt.other.example", c.caRoots())
	c.changeCA("prepare", false)
	c.changeCA("activate", true)
	c.signsByFirst()
	roots := c.caRoots()
	c.curl(s, "zt.corp.example", roots)
	leaf, err := c.verifyHost(s.Addresses().Admin, adminHost(s), roots[0])
	c.check(err)
	if !slices.Equal(leaf.DNSNames, []string{"zt.corp.example"}) || len(leaf.IPAddresses) != 1 {
		t.Errorf("the certificate names %v and %v, want only zt.corp.example and the server's address", leaf.DNSNames, leaf.IPAddresses)
	}
	if want := "zt.other.example: the name constraints of the CA"; !strings.Contains(c.Log.String(), want) {
		t.Errorf("the server's log lacks %q", want)
	}
}

func TestRESTQuery(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	c.Submit(shop)
	for request, want := range map[string]string{
		"GET /documents?namespce=shop":              `did you mean "namespace"`,
		"GET /documents?Kind=Grant":                 `did you mean "kind"`,
		"GET /documents?kinds[]=Grant":              `did you mean "kind"`,
		"GET /decisions?servcie=shop/web":           `did you mean "service"`,
		"GET /decisions?query.caller=shop/web":      `did you mean "caller"`,
		"GET /decisions?ID=1":                       `did you mean "id"`,
		"GET /decisions:collect?service=shop/web":   `did you mean "query.service"`,
		"GET /traffic?query.windw=60s":              `did you mean "query.window"`,
		"DELETE /blocks/shop/web?idempotencyKye=k1": `did you mean "idempotencyKey"`,
		"POST /apply?dryRun=true":                   `set "dryRun" in the JSON body`,
	} {
		method, path, _ := strings.Cut(request, " ")
		body := ""
		if method == http.MethodPost {
			body = "{}"
		}
		code, response := c.rest(c.AdminPair(), method, "/v1alpha1"+path, body)
		if message, _ := response["message"].(string); code != http.StatusBadRequest || !strings.Contains(message, want) {
			t.Errorf("%s: got %d and %v, want 400 and %q", request, code, response, want)
		}
	}
	client := &http.Client{Transport: &http.Transport{TLSClientConfig: c.http1(c.AdminPair()), DisableKeepAlives: true}}
	for path, want := range map[string]string{
		"/documents?kind=Grant&page_size=5&stale=true": "",
		"/traffic?query.window=60s":                    "",
		"/documents?_=17&team%0A=shop":                 `299 - "ignored unknown query parameters: \"_\", \"team\\n\""`,
		"/decisions?t=17":                              `299 - "ignored unknown query parameters: \"t\""`,
	} {
		req, err := http.NewRequestWithContext(c.ctx(), http.MethodGet, "https://"+c.Servers[0].Addresses().Admin+"/v1alpha1"+path, nil)
		c.check(err)
		resp, err := client.Do(req)
		c.check(err)
		resp.Body.Close()
		if got := resp.Header.Get("Warning"); resp.StatusCode != http.StatusOK || got != want {
			t.Errorf("GET %s: got %s and the warning %q, want 200 and %q", path, resp.Status, got, want)
		}
	}
}
