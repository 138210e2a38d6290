// Package edgefleet runs an edge gateway with a login, using the real ztd, ztagent and ztctl binaries. Only the OpenID
// provider runs inside the test process. Everything listens on loopback addresses, and no client sends a DNS query.
//
// Package edgetest runs the same components inside the test process, which is cheaper.
package edgefleet

import (
	"context"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/browser"
	"github.com/ztmesh/ztmesh/internal/zttest/chromium"
	"github.com/ztmesh/ztmesh/internal/zttest/connectproxy"
	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/fleet"
	"github.com/ztmesh/ztmesh/internal/zttest/idptest"
	"github.com/ztmesh/ztmesh/internal/zttest/pebble"
	"github.com/ztmesh/ztmesh/internal/zttest/webca"
)

// The names in the default documents. Clients dial port 443, which their routes map to Port.
const (
	Gateway   = "edge/public"
	Port      = "8443"
	HTTPPort  = 8080
	LoginHost = "login.corp.example"
	LoginURL  = "https://" + LoginHost
	Client    = "edge"
	Secret    = "client-secret"

	// UnresolvedHost has no address in Chromium.
	UnresolvedHost = "unresolved.corp.example"

	// patience limits each wait. It is long enough for a very busy machine.
	patience = 2 * time.Minute
)

// Config configures a World.
type Config struct {
	Servers, Gateways int
	// ACME adds a listener for *.labs.example, whose certificates come from Pebble.
	ACME bool
	// ServerFlags are additional flags for "ztd run".
	ServerFlags []string
	// FastDrain makes Envoy close the connections of a replaced listener after a second, instead of hours.
	FastDrain bool
}

// World is a cluster with the gateway edge/public, which serves *.corp.example for all namespaces, and with the
// provider mesh/corp. Its methods fail the test on an error.
type World struct {
	*fleet.Test
	CA       *webca.CA // signs the certificates of the provider and of *.corp.example
	Provider *demoidp.Provider
	Pebble   *pebble.Server // nil without Config.ACME
	Gateways []*Instance
	// Network sends the login host to the last gateway instance, and all other hosts to the first instance.
	Network *browser.Network
	// Networks has one network for each gateway instance, which sends all hosts to that instance.
	Networks []*browser.Network
	// Documents is the spec that Start and Change apply.
	Documents zttest.Documents

	*shared
}

// shared is the state that the results of In have in common.
type shared struct {
	root      *testing.T
	envoy     string          // the path of Envoy
	fastDrain bool            // see Config.FastDrain
	proxy     string          // the URL of a forward proxy that leads to the first gateway instance
	addresses int             // the last address of Block that is in use
	daemons   map[string]bool // the names of the programs that Daemon has started
}

