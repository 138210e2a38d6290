package text

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	"github.com/ztmesh/ztmesh/xds"
)

// observed returns documents in which every value with the marker has an effect that a client can see. The server is the
// address of an application that responds with the request's headers.
func observed(server string) zttest.Documents {
	_, port, _ := net.SplitHostPort(server)
	docs := zttest.Documents{
		"Mesh mesh/mesh": "{trustDomain: shop.example}",
		"IdentityProvider mesh/corp": `{issuer: $ISSUER, audiences: [api], jwks: {uri: $JWKS, ca: $CA}, claims: [{name: team, path: [zz]}, {name: role}],
			forward: {headers: {x-team: team}}}`,
		"EdgeGateway " + edgeGateway: edgetest.GatewaySpec(""),
		"EdgeRoute wiki/wiki": `{gateways: [edge/public], hosts: [wiki.corp.example], cors: {origins: ["https://zz.test"], exposeHeaders: [x-zz]}, rules: [
			{paths: [/zz], redirect: {path: /new/zz}},
			{headers: {x-match: [zz, other]}, to: [{service: wiki}], requestHeaders: {set: {x-request: zz}}, responseHeaders: {add: {x-response: zz}}}]}`,
		"Workload " + callee:      "{serves: [{name: http, port: 8080, protocol: http, target: '" + server + "', affinity: {cookie: zz}}]}",
		"Grant wiki/users":        "{from: {gateways: [edge/public], users: {provider: corp, claims: {role: [zz]}}}, to: {services: [wiki]}, when: {headers: {x-grant: [zz]}}}",
		"Service wiki/api":        "{external: {hosts: [api.seen.test], port: " + port + ", tls: {disabled: true}, credential: api}}",
		"Credential wiki/api":     "{hosts: [api.seen.test], header: {name: x-key, prefix: zz}}",
		"Grant wiki/api":          "{from: {workloads: [wiki]}, to: {services: [api]}}",
		"Exception wiki/plain":    "{finding: plaintext-egress, subject: api, " + exceptionEnd,
		"Exception wiki/reserved": "{finding: reserved-address, subject: api, peers: [127.0.0.1/32], " + exceptionEnd,
	}
	for _, key := range []string{"Exception mesh/corp", "Credential edge/corp", "Credential edge/client"} {
		docs[key] = fixture[key]
	}
	return docs
}

// TestDelivery checks that the hostile values that pass validation match and arrive byte for byte.
func TestDelivery(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	server := httptest.NewServer(http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) { json.NewEncoder(rw).Encode(r.Header) }))
	t.Cleanup(server.Close)
	base := w.parse(t, observed(server.Listener.Addr().String()))
	w.apply(t, base, edgeGateway, callee)
	w.Use(w.agents[edgeGateway])
	for _, name := range slices.Sorted(maps.Keys(fragments)) {
		docs, _ := attacked(t, base, func(s slot, try func(...string) bool) {
			if strings.Contains(s.value, marker) {
				insert(fragments[name])(s, try)
			}
		})
		w.apply(t, docs)
		w.SetCredential("wiki/api", "secret")
		values := markedValues(docs)
		// A proxy receives the value of a Credential and the provider's keys after its configuration.
		if err := poll.For(mesh.Patience, name, func() error { return w.checkDelivery(values) }); err != nil {
			t.Fatalf("%v\nvalues: %q", err, values)
		}
	}
}

// markedValues returns the strings that contain the marker, by field.
func markedValues(docs []*spec.Document) map[string]string {
	values := map[string]string{}
	for _, d := range docs {
		eachSlot("", d.ProtoReflect(), func(s slot) {
			if strings.Contains(s.value, marker) {
				values[s.field] = s.value
			}
		})
	}
	return values
}

// cookieName finds the name that a document has given to an affinity cookie.
var cookieName = regexp.MustCompile(`^ztmesh-([^=]*)-[0-9a-f]+=.*`)

// checkDelivery sends requests that depend on the values, and describes the first result that differs.
func (w *world) checkDelivery(values map[string]string) error {
	team, origin := values["edgeRoute.rules.requestHeaders.set"], values["edgeRoute.cors.origins"]
	token := w.Provider.BearerToken("anna", "api", map[string]any{values["identityProvider.claims.path"]: team, "role": values["grant.from.users.claims.values"]})
	page := w.Get(edgetest.WikiURL, "Authorization", "Bearer "+token, "Origin", origin,
		"X-Match", values["edgeRoute.rules.headers.values"], "X-Grant", values["grant.when.headers.values"])
	redirect := w.redirectOf(values["edgeRoute.rules.paths"], origin)
	cookie := cookieName.ReplaceAllString(page.Header.Get("Set-Cookie"), "$1")
	received, external := headersIn(page.Body), w.callExternal()
	for _, c := range [][3]string{
		{"the status of a request that matches the route and the grant", strconv.Itoa(page.Status), "200"},
		{"the request header", received.Get("X-Request"), values["edgeRoute.rules.requestHeaders.set"]},
		{"the response header", page.Header.Get("X-Response"), values["edgeRoute.rules.responseHeaders.add"]},
		{"the forwarded claim", received.Get("X-Team"), team},
		{"the cookie's name", cookie, values["workload.serves.affinity.cookie"]},
		{"the allowed origin", page.Header.Get("Access-Control-Allow-Origin"), origin},
		{"the redirect's allowed origin", redirect.Get("Access-Control-Allow-Origin"), origin},
		{"the redirect's exposed header", redirect.Get("Access-Control-Expose-Headers"), values["edgeRoute.cors.exposeHeaders"]},
		{"the redirect's location", redirect.Get("Location"), edgetest.WikiURL + values["edgeRoute.rules.redirect.path"]},
		{"the credential's header", cmp.Or(headersIn(external).Get("X-Key"), external), values["credential.header.prefix"] + "secret"},
	} {
		if c[1] != c[2] {
			return fmt.Errorf("%s is %q, want %q", c[0], c[1], c[2])
		}
	}
	return nil
}

// redirectOf returns the headers of the response for a path. A client would refuse some of the locations.
func (w *world) redirectOf(path, origin string) http.Header {
	to := &url.URL{Scheme: "https", Host: "wiki.corp.example", Opaque: path}
	resp, err := w.PooledClient(false).Transport.RoundTrip(&http.Request{URL: to, Header: http.Header{"Origin": {origin}}})
	if err != nil {
		return nil
	}
	defer resp.Body.Close()
	return resp.Header
}

// callExternal calls the external service through the callee's proxy, and returns the body or else the error.
func (w *world) callExternal() string {
	c, err := net.DialTimeout("tcp", net.JoinHostPort(w.agents[callee].Config.EgressAddress, strconv.Itoa(xds.EgressPort)), mesh.Patience)
	if err != nil {
		return err.Error()
	}
	defer c.Close()
	answer, err := mesh.Exchange(c, mesh.Request("GET", "api.seen.test", "http://api.seen.test/"))
	if err != nil {
		return err.Error()
	}
	return answer.Body
}

// headersIn returns the headers that the application has echoed, or none if something else has responded.
func headersIn(body string) (h http.Header) {
	_ = json.Unmarshal([]byte(body), &h)
	return h
}
