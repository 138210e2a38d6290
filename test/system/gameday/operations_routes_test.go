//go:build system

package gameday

import (
	"fmt"
	"regexp"
	"strings"

	"github.com/ztmesh/ztmesh/internal/zttest"
)

const (
	ledgerRoute = "EdgeRoute bank/ledger"
	ordersRoute = "EdgeRoute shop/orders"
)

// A changingRoute is an EdgeRoute that the steps change. Each variant of its last rules gives some probe another verdict.
// No variant affects the paths below /home, which the bystanders use.
type changingRoute struct {
	key, start string
	variants   []string
}

var routes = []changingRoute{{
	key: ledgerRoute,
	// The Service bank/next leads to the same workload.
	start: "hosts: [" + apiHost + ", " + storeHost + "], rules: [{paths: [/home/**], to: [{service: ledger, weight: 5}, {service: next}], " + release + "}, ",
	variants: []string{
		"{to: [{service: ledger}], " + release + "}",
		"{paths: [/reports/**], to: [{service: ledger}], " + release + "}",
		"{paths: [/items/**], redirect: {path: /home/moved}}, {to: [{service: ledger}], " + release + "}",
		"{to: [{service: ledger}], requestHeaders: {set: {x-tier: gold, x-release: first}}}", // for the Grant bank/gold
	},
}, {
	key:   ordersRoute,
	start: "hosts: [" + ordersHost + "], rules: [",
	variants: []string{
		"{to: [{service: orders, port: http}]}",
		"{paths: [/home/**, /items/**], to: [{service: orders, port: http}]}",
		"{paths: [/items/**], methods: [POST], redirect: {path: /home/moved}}, {to: [{service: orders, port: http}]}",
	},
}}

// release sends the name of a release to the application.
const release = "requestHeaders: {set: {x-release: first}}"

var releases, weights = regexp.MustCompile(`x-release: \w+`), regexp.MustCompile(`weight: \d+`)

func (r changingRoute) spec(variant string) string {
	return "{gateways: [edge/public], " + r.start + variant + "]}"
}

// otherRules returns an edit that narrows or widens a route, adds or removes a redirect, or changes a header that a Grant
// tests.
func (d *day) otherRules() zttest.Documents {
	r := pick(d, routes[0], routes[0], routes[1])
	current := weights.ReplaceAllString(releases.ReplaceAllString(d.documents[r.key], "x-release: first"), "weight: 5")
	return zttest.Documents{r.key: r.spec(pick(d, filter(r.variants, func(v string) bool { return r.spec(v) != current })...))}
}

// otherRelease returns an edit that changes a route's header and weights, but no verdict.
func (d *day) otherRelease() zttest.Documents {
	spec := releases.ReplaceAllString(d.documents[ledgerRoute], "x-release: "+d.unique("release"))
	return zttest.Documents{ledgerRoute: weights.ReplaceAllString(spec, fmt.Sprint("weight: ", pick(d, 1, 2, 9)))}
}

// An optionalRoute is an EdgeRoute to bank/ledger that does not exist initially.
type optionalRoute struct {
	key      string
	variants []string
}

// routePrefix starts the paths that prefixRoute takes from ledgerRoute.
const routePrefix = "/v2"

var (
	prefixRoute = optionalRoute{"EdgeRoute bank/prefix", []string{rewriting("/"), rewriting("/reports")}}
	// The wildcard also matches the login host and the hosts of all other routes, and must get none of their requests.
	wildcardRoute = optionalRoute{"EdgeRoute bank/wildcard", []string{routeToLedger(`hosts: ["*.corp.example"]`, "")}}
	plainRoute    = optionalRoute{"EdgeRoute bank/plain", []string{routeToLedger("hosts: ["+apiHost+"], schemes: [http]", "")}}

	newPrefix = regexp.MustCompile(`prefix: ([/\w]+)`)
)

func routeToLedger(hosts, rule string) string {
	return "{gateways: [edge/public], " + hosts + ", rules: [{to: [{service: ledger}], " + rule + "}]}"
}

func rewriting(prefix string) string {
	return routeToLedger("hosts: ["+apiHost+"]", "paths: ["+routePrefix+"/**], rewrite: {prefix: "+prefix+"}")
}

// vary returns an operation that adds, changes or removes a route.
func vary(r optionalRoute) func(*day) {
	return func(d *day) { d.do(d.applying(d.otherVariant(r.key, append([]string{""}, r.variants...)))) }
}

// forwarded returns the path and the release with which the routes must deliver a probe.
func (d *day) forwarded(p *probe) (target, release string) {
	rest, prefixed := strings.CutPrefix(p.target, routePrefix)
	if rewrite := newPrefix.FindStringSubmatch(d.documents[prefixRoute.key]); prefixed && rewrite != nil {
		return strings.TrimSuffix(rewrite[1], "/") + rest, ""
	}
	if !p.plain && (p.host == apiHost || p.host == storeHost) {
		release = strings.TrimPrefix(releases.FindString(d.documents[ledgerRoute]), "x-release: ")
	}
	return p.target, release
}
