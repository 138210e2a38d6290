// Package edgetest runs a mesh with an edge gateway, a login and an OpenID provider inside the test process. The agents
// run real Envoy proxies.
package edgetest

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/browser"
	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/idptest"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/webca"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The names in the default documents. Clients dial port 443, which World.Network maps to Port.
const (
	Gateway  = "edge/public"
	Workload = "wiki/wiki"
	Port     = "8443"
	Client   = "edge"
	Secret   = "client-secret"

	LoginURL = "https://login.corp.example"
	WikiURL  = "https://wiki.corp.example"
	DocsURL  = "https://docs.corp.example"
)

// GatewaySpec returns the spec of the default EdgeGateway. The fields are added to its login.
func GatewaySpec(loginFields string) string {
	return `{httpPort: 0, listeners: [{host: "*.corp.example", port: ` + Port + `, publicPort: 443, namespaces: [wiki], certificate: corp}], ` +
		`login: {provider: corp, host: login.corp.example, credential: client, ` + cmp.Or(loginFields, "client: "+Client) + `}}`
}

// defaults lets the group "staff" use the application on two hosts. The keys have the form "Kind namespace/name".
var defaults = map[string]string{
	"Mesh mesh/mesh":             "{trustDomain: shop.example, decisions: {samplePercent: 100}}",
	"IdentityProvider mesh/corp": "{issuer: $ISSUER, audiences: [api], jwks: {uri: $JWKS, ca: $CA}, claims: [{name: groups, kind: list}]}",
	"Exception mesh/corp":        "{finding: reserved-address, subject: mesh/corp, peers: [127.0.0.1/32], owner: o, reason: r, until: 2040-01-01T00:00:00Z}",

	"EdgeGateway " + Gateway: GatewaySpec(""),
	"Credential edge/corp":   `{hosts: ["*.corp.example"], certificate: {}}`,
	"Credential edge/client": "{hosts: [127.0.0.1], loginClient: {}}",

	"Workload " + Workload: "{serves: [{name: http, port: 8080, protocol: http, target: $APP, upgrades: [websocket]}, {name: db, port: 5432, protocol: tcp, target: $ECHO}]}",
	"EdgeRoute wiki/wiki":  "{gateways: [edge/public], hosts: [wiki.corp.example, docs.corp.example], rules: [{to: [{service: wiki}]}]}",
	"Grant wiki/staff":     "{from: {gateways: [edge/public], users: {provider: corp, claims: {groups: [staff]}}}, to: {services: [wiki], ports: [http]}}",
}

// Config configures a World.
type Config struct {
	Mesh mesh.Config
	// Provider may add users to "anna", who is in the group "staff" and has a second factor, and "bob", who is in no group.
	Provider demoidp.Config
	// Documents adds or replaces documents, as in World.Change.
	Documents map[string]string
	// App is the HTTP application. By default, it responds with an Echo.
	App http.HandlerFunc
	// Agent, if set, changes the configuration of each agent.
	Agent func(*agent.Config)
}

// Echo is the response of the default application.
type Echo struct {
	Host, Target string
	Header       http.Header
}

// World is a mesh with the gateway's documents and credentials. It has no instances until Start or Run is called.
type World struct {
	*mesh.Mesh
	CA       *webca.CA // signs the certificates of the provider and the gateway
	Provider *demoidp.Provider
	Network  *browser.Network
	Gateways []*Agent
	Callee   *Agent

	t         testing.TB
	documents zttest.Documents
	values    *strings.Replacer
	configure func(*agent.Config)
}

// User returns a user whose password and code match Account.
func User(name string, groups ...string) demoidp.User {
	return demoidp.User{Name: name, Password: "password", Code: "123456", Subject: "id-" + name, Email: name + "@corp.example", Groups: groups}
}

// Account returns the entries for the provider's forms.
func Account(name string) browser.Account {
	return browser.Account{User: name, Password: "password", Code: "123456"}
}

// New starts the servers and the provider.
func New(t testing.TB, cfg Config) *World {
	t.Helper()
	w := &World{Mesh: mesh.New(t, cfg.Mesh), CA: webca.New(t), t: t, documents: maps.Clone(defaults), configure: cfg.Agent}
	w.Network = browser.NewNetwork(t, w.CA.PEM())
	cfg.Provider.HTTP = w.Network.Client()
	cfg.Provider.Users = append([]demoidp.User{User("anna", "staff"), User("bob")}, cfg.Provider.Users...)
	cfg.Provider.Clients = append([]demoidp.Client{{
		ID: Client, Secret: Secret, RedirectURLs: []string{LoginURL + logintoken.CallbackPath}, BackChannelURL: LoginURL + logintoken.BackChannelPath,
	}}, cfg.Provider.Clients...)
	w.Provider = idptest.Start(t, w.CA, cfg.Provider)
	if cfg.App == nil {
		cfg.App = func(rw http.ResponseWriter, r *http.Request) {
			json.NewEncoder(rw).Encode(Echo{r.Host, r.RequestURI, r.Header})
		}
	}
	var pairs []string
	for name, value := range map[string]string{
		"$ISSUER": w.Provider.Issuer(), "$JWKS": w.Provider.URL(demoidp.JWKS), "$CA": w.CA.PEM(), "$APP": w.NewHandler(cfg.App), "$ECHO": w.NewTCPApp(),
	} {
		pairs = append(pairs, name, fmt.Sprintf("%q", value))
	}
	w.values = strings.NewReplacer(pairs...)
	w.Change(cfg.Documents)
	certificate, key := w.CA.IssuePEM("*.corp.example")
	w.SetCredential("edge/corp", certificate+key)
	w.SetCredential("edge/client", Secret)
	w.Until("the leader creates the login key", func() bool {
		log, _ := w.Admin().ListAudit(t.Context(), &ztv1.ListAuditRequest{})
		return slices.ContainsFunc(log.GetRecords(), func(r *logv1.AuditRecord) bool { return r.GetMethod() == "login keys" && r.GetOutcome() == "ok" })
	})
	return w
}