// New starts the servers and the provider. Add to Documents, and then call Start.
func New(t *testing.T, cfg Config) *World {
	t.Helper()
	w := &World{Test: fleet.NewNormalTest(t, patience), CA: webca.New(t), shared: &shared{root: t, daemons: map[string]bool{}}}
	binary, err := envoy.Find()
	w.Check(err)
	w.envoy, w.fastDrain = binary, cfg.FastDrain
	var servers []*fleet.Server
	for n := range cfg.Servers {
		// A busy machine must not cause elections, because a logout reports a missing leader to the user.
		flags := append([]string{"--election-timeout", "3s"}, cfg.ServerFlags...)
		servers = append(servers, &fleet.Server{Name: fmt.Sprint("ztd-", n+1), Host: w.NewAddress(), Flags: flags})
	}
	w.Check(w.Begin(w.Context(), "corp.example", servers))
	w.WaitServersKnown(cfg.Servers)
	for n := range cfg.Gateways {
		w.Gateways = append(w.Gateways, w.NewInstance(fmt.Sprint("gateway-", n+1), Gateway))
	}
	first, last := w.Gateways[0].Address, w.Gateways[cfg.Gateways-1].Address

	roots := []string{w.CA.PEM()}
	if cfg.ACME {
		w.Pebble = pebble.Start(t, pebble.Config{Host: w.NewAddress(), Addresses: []string{last}, HTTPPort: HTTPPort})
		roots = append(roots, w.Pebble.Root)
	}
	network := func(address string) *browser.Network {
		n := browser.NewNetwork(t, roots...)
		n.Route("*", address+":"+Port)
		return n
	}
	for _, g := range w.Gateways {
		w.Networks = append(w.Networks, network(g.Address))
	}
	w.Network = network(first)
	w.Network.Route(LoginHost, last+":"+Port)
	w.proxy = w.ProxyTo(w.Gateways[0])
	w.Check(os.WriteFile(w.Path("ca.pem"), []byte(w.CA.PEM()), 0o600))

	w.Provider = idptest.Start(t, w.CA, demoidp.Config{HTTP: w.Network.Client(), Clients: []demoidp.Client{{
		ID: Client, Secret: Secret, RedirectURLs: []string{LoginURL + logintoken.CallbackPath}, BackChannelURL: LoginURL + logintoken.BackChannelPath,
	}}})
	w.Documents = zttest.Documents{
		"Mesh mesh/mesh":             "{trustDomain: corp.example}",
		"IdentityProvider mesh/corp": w.ProviderSpec(w.Provider.Issuer(), w.Provider.URL(demoidp.JWKS)),
		"Exception mesh/corp":        Loopback("mesh/corp"),
		"EdgeGateway " + Gateway:     w.GatewaySpec(""),
		"Credential edge/corp":       `{hosts: ["*.corp.example"], certificate: {}}`,
		"Credential edge/client":     "{hosts: [127.0.0.1], loginClient: {}}",
	}
	if cfg.ACME {
		w.Documents["Exception mesh/acme"] = Loopback(Gateway)
	}
	return w
}

// ProxyTo starts a forward proxy that sends all hosts to a gateway instance, and returns its URL.
func (w *World) ProxyTo(gateway *Instance) string {
	proxy := httptest.NewServer(&connectproxy.Proxy{Targets: map[string]string{"*.corp.example:443": gateway.Address + ":" + Port}})
	w.T.Cleanup(proxy.Close)
	return proxy.URL
}

// In returns the same world for use in a subtest.
func (w *World) In(t *testing.T) *World {
	world, test := *w, *w.Test
	world.Test, test.T = &test, t
	return &world
}

// NewAddress returns an unused loopback address.
func (w *World) NewAddress() string {
	w.addresses++
	return w.Block.At(w.addresses)
}

// Loopback returns the spec of an Exception that lets a document name loopback addresses.
func Loopback(subject string) string {
	return "{finding: reserved-address, subject: " + subject + ", peers: [127.0.0.0/8], owner: tests, reason: test, until: 2040-01-01T00:00:00Z}"
}

// ProviderSpec returns the spec of an IdentityProvider whose certificate comes from CA.
func (w *World) ProviderSpec(issuer, keys string) string {
	return fmt.Sprintf("{issuer: %q, audiences: [api], jwks: {uri: %q, ca: %q}, claims: [{name: groups, kind: list}]}", issuer, keys, w.CA.PEM())
}

// GatewaySpec returns the spec of the EdgeGateway. The fields, such as "recheck: 1s", are added to its login.
func (w *World) GatewaySpec(loginFields string) string {
	const common = "port: " + Port + `, publicPort: 443, namespaces: ["*"]`
	listeners, acme := `{host: "*.corp.example", certificate: corp, `+common+"}", ""
	if w.Pebble != nil {
		listeners += `, {host: "*.labs.example", acme: true, ` + common + "}"
		acme = fmt.Sprintf("acme: {directory: %q, ca: %q}", w.Pebble.Directory, w.Pebble.CA)
	}
	return fmt.Sprintf("{httpPort: %d, listeners: [%s], login: {provider: corp, host: %s, client: %s, credential: client, %s}, %s}",
		HTTPPort, listeners, LoginHost, Client, loginFields, acme)
}

