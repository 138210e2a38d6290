//go:build linux

package edge_test

import (
	"fmt"
	"net"
	"net/http"
	"path/filepath"
	"sync"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/loadgen"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	users       = 32 // each has one connection
	routes      = 1000
	endedLogins = 10_000

	largeGateway = "edge/large"
)

// proxy is a running Envoy.
type proxy struct {
	address string
	pid     int
	admin   *envoy.Admin
}

// site is a host, and the two proxies between its clients and the application.
type site struct {
	host            string
	gateway, callee proxy
}

// bed is a mesh with a small gateway and a large one. Each has a workload of its own in front of the same application.
type bed struct {
	*edgetest.World
	b   *testing.B
	app string

	small site
	large [2]site // two instances of the gateway
}

func userName(i int) string { return fmt.Sprint("user", i) }

func largeHost(i int) string { return fmt.Sprintf("app%d.large.example", i) }

// largeRoute returns the key and the spec of one of the large gateway's EdgeRoutes.
func largeRoute(i int) (key, spec string) {
	return fmt.Sprint("EdgeRoute wiki/app", i), "{gateways: [" + largeGateway + "], hosts: [" + largeHost(i) + "], rules: [{to: [{service: large}]}]}"
}

func newBed(b *testing.B) *bed {
	b.Helper()
	d := &bed{b: b, app: loadgen.NewApp(b)}
	workload := fmt.Sprintf("{serves: [{name: http, port: 8080, protocol: http, target: %q}]}", d.app)
	cfg := edgetest.Config{Documents: map[string]string{
		"Mesh mesh/mesh":                "{trustDomain: shop.example}",
		"Workload " + edgetest.Workload: workload,
		"Workload wiki/large":           workload,
		"Credential edge/large":         `{hosts: ["*.large.example"], certificate: {}}`,
		"EdgeGateway " + largeGateway: `{httpPort: 0, listeners: [{host: "*.large.example", port: ` + edgetest.Port + `, publicPort: 443, namespaces: [wiki], ` +
			`certificate: large}], login: {provider: corp, host: login.large.example, credential: client, client: large}}`,
		"Grant wiki/large": "{from: {gateways: [" + largeGateway + "], users: {provider: corp, claims: {groups: [staff]}}}, to: {services: [large]}}",
	}}
	for i := range routes {
		key, spec := largeRoute(i)
		cfg.Documents[key] = spec
	}
	for i := range users {
		cfg.Provider.Users = append(cfg.Provider.Users, edgetest.User(userName(i), "staff"))
	}
	cfg.Provider.Clients = []demoidp.Client{{ID: "large", Secret: edgetest.Secret, RedirectURLs: []string{"https://login.large.example" + logintoken.CallbackPath}}}
	d.World = edgetest.New(b, cfg)
	certificate, key := d.CA.IssuePEM("*.large.example")
	d.SetCredential(largeGateway, certificate+key)
	d.endLogins()

	callee, instances := d.Run("wiki/large"), []*edgetest.Agent{d.Run(largeGateway), d.Run(largeGateway)}
	d.Start(1)
	d.small = site{"wiki.corp.example", d.proxyOf(d.Gateways[0]), d.proxyOf(d.Callee)}
	bearer := "Bearer " + d.Provider.BearerToken(userName(0), "api", nil)
	for i, a := range instances {
		d.large[i] = site{largeHost(routes / 2), d.proxyOf(a), d.proxyOf(callee)}
		d.use(d.large[i])
		d.Until("the large gateway serves its routes", func() bool {
			return d.Get("https://"+d.large[i].host, "Authorization", bearer).Status == http.StatusOK
		})
	}
	return d
}

// endLogins fills the large gateway's list of ended logins.
func (d *bed) endLogins() {
	const writers = 50
	var wg sync.WaitGroup
	for w := range writers {
		wg.Go(func() {
			for i := w; i < endedLogins; i += writers {
				if _, err := d.Admin().EndSessions(d.b.Context(), &ztv1.EndSessionsRequest{Gateway: largeGateway, User: fmt.Sprint("former", i)}); err != nil {
					d.b.Error(err)
					return
				}
			}
		})
	}
	if wg.Wait(); d.b.Failed() {
		d.b.FailNow()
	}
}

// use sends the hosts of the large gateway to one of its instances.
func (d *bed) use(s site) { d.Network.Route("*.large.example", s.address()) }

func (s site) address() string { return net.JoinHostPort(s.gateway.address, edgetest.Port) }

// proxyOf waits for an agent's Envoy, and identifies the process by its admin socket.
func (d *bed) proxyOf(a *edgetest.Agent) proxy {
	d.b.Helper()
	socket := filepath.Join(a.Config.DataDir, "envoy-admin.sock")
	fd, err := unix.Socket(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	d.check(err)
	defer unix.Close(fd)
	admin := envoy.NewAdmin(socket)
	mesh.Until(d.b, "Envoy is ready", func() bool { _, err := admin.Get(d.b.Context(), "/ready"); return err == nil })
	d.check(unix.Connect(fd, &unix.SockaddrUnix{Name: socket}))
	peer, err := unix.GetsockoptUcred(fd, unix.SOL_SOCKET, unix.SO_PEERCRED)
	d.check(err)
	return proxy{a.Config.Address, int(peer.Pid), admin}
}

// login logs a user in, and returns the value of the Cookie header.
func (d *bed) login(s site, user int) string {
	d.b.Helper()
	browser := d.Network.Browser()
	if page := d.Visit(browser, userName(user), "https://"+s.host); page.Status != http.StatusOK {
		d.b.Fatalf("the login ended at %s", page)
	}
	return edgetest.Cookie(browser, "https://"+s.host)
}

func (d *bed) check(err error) {
	d.b.Helper()
	if err != nil {
		d.b.Fatal(err)
	}
}
