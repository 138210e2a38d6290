package agent_test

import (
	"encoding/pem"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/zttest/credmesh"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// oauthWorld is a mesh with an external server that accepts only the newest access token of each client.
type oauthWorld struct {
	cluster
	t        *testing.T
	server   *httptest.Server
	newest   map[string]*atomic.Int64 // by client ID
	requests atomic.Int64             // that the API has received
}

// newOAuthWorld declares a Service, a Credential and an OAuth client for each key of the map. The values are further
// fields of the Services, and the hosts are the keys followed by ".example".
func newOAuthWorld(t *testing.T, servers int, services map[string]string) *oauthWorld {
	w := &oauthWorld{t: t, newest: map[string]*atomic.Int64{}}
	for name := range services {
		w.newest[name] = new(atomic.Int64)
	}
	login := httptest.NewTLSServer(http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
		client, _, _ := r.BasicAuth()
		rw.Header().Set("Content-Type", "application/json")
		fmt.Fprintf(rw, `{"access_token": "%s-%d", "expires_in": 86400}`, client, w.newest[client].Add(1))
	}))
	t.Cleanup(login.Close)
	w.server = httptest.NewUnstartedServer(http.HandlerFunc(w.serveAPI))
	w.server.Config.Protocols = new(http.Protocols)
	w.server.Config.Protocols.SetHTTP1(true)
	w.server.Config.Protocols.SetUnencryptedHTTP2(true)
	w.server.Start()
	t.Cleanup(w.server.Close)

	w.cluster = cluster{mesh.New(t, mesh.Config{Servers: servers, Tune: func(cfg *controlplane.Config) {
		cfg.Resolution = controlplane.Resolution{Resolver: localResolver{}}
	}})}
	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: login.Certificate().Raw})
	documents := credmesh.Workload + credmesh.Document("EdgeGateway", "out", "{egress: {}}")
	for name, fields := range services {
		credential := fmt.Sprintf("oauth: {tokenURL: %q, clientID: %s, ca: %q}", login.URL, name, ca)
		documents += strings.NewReplacer("tls: {", fields+" tls: {", ", methods: [GET, HEAD, PUT, POST]", "").
			Replace(credmesh.Service(name, "["+name+".example]", w.server.Listener.Addr(), credential))
	}
	w.Apply(documents)
	for name := range services {
		mesh.Retry(w.Mesh, "set a credential", func() (*ztv1.SetCredentialResponse, error) {
			return w.Admin().SetCredential(t.Context(), &ztv1.SetCredentialRequest{Credential: "shop/" + name, Value: []byte("secret")})
		})
	}
	return w
}

func (w *oauthWorld) serveAPI(rw http.ResponseWriter, r *http.Request) {
	w.requests.Add(1)
	client, number, _ := strings.Cut(strings.TrimPrefix(r.Header.Get("Authorization"), "Bearer "), "-")
	switch {
	case number == fmt.Sprint(w.newest[client].Load()):
	case client == "rpc":
		rw.Header().Set("Content-Type", "application/grpc")
		rw.Header().Set("Grpc-Status", "16")
	default:
		rw.WriteHeader(http.StatusUnauthorized)
	}
}

// call sends a request through an agent's proxy. It returns the HTTP status, or 401 for the equivalent gRPC status.
func (w *oauthWorld) call(from *running, host string) int {
	transport := &http.Transport{DisableKeepAlives: true, Proxy: http.ProxyURL(&url.URL{Host: fmt.Sprint(from.cfg.EgressAddress, ":", xds.EgressPort)})}
	req := must(http.NewRequestWithContext(w.t.Context(), http.MethodPost, "http://"+host+"/a.B/C", nil))(w.t)
	if host == "rpc.example" {
		req.Header.Set("Content-Type", "application/grpc")
	}
	resp, err := (&http.Client{Transport: transport, Timeout: mesh.Patience}).Do(req)
	if err != nil {
		return 0
	}
	resp.Body.Close()
	switch resp.Header.Get("Grpc-Status") {
	case "":
		return resp.StatusCode
	case "16":
		return http.StatusUnauthorized
	}
	return 0
}