// SetCredential sets the value of a Credential.
func (w *World) SetCredential(name, value string) {
	w.t.Helper()
	mesh.Retry(w.Mesh, "the value of "+name, func() (*ztv1.SetCredentialResponse, error) {
		return w.Admin().SetCredential(w.t.Context(), &ztv1.SetCredentialRequest{Credential: name, Value: []byte(value)})
	})
}

// Change applies specs by "Kind namespace/name", and waits until the mesh has settled. An empty spec
// removes the document. Changes accumulate. A spec can contain $ISSUER, $JWKS, $CA, $APP and $ECHO.
func (w *World) Change(specs map[string]string) *ztv1.ApplyResponse {
	w.t.Helper()
	resp := w.SubmitChange(specs)
	w.Settle(w.runningAgents()...)
	return resp
}

// SubmitChange is like Change, but does not wait for the proxies.
func (w *World) SubmitChange(specs map[string]string) *ztv1.ApplyResponse {
	w.t.Helper()
	maps.Copy(w.documents, specs)
	return w.Submit(w.values.Replace(w.documents.YAML()))
}

// runningAgents returns the addresses of the gateways and the callee that have not been stopped.
func (w *World) runningAgents() (addresses []string) {
	for _, a := range append(slices.Clone(w.Gateways), w.Callee) {
		if a != nil && !a.stopped {
			addresses = append(addresses, a.Config.Address)
		}
	}
	return addresses
}

// Start runs the application's workload and a number of gateway instances, and sends all hosts to the first instance.
func (w *World) Start(gateways int) *World {
	w.t.Helper()
	w.Callee = w.Run(Workload)
	for range gateways {
		w.Gateways = append(w.Gateways, w.Run(Gateway))
	}
	w.Settle(w.runningAgents()...)
	token := w.Provider.BearerToken("anna", "api", nil)
	for _, g := range slices.Backward(w.Gateways) {
		w.Use(g)
		w.Until("the gateway has its certificate and reaches the application's proxy", func() bool {
			status := w.Get(WikiURL, "Authorization", "Bearer "+token).Status
			return status == http.StatusOK || status == http.StatusForbidden
		})
	}
	return w
}

// Use sends all hosts to one gateway instance.
func (w *World) Use(gateway *Agent) {
	w.Network.Route("*.corp.example", gateway.Config.Address+":"+Port)
}

// Agent is an agent with its proxy.
type Agent struct {
	Config agent.Config
	Log    *mesh.Log
	// Stop stops the agent and its proxy, and waits for them.
	Stop    func()
	stopped bool
}

// Run starts an agent for a workload or a gateway. It does not wait.
func (w *World) Run(workload string) *Agent {
	w.t.Helper()
	dir := mesh.ShortDir(w.t)
	path, err := envoy.Find()
	w.check(err)
	a := &Agent{Log: &mesh.Log{}}
	a.Config = agent.Config{
		DataDir: filepath.Join(dir, "state"), Workload: workload, Servers: []string{w.Servers[0].Addresses().Node}, TokenFile: filepath.Join(dir, "token"),
		Address: w.Loopback(), EgressAddress: w.Loopback(), DrainTimeout: -1,
		Envoy: agent.Envoy{Path: path, Concurrency: 1, Output: a.Log}, Logger: slog.New(slog.NewJSONHandler(a.Log, nil)),
	}
	if w.configure != nil {
		w.configure(&a.Config)
	}
	w.check(os.WriteFile(a.Config.TokenFile, []byte(w.Token(workload)), 0o600))
	running, err := agent.New(a.Config)
	w.check(err)
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		if err := running.Run(ctx); err != nil {
			w.t.Errorf("the agent of %s failed: %v", workload, err)
		}
	}()
	a.Stop = func() { cancel(); <-ended; a.stopped = true }
	w.t.Cleanup(func() {
		if a.Stop(); w.t.Failed() {
			w.t.Logf("log of %s:\n%s", workload, a.Log)
		}
	})
	return a
}

func (w *World) check(err error) {
	w.t.Helper()
	if err != nil {
		w.t.Fatal(err)
	}
}
