package agent_test

import (
	"context"
	"encoding/base64"
	"encoding/pem"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	specs "github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/connectproxy"
	"github.com/ztmesh/ztmesh/internal/zttest/credmesh"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// TestCredentials follows a credential of each type from its first value to a restart without servers. Envoy runs at
// its most verbose log level.
func TestCredentials(t *testing.T) {
	t.Parallel()
	// The server responds with the number after CANARY, because the log contains the responses.
	api := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, number, _ := strings.Cut(r.Header.Get("Authorization"), "CANARY")
		fmt.Fprintf(w, "%.1s", number)
	}))
	t.Cleanup(api.Close)
	login := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, secret, _ := r.BasicAuth()
		w.Header().Set("Content-Type", "application/json")
		fmt.Fprintf(w, `{"access_token": "%s-token", "expires_in": 3600}`, secret)
	}))
	t.Cleanup(login.Close)
	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: login.Certificate().Raw})
	at := api.Listener.Addr()
	documents := credmesh.Workload +
		credmesh.Service("header", "[header.example]", at, `header: {name: authorization, prefix: "Bearer "}`) +
		credmesh.Service("oauth", "[oauth.example]", at, fmt.Sprintf("oauth: {tokenURL: %q, clientID: web, ca: %q}", login.URL, ca)) +
		credmesh.Service("aws", "[aws.example]", at, "aws: {service: s3, region: eu-west-1}")
	m := credmesh.New(t, "127.0.0.1", documents)
	m.Agent.Envoy.LogLevel = "trace"
	stop := m.StartAgent()
	types := []string{"aws", "header", "oauth"}
	wantAll := func(status int, reason, body string) {
		t.Helper()
		for _, name := range types {
			m.Until(fmt.Sprint(name, " responds with ", status, body), func() bool {
				a := m.Call("GET", "http://"+name+".example/")
				return a.Status == status && a.Reason == reason && strings.Contains(a.Body, body)
			})
		}
	}
	setAll := func(number string) {
		t.Helper()
		m.Set("header", "CANARY"+number)
		m.Set("oauth", "CANARY"+number)
		m.Set("aws", credmesh.AWSKey("CANARY"+number, "CANARYsecret"))
		wantAll(200, "", number)
	}
	wantAll(503, xds.ReasonCredentialMissing, "ztctl credential set")
	m.Apply(documents + credmesh.Service("open", "[open.example]", at, "")) // missing values must not delay the receipt
	wantOpen := func() {
		t.Helper()
		m.Until("the service without a credential responds", func() bool { return m.Call("GET", "http://open.example/").Status == 200 })
	}
	wantOpen()
	setAll("1")
	calls := zttest.StartCalls(t.Context(), 1, 10*time.Millisecond, func(context.Context) error {
		for _, name := range types {
			if a := m.Call("GET", "http://"+name+".example/"); a.Status != 200 || a.Body == "" {
				return fmt.Errorf("%s: %+v", name, a)
			}
		}
		return nil
	})
	m.Until("the first calls have finished", func() bool { passed, failed := calls.Count(); return passed+failed > 0 })
	setAll("2")
	setAll("3")
	must(calls.Stop())(t)

	var status *agent.Status
	m.Until("the agent and the server report the versions in use", func() bool {
		status = must(agent.ReadStatus(m.Agent.DataDir, time.Now()))(t)
		resp, err := m.Admin().ListCredentials(t.Context(), &ztv1.ListCredentialsRequest{})
		if mesh.Retryable(err) { // the method is rate limited
			return false
		}
		check(t, err)
		listed := resp.GetCredentials()
		ok := len(status.Credentials) == len(types) && len(listed) == len(types)
		for i, c := range listed {
			ok = ok && status.Credentials[i].Version == c.GetVersion() && len(c.GetHolders()) == 1 && c.GetHolders()[0].GetVersion() == c.GetVersion()
		}
		return ok
	})
	places := map[string]string{"the status": fmt.Sprint(status)}
	admin := &http.Client{Transport: &http.Transport{DisableKeepAlives: true, DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", status.AdminSocket)
	}}}
	for _, path := range []string{"/config_dump?include_eds", "/stats", "/clusters", "/runtime"} {
		resp := must(admin.Get("http://envoy" + path))(t)
		places[path] = string(must(io.ReadAll(resp.Body))(t))
		check(t, resp.Body.Close())
	}
	for _, file := range must(os.ReadDir(m.Agent.DataDir))(t) {
		content, _ := os.ReadFile(filepath.Join(m.Agent.DataDir, file.Name())) // sockets cannot be read
		places[file.Name()] = string(content)
	}

	for _, name := range types {
		must(m.Admin().UnsetCredential(t.Context(), &ztv1.UnsetCredentialRequest{Credential: "shop/" + name}))(t)
	}
	wantAll(503, xds.ReasonCredentialMissing, "")
	setAll("4")
	waitStored(t, m.Agent)
	m.Servers[0].Stop()
	wantAll(200, "", "4")
	stop()
	m.Agent.Envoy.LogLevel = ""
	m.StartAgent()
	wantOpen()
	wantAll(503, xds.ReasonCredentialMissing, "")
	m.Servers[0].Start()
	wantAll(200, "", "4")

	places["the agent's log"], places["the server's log"] = m.AgentLog.String(), m.Log.String()
	for place, text := range places {
		// Each base64 text is the middle of the canary at one of the three alignments.
		encode := func(s string) string { return base64.StdEncoding.EncodeToString([]byte(s)) }
		for _, canary := range []string{"CANARY", encode("CANARY"), encode(" CANARY")[2:9], encode("  CANARY")[3:10]} {
			if i := strings.Index(text, canary); i >= 0 {
				t.Errorf("%s contains a value: %s", place, text[max(0, i-500):i+len(canary)])
			}
		}
	}
}

