//go:build system

package gameday

import (
	"fmt"
	"maps"
	"net"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/edgefleet"
)

const (
	ordersHost = "orders.corp.example" // leads to shop/orders, for people
	apiHost    = "api.corp.example"    // leads to bank/ledger, for anonymous clients
	storeHost  = "store.corp.example"  // like apiHost, but with a listener and a certificate of its own
	booksHost  = "books.corp.example"  // leads to the Service bank/books, for anonymous clients
	otherHost  = "other.corp.example"  // only a wildcard route serves it
	dbPort     = "9000"                // the local port of every caller of shop/orders:db

	payKey           = "shop/pay"
	storeCertificate = "edge/store"
	mainCertificate  = "edge/corp" // bystanders depend on it, so it is replaced but never erased
)

var credentials = []string{payKey, storeCertificate, mainCertificate}

// world is the system under test. Each instance has one Envoy worker, so all of its requests share connections.
type world struct {
	*edgefleet.World
	gateway *edgefleet.Instance
	web     *edgefleet.Instance // only calls
	orders  *edgefleet.Instance // serves HTTP and TCP, and has Grants that name users
	ledger  *edgefleet.Instance // calls and serves HTTP, and has no Grant that names users
	clerk   *edgefleet.Instance // makes the calls of bystanders
	canary  *edgefleet.Instance // forms the Service bank/books with ledger, and is the only instance in its subset
	guest   *edgefleet.Instance // only provides the addresses for short-lived instances

	steady steady

	people []*person
	bea    *person // a bystander
	app    *application
	// sidecars keeps the probes' connections to the sidecars open, because changes must apply to those too.
	sidecars http.RoundTripper
}

// A person has a login at ordersHost, and a bearer token from the provider.
type person struct {
	*edgefleet.Person
	group, cookie, token string
	logins, logouts      uint64 // so far, at ordersHost
}

func startWorld(t *testing.T) *world {
	// Without FastDrain, a change that replaces a listener would harm the bystanders only hours later.
	cfg := edgefleet.Config{Servers: 3, Gateways: 1, FastDrain: true}
	w := &world{World: edgefleet.New(t, cfg), app: &application{}, sidecars: &http.Transport{MaxIdleConnsPerHost: 4}}
	w.gateway, w.guest = w.Gateways[0], w.NewInstance("guest", "")
	w.web, w.orders = w.NewInstance("web", "shop/web"), w.NewInstance("orders", "shop/orders")
	w.ledger, w.clerk = w.NewInstance("ledger", "bank/ledger"), w.NewInstance("clerk", "bank/clerk")
	w.canary = w.NewInstance("canary", "bank/canary")
	w.canary.Subset = "preview"
	w.startSteady()
	w.Network.Route(apiHost+":80", fmt.Sprint(w.gateway.Address, ":", edgefleet.HTTPPort))
	w.people, w.bea = []*person{w.newPerson("anna", "staff"), w.newPerson("ben", "staff"), w.newPerson("cara", "dev")}, w.newPerson("bea", "staff")
	maps.Copy(w.Documents, w.startApplications())
	for _, g := range grants {
		w.Documents[g.key] = g.variants[0]
	}
	for _, r := range routes {
		w.Documents[r.key] = r.spec(r.variants[0])
	}
	maps.Copy(w.Documents, noSplit.documents())
	w.Start(slices.Concat(w.instances()[1:], w.steady.instances())...)
	return w
}

// instances returns the gateway, followed by the sidecars that the steps may restart.
func (w *world) instances() []*edgefleet.Instance {
	return []*edgefleet.Instance{w.gateway, w.web, w.orders, w.ledger, w.clerk, w.canary}
}

func (w *world) newPerson(name, group string) *person {
	p := &person{Person: w.Person(name, group), group: group}
	p.token = w.Provider.BearerToken(name, "api", map[string]any{"exp": time.Now().Add(24 * time.Hour).Unix()})
	return p
}