// Start applies Documents, sets the gateway's credentials, and starts the gateway's instances and the given ones. It
// returns when each gateway instance can begin a login. The caller must wait for its own applications.
func (w *World) Start(instances ...*Instance) {
	w.T.Helper()
	w.Change(nil)
	certificate, key := w.CA.IssueFiles("*.corp.example")
	w.Ztctl("credential", "set", "edge/corp", "--cert", certificate, "--key", key)
	w.SetCredential("edge/client", Secret)
	w.Run(slices.Concat(w.Gateways, instances)...)
	w.AwaitLogins()
}

// AwaitLogins waits until each gateway instance can begin a login.
func (w *World) AwaitLogins() {
	w.T.Helper()
	for _, n := range w.Networks {
		w.AwaitStatus(http.StatusSeeOther, n, LoginURL+logintoken.LoginPath+"?/")
	}
}

// Ztctl runs ztctl as the first admin, and returns its standard output.
func (w *World) Ztctl(args ...string) string {
	w.T.Helper()
	out, err := w.TryZtctl(args...)
	if err != nil {
		w.T.Fatalf("%v\n%s", err, out)
	}
	return out
}

// TryZtctl is like Ztctl, but returns an error that includes the standard error.
func (w *World) TryZtctl(args ...string) (string, error) {
	site := *w.Site
	site.Env = slices.Concat(w.Env, []string{"HOME=" + w.Dir, "XDG_CACHE_HOME=", "ZTCTL_CONFIG=" + w.Path("ztd-1.admin.yaml"), "ZTCTL_REQUEST_TIMEOUT=1m"})
	ctx, cancel := context.WithTimeout(context.Background(), 2*patience) // also works during the test's cleanup
	defer cancel()
	return site.Command(ctx, "ztctl", args...)
}

// SetCredential sets the value of a Credential.
func (w *World) SetCredential(name, value string) {
	w.T.Helper()
	w.Check(os.WriteFile(w.Path("value"), []byte(value), 0o600))
	w.Ztctl("credential", "set", name, "--from-file", "value", "--timeout", patience.String())
}

// Change adds to Documents and applies them. An empty spec removes a document. It waits until the mesh has
// settled.
func (w *World) Change(documents zttest.Documents) {
	w.T.Helper()
	maps.Copy(w.Documents, documents)
	w.Check(os.WriteFile(w.Path("spec.yaml"), []byte(w.Documents.YAML()), 0o600))
	w.Ztctl("apply", "-f", "spec.yaml", "--yes", "--timeout", patience.String())
	w.Settle()
}

// Await is like Until, for a condition that needs no context.
func (w *World) Await(what string, ok func() error) {
	w.T.Helper()
	w.Until(what, func(context.Context) error { return ok() })
}

// AwaitStatus repeats a GET request until the response has a status.
func (w *World) AwaitStatus(status int, n *browser.Network, address string, headers ...string) (resp browser.Response) {
	w.T.Helper()
	w.Await(fmt.Sprintf("status %d from %s", status, address), func() error {
		if resp = n.Get(address, headers...); resp.Status != status {
			return fmt.Errorf("got %+v", resp)
		}
		return nil
	})
	return resp
}

// AwaitZtctl repeats an admin's command until it prints a text, whatever its exit code is.
func (w *World) AwaitZtctl(text string, args ...string) (out string) {
	w.T.Helper()
	w.Await(fmt.Sprintf("ztctl %s to print %q", args[0], text), func() (err error) {
		if out, err = w.TryZtctl(args...); err != nil {
			out += err.Error()
		}
		if !strings.Contains(out, text) {
			return fmt.Errorf("it printed:\n%s", out)
		}
		return nil
	})
	return out
}

// Chromium starts a browser that has the same routes as Network. Names below .test lead to 127.0.0.1, as after DNS rebinding.
func (w *World) Chromium() *chromium.Chromium {
	w.T.Helper()
	return chromium.Start(w.T, UnresolvedHost+" ~NOTFOUND", LoginHost+" "+w.Gateways[len(w.Gateways)-1].Address+":"+Port, "*.example "+w.Gateways[0].Address+":"+Port,
		"*.test 127.0.0.1", "localhost 127.0.0.1", "0.0.0.0 127.0.0.1")
}