// TestForwardProxyHolders calls a service behind a forward proxy while the Mesh changes the holders of its Credential.
func TestForwardProxyHolders(t *testing.T) {
	t.Parallel()
	api := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	t.Cleanup(api.Close)
	at := api.Listener.Addr().(*net.TCPAddr)
	proxy := httptest.NewServer(&connectproxy.Proxy{Targets: map[string]string{fmt.Sprint("api.example:", at.Port): at.String()}, Authorization: "Basic key"})
	t.Cleanup(proxy.Close)
	shop := credmesh.Workload + credmesh.Service("api", "[api.example]", at, "")
	m := credmesh.New(t, "127.0.0.1", shop)
	inMesh := func(kind, name, content string) string {
		return strings.Replace(credmesh.Document(kind, name, content), "namespace: shop", "namespace: mesh", 1)
	}
	list := func(holders string) (warned bool) {
		resp := m.Apply(shop + inMesh("Credential", "proxy", `{hosts: [127.0.0.1], header: {name: proxy-authorization, prefix: "Basic "}}`) +
			inMesh("Mesh", "mesh", fmt.Sprintf("{trustDomain: shop.example, forwardProxy: {url: %q, credential: proxy, holders: %s}}", proxy.URL, holders)))
		return slices.ContainsFunc(resp.Warnings, func(p *ztv1.Problem) bool { return p.Code == specs.WarnNotHolder })
	}
	list("{namespaces: [shop]}")
	mesh.Retry(m.Mesh, "set the proxy's credential", func() (*ztv1.SetCredentialResponse, error) {
		return m.Admin().SetCredential(t.Context(), &ztv1.SetCredentialRequest{Credential: "mesh/proxy", Value: []byte("key")})
	})
	m.StartAgent()
	for _, step := range []struct {
		holders string
		status  int
	}{{"{namespaces: [shop]}", 200}, {"{workloads: [edge/out]}", 403}, {"{workloads: [shop/web]}", 200}, {"{}", 403}} {
		isHolder := step.status == 200
		if warned := list(step.holders); warned == isHolder {
			t.Errorf("applying the holders %s: got a warning: %v, want %v", step.holders, warned, !isHolder)
		}
		if got := m.Call("GET", "http://api.example/"); !isHolder && got.Status != step.status {
			t.Errorf("calling after the receipt for the holders %s: got %+v, want status %d", step.holders, got, step.status)
		}
		m.Until("the call has its status with the holders "+step.holders, func() bool { return m.Call("GET", "http://api.example/").Status == step.status })
		m.Until("only a listed workload holds the value", func() bool {
			resp, err := m.Admin().ListCredentials(t.Context(), &ztv1.ListCredentialsRequest{Namespace: "mesh", Name: "proxy"})
			return err == nil && len(resp.Credentials[0].Holders) > 0 == isHolder
		})
	}
}