// TestRevokedToken checks that each kind of call gets a new access token after a rejection, and that no request is replayed.
func TestRevokedToken(t *testing.T) {
	t.Parallel()
	w := newOAuthWorld(t, 1, map[string]string{"direct": "", "rpc": "protocol: grpc,", "far": "via: out,"})
	gateway, web := start(t, withEnvoy(t, w.config(t, "shop/out"))), start(t, withEnvoy(t, w.config(t, "shop/web")))
	for name, holder := range map[string]*running{"direct": web, "rpc": web, "far": gateway} {
		host := name + ".example"
		w.Until(host+" accepts the first token", func() bool { return w.call(web, host) == http.StatusOK })
		w.Until("Envoy has confirmed the token for "+host, func() bool {
			return slices.ContainsFunc(must(agent.ReadStatus(holder.cfg.DataDir, time.Now()))(t).Credentials, func(c agent.CredentialStatus) bool {
				return c.Credential == "shop/"+name && c.Version > 0
			})
		})
		time.Sleep(200 * time.Millisecond) // the agent attributes an earlier request to the previous token
		revoked, before := w.newest[name].Add(1), w.requests.Load()
		if got := w.call(web, host); got != http.StatusUnauthorized || w.requests.Load() != before+1 {
			t.Errorf("calling %s with a revoked token: got status %d after %d requests, want 401 after one", host, got, w.requests.Load()-before)
		}
		w.Until("one rejection by "+host+" causes a token request", func() bool { return w.newest[name].Load() > revoked })
		w.Until(host+" accepts a new token", func() bool { return w.call(web, host) == http.StatusOK })
		if got := w.newest[name].Load() - revoked; got != 1 {
			t.Errorf("after a revocation at %s, the agent requested %d tokens, want 1", host, got)
		}
	}
}

// TestInstancesRevokeTokens checks that every status shows the warning, including that of a server without agents.
// The tokens of one Credential belong to the callers, and those of the other to an egress gateway.
func TestInstancesRevokeTokens(t *testing.T) {
	t.Parallel()
	w := newOAuthWorld(t, 2, map[string]string{"api": "", "far": "via: out,"})
	var agents []*running
	for _, workload := range []string{"shop/web", "shop/web", "shop/out", "shop/out"} {
		cfg := withEnvoy(t, w.config(t, workload))
		cfg.Servers = []string{w.Servers[0].Addresses().Node}
		agents = append(agents, start(t, cfg))
	}
	until := func(what string, done func() bool) {
		t.Helper()
		// Each token that the calls miss on a slow machine doubles the agents' next wait.
		poll.Wait(t, 10*time.Minute, what, poll.Equal(true, func() bool {
			for _, a := range agents[:2] {
				w.call(a, "api.example")
				w.call(a, "far.example")
			}
			return done()
		}))
	}
	until("an agent reports the revocations", func() bool {
		return slices.ContainsFunc(agents, func(a *running) bool {
			s, err := agent.ReadStatus(a.cfg.DataDir, time.Now()) // fails until the agent has enrolled
			return err == nil && len(s.Credentials) == 1 && s.Credentials[0].TokensRevoked && strings.Contains(s.Credentials[0].Problem, "`via`")
		})
	})
	until("the list of credentials has the problem", func() bool {
		resp, err := w.Admin().ListCredentials(t.Context(), &ztv1.ListCredentialsRequest{Namespace: "shop", Name: "api"})
		return err == nil && slices.ContainsFunc(resp.Credentials[0].Holders, func(h *ztv1.CredentialHolder) bool { return strings.Contains(h.Problem, "`via`") })
	})
	warnings := func(s *mesh.Server) int {
		resp, err := s.Admin().GetStatus(t.Context(), &ztv1.GetStatusRequest{Stale: true})
		if err != nil {
			return -1
		}
		return len(slices.DeleteFunc(resp.Warnings, func(w *ztv1.Warning) bool { return w.Code != "oauth-tokens-revoked" }))
	}
	for _, s := range w.Servers {
		until("each server warns about both Credentials", func() bool { return warnings(s) == 2 })
	}
	for _, a := range agents {
		a.stop()
	}
	w.Until("the warning ends with the instances", func() bool { return warnings(w.Servers[0]) == 0 && warnings(w.Servers[1]) == 0 })
}
