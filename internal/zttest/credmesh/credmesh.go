// Package credmesh runs a server, an agent and Envoy for the tests and benchmarks of credentials. The agent belongs to
// the workload shop/web.
package credmesh

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"os"
	"path/filepath"
	"strconv"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// Mesh is a control plane with one agent.
type Mesh struct {
	*mesh.Mesh
	Agent    agent.Config // may be changed before StartAgent
	AgentLog *mesh.Log    // includes Envoy's output
	Client   *http.Client // sends its requests through the proxy

	t testing.TB
}

// resolver resolves every name to one address.
type resolver string

func (r resolver) LookupNetIP(context.Context, string, string) ([]netip.Addr, error) {
	return []netip.Addr{netip.MustParseAddr(string(r))}, nil
}

// Workload is the document of the agent's workload. Every spec must start with it.
const Workload = `apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {}
`

// Document returns a document in the namespace shop, to be appended to a spec.
func Document(kind, name, spec string) string {
	return fmt.Sprintf("---\napiVersion: ztmesh.dev/v1alpha1\nkind: %s\nmetadata: {namespace: shop, name: %s}\nspec: %s\n", kind, name, spec)
}

// Exception returns an Exception for a finding about a Service or a Credential on the loopback interface.
func Exception(finding, subject string) string {
	peers := ""
	if finding == "reserved-address" {
		peers = "peers: [127.0.0.0/8], "
	}
	return Document("Exception", subject+"-"+finding, fmt.Sprintf("{finding: %s, subject: %s, %sowner: shop, reason: test, until: %q}",
		finding, subject, peers, time.Now().Add(24*time.Hour).UTC().Format(time.RFC3339)))
}

// Service returns the documents that let web call a plaintext server on loopback. The hosts parameter is a YAML list.
// Unless credential is empty, it is the type of a Credential with the service's name, such as "header: {name: x-key}".
func Service(name, hosts string, server net.Addr, credential string) string {
	spec, use := "", ""
	if credential != "" {
		spec, use = Document("Credential", name, "{hosts: "+hosts+", "+credential+"}"), ", credential: "+name
	}
	_, port, _ := net.SplitHostPort(server.String()) // the address of a listener is valid
	return spec + Document("Service", name, fmt.Sprintf("{external: {hosts: %s, port: %s, tls: {disabled: true}%s}}", hosts, port, use)) +
		Document("Grant", name, "{from: {workloads: [web]}, to: {services: ["+name+"], methods: [GET, HEAD, PUT, POST]}}") +
		Exception("reserved-address", name) + Exception("plaintext-egress", name)
}

// New starts a server and applies a spec. The server resolves every external host to the given address.
func New(t testing.TB, address, spec string) *Mesh {
	t.Helper()
	m := &Mesh{t: t, AgentLog: &mesh.Log{}, Mesh: mesh.New(t, mesh.Config{Tune: func(c *controlplane.Config) {
		c.Resolution = controlplane.Resolution{Resolver: resolver(address), Interval: 100 * time.Millisecond}
	}})}
	m.Apply(spec)
	dir := mesh.ShortDir(t)
	m.check(os.WriteFile(filepath.Join(dir, "token"), []byte(m.Token("shop/web")), 0o600))
	binary, err := envoy.Find()
	m.check(err)
	m.Agent = agent.Config{
		DataDir: filepath.Join(dir, "state"), Workload: "shop/web", Servers: []string{m.Servers[0].Addresses().Node},
		TokenFile: filepath.Join(dir, "token"), Address: m.Loopback(), EgressAddress: m.Loopback(), DrainTimeout: -1,
		Envoy:  agent.Envoy{Path: binary, Concurrency: 1, Output: m.AgentLog},
		Logger: slog.New(slog.NewJSONHandler(m.AgentLog, &slog.HandlerOptions{Level: slog.LevelDebug})),
	}
	transport := &http.Transport{Proxy: http.ProxyURL(&url.URL{Scheme: "http", Host: m.ProxyAddress()}), MaxIdleConnsPerHost: 16}
	m.Client = &http.Client{Timeout: mesh.Patience, Transport: transport, CheckRedirect: func(*http.Request, []*http.Request) error {
		return http.ErrUseLastResponse
	}}
	t.Cleanup(func() {
		transport.CloseIdleConnections()
		if log := m.AgentLog.String(); t.Failed() {
			t.Logf("end of the agent's log:\n%s", log[max(0, len(log)-8000):])
		}
	})
	return m
}

// ProxyAddress returns the address at which the proxy accepts the workload's calls.
func (m *Mesh) ProxyAddress() string {
	return net.JoinHostPort(m.Agent.EgressAddress, strconv.Itoa(xds.EgressPort))
}

// StartAgent runs the agent until stop is called or the test ends. It returns when the proxy is ready.
func (m *Mesh) StartAgent() (stop func()) {
	m.t.Helper()
	a, err := agent.New(m.Agent)
	m.check(err)
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		if err := a.Run(ctx); err != nil {
			m.t.Error(err)
		}
	}()
	stop = func() { cancel(); <-ended; m.Client.CloseIdleConnections() }
	m.t.Cleanup(stop)
	select {
	case <-a.Ready():
	case <-ended:
		m.t.FailNow()
	case <-time.After(mesh.Patience):
		m.t.Fatal("the proxy does not become ready")
	}
	return stop
}

// Set sets the value of a Credential in the namespace shop, and returns the value's version.
func (m *Mesh) Set(name, value string) uint64 {
	m.t.Helper()
	return mesh.Retry(m.Mesh, "set a credential", func() (*ztv1.SetCredentialResponse, error) {
		return m.Admin().SetCredential(m.t.Context(), &ztv1.SetCredentialRequest{Credential: "shop/" + name, Value: []byte(value)})
	}).GetCredential().GetVersion()
}

// Call sends a request without a body through the proxy. If the request fails, the answer has the status 0.
func (m *Mesh) Call(method, target string) mesh.Answer {
	req, err := http.NewRequestWithContext(m.t.Context(), method, target, nil)
	if err != nil {
		return mesh.Answer{Body: err.Error()}
	}
	return m.Do(req)
}

// Do is like Call for any request.
func (m *Mesh) Do(req *http.Request) mesh.Answer {
	resp, err := m.Client.Do(req)
	if err != nil {
		return mesh.Answer{Body: err.Error()}
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err != nil {
		return mesh.Answer{Body: err.Error()}
	}
	return mesh.Answer{Status: resp.StatusCode, Reason: resp.Header.Get(xds.ReasonHeader), Body: string(body)}
}

func (m *Mesh) check(err error) {
	m.t.Helper()
	if err != nil {
		m.t.Fatal(err)
	}
}

// AWSKey returns the value of an AWS Credential.
func AWSKey(id, secret string) string {
	return "aws_access_key_id = " + id + "\naws_secret_access_key = " + secret + "\n"
}