// startApplications returns the documents that describe the applications, and the Grants that never change.
func (w *world) startApplications() zttest.Documents {
	db, err := zttest.NewTCPApp("127.0.0.1:0")
	w.Check(err)
	w.T.Cleanup(db.Close)
	_, payPort, err := net.SplitHostPort(w.app.serve(w.T, "shop/pay:external"))
	w.Check(err)
	const (
		port    = "{name: http, port: 8080, protocol: http, upgrades: [websocket], target: %q}"
		others  = "{name: metrics, port: 9090, protocol: http, target: %q}, {name: db, port: 5432, protocol: tcp, target: %q}"
		callsDB = `tcpCalls: [{service: "shop/orders:db", localPort: ` + dbPort + "}]"
	)
	plainListener := fmt.Sprintf("{host: %s, scheme: http, port: %d, publicPort: 80, namespaces: [bank]}, ", apiHost, edgefleet.HTTPPort)
	return zttest.Documents{
		"Workload shop/web":    "{" + callsDB + "}",
		"Workload shop/orders": fmt.Sprintf("{serves: ["+port+", "+others+"]}", w.app.serve(w.T, "shop/orders:http"), w.app.serve(w.T, "shop/orders:metrics"), db.Address()),
		"Workload bank/ledger": fmt.Sprintf("{serves: ["+port+"], %s}", w.app.serve(w.T, "bank/ledger:http"), callsDB),
		"Workload bank/clerk":  "{" + callsDB + "}",
		"Workload bank/canary": fmt.Sprintf("{serves: ["+port+"]}", w.app.serve(w.T, "bank/canary:http")),
		"Service bank/next":    "{workloads: [ledger]}",
		"Service bank/books":   "{workloads: [ledger, canary]}",

		"Credential " + payKey:     "{hosts: [localhost], header: {name: authorization}}",
		"Service shop/pay":         "{external: {hosts: [localhost], port: " + payPort + ", tls: {disabled: true}, credential: pay}}",
		"Exception shop/pay":       edgefleet.Loopback("pay"),
		"Exception shop/plaintext": "{finding: plaintext-egress, subject: pay, owner: tests, reason: test, until: 2040-01-01T00:00:00Z}",

		"EdgeGateway " + edgefleet.Gateway: strings.Replace(w.GatewaySpec(""), "listeners: [", "listeners: ["+storeListener+plainListener, 1),
		"Credential " + storeCertificate:   "{hosts: [" + storeHost + "], certificate: {}}",

		// This Grant also keeps the groups in the login tokens, which have only the values that a Grant names.
		"Grant shop/home":    grant(members("staff, dev"), toOrders, "paths: [/home/**]"),
		"Grant shop/sockets": grant(members("staff"), toOrders, "paths: [/home/**], upgrades: [websocket]"),
		"Grant shop/tunnels": grant(members("staff"), toDB, ""),
		"Grant shop/clerk":   grant("workloads: [bank/clerk]", toDB, ""),
		"Grant bank/clerk":   grant("workloads: [clerk]", toBooks, "paths: [/home/**]"),
		"Grant bank/sockets": grant("workloads: [clerk]", toBooks, "paths: [/home/**], upgrades: [websocket]"),
		"Grant bank/home":    grant(anonymous, "services: [ledger, next, canary, books]", "paths: [/home/**]"),
		"Grant bank/gold":    "{from: {" + anonymous + "}, to: {" + toLedger + ", paths: [/gold/**]}, when: {headers: {x-tier: [gold]}}}",
	}
}

const (
	// Without this listener, the wildcard listener serves the host.
	storeListener = "{host: " + storeHost + ", certificate: store, port: " + edgefleet.Port + ", publicPort: 443, namespaces: [bank]}, "

	anonymous = "gateways: [edge/public], anonymous: true"
	toOrders  = "services: [orders], ports: [http]"
	toDB      = "services: [orders], ports: [db]"
	toLedger  = "services: [ledger]"
	toBooks   = "services: [ledger, canary, books]"
)

func members(groups string) string {
	return "gateways: [edge/public], users: {provider: corp, claims: {groups: [" + groups + "]}}"
}

func grant(from, to, requests string) string {
	return fmt.Sprintf("{from: {%s}, to: {%s, %s}}", from, to, requests)
}

// A changingGrant is a Grant that the steps change. Each variant allows less than the one before, and the last one is
// empty, which removes the Grant. No variant covers the paths below /home, which the bystanders use.
type changingGrant struct {
	key      string
	variants []string
}

var grants = []changingGrant{
	httpGrant("Grant shop/web", "workloads: [web]", toOrders),
	httpGrant("Grant shop/ledger", "workloads: [bank/ledger]", toOrders),
	httpGrant("Grant shop/metrics", "workloads: [web]", "services: [orders], ports: [metrics]"),
	httpGrant("Grant shop/staff", members("staff"), toOrders),
	httpGrant("Grant shop/dev", members("dev"), toOrders),
	httpGrant("Grant shop/pay", "workloads: [web]", "services: [pay]"),
	httpGrant("Grant bank/web", "workloads: [shop/web]", toBooks),
	httpGrant("Grant bank/public", anonymous, toBooks),
	{"Grant shop/db", []string{grant("workloads: [web, bank/ledger]", toDB, ""), grant("workloads: [web]", toDB, ""), ""}},
}

func httpGrant(key, from, to string) changingGrant {
	return changingGrant{key, []string{
		grant(from, to, "paths: [/items/**, /reports/**]"),
		grant(from, to, "paths: [/items/**, /reports/**], methods: [GET]"),
		grant(from, to, "paths: [/items/**], methods: [GET]"),
		"",
	}}
}
