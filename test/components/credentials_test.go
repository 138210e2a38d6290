//go:build components

package components_test

import (
	"encoding/pem"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/internal/zttest/credmesh"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/xds"
)

// TestAWSCredential runs boto3 without a valid key against MinIO, which verifies the proxy's signatures.
func TestAWSCredential(t *testing.T) {
	for name, value := range map[string]string{
		"MINIO_ROOT_USER": "the-key-id", "MINIO_ROOT_PASSWORD": "the/secret+key", "MINIO_DOMAIN": "s3.store.example", "MINIO_UPDATE": "off", "MINIO_BROWSER": "off",
	} {
		t.Setenv(name, value)
	}
	address, release, err := mesh.ClaimLoopback()
	check(t, err)
	t.Cleanup(release)
	at := &net.TCPAddr{IP: net.ParseIP(address), Port: 9000}
	start(t, "minio", "server", "--quiet", "--address", at.String(), "--certs-dir", t.TempDir(), t.TempDir())
	m := credmesh.New(t, address, credmesh.Workload+
		credmesh.Service("s3", `[s3.store.example, virtual.s3.store.example]`, at, "aws: {service: s3, region: us-east-1}")+
		credmesh.Service("sts", "[sts.store.example]", at, "aws: {service: sts, region: us-east-1}"))
	m.Set("s3", credmesh.AWSKey("the-key-id", "the/secret+key"))
	m.Set("sts", credmesh.AWSKey("the-key-id", "the/secret+key"))
	m.StartAgent()
	m.Until("MinIO accepts a signature", func() bool { return m.Call("GET", "http://s3.store.example/").Status == 200 })
	m.Until("the other hosts are reachable", func() bool {
		return m.Call("GET", "http://virtual.s3.store.example/").Status == 404 && m.Call("GET", "http://sts.store.example/minio/health/live").Status == 200
	})

	boto := exec.CommandContext(t.Context(), "/usr/bin/python3", "testdata/s3.py") // boto3 comes from Debian
	boto.Env = append(os.Environ(), "http_proxy=http://"+m.ProxyAddress(), "no_proxy=", "NO_PROXY=", "AWS_EC2_METADATA_DISABLED=true")
	if out, err := boto.CombinedOutput(); err != nil {
		t.Errorf("%v\n%s", err, out)
	}

	m.Set("s3", credmesh.AWSKey("the-key-id", "another-secret"))
	m.Until("MinIO rejects a wrong key", func() bool {
		return strings.Contains(m.Call("GET", "http://s3.store.example/").Body, "SignatureDoesNotMatch")
	})
}

// TestOAuthCredential gets access tokens from the OpenID provider, whose only client with the client credentials grant
// is sid1.
func TestOAuthCredential(t *testing.T) {
	address, release, err := mesh.ClaimLoopback()
	check(t, err)
	t.Cleanup(release)
	p := newProvider(t, net.JoinHostPort(address, "9998"))
	// The provider does not support TLS, which a token URL requires.
	front := httptest.NewTLSServer(httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: p.address}))
	t.Cleanup(front.Close)
	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: front.Certificate().Raw})
	api := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { fmt.Fprint(w, r.Header.Get("Authorization")) }))
	t.Cleanup(api.Close)
	m := credmesh.New(t, "127.0.0.1", credmesh.Workload+credmesh.Service("api", "[api.example]", api.Listener.Addr(),
		fmt.Sprintf("oauth: {tokenURL: %q, clientID: sid1, scopes: [openid], ca: %q}", front.URL+"/oauth/token", ca)))
	m.Set("api", "wrong")
	m.StartAgent()
	m.Until("the agent reports the rejected secret", func() bool {
		s, err := agent.ReadStatus(m.Agent.DataDir, time.Now())
		return err == nil && len(s.Credentials) == 1 && strings.Contains(s.Credentials[0].Problem, "responded with status")
	})
	m.Until("calls fail", func() bool { return m.Call("GET", "http://api.example/").Reason == xds.ReasonCredentialMissing })
	m.Set("api", "verysecret")
	m.Until("calls have a token", func() bool {
		a := m.Call("GET", "http://api.example/")
		return a.Status == 200 && strings.HasPrefix(a.Body, "Bearer ") && !strings.Contains(a.Body, "verysecret")
	})
}
