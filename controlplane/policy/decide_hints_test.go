package policy_test

import (
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/script"
)

func TestHints(t *testing.T) {
	ix := policy.New("shop.example", parse(t, shop))
	for _, c := range []struct{ caller, request, want string }{
		{"web", "DELETE orders /orders/7", "grant shop/web-reads-orders allows GET, not DELETE: add DELETE to the grant's methods"},
		{"web", "GET orders /x", "grant shop/web-reads-orders allows /orders/**, not /x: add /x to the grant's paths"},
		{"web", "PUT orders /x", "grant shop/admin-any allows calls from shop/admin, not from shop/web: add shop/web to the grant's callers"},
		{"ghost", "GET orders /x", "workload shop/ghost is not declared"},
		{"admin", "GRPC multi:rpc s.Stock/Get", "grant shop/web-stock allows calls from shop/web, not from shop/admin: add shop/admin to the grant's callers"},
		{"web", "GRPC multi:rpc s.Stock/Put", "grant shop/web-stock allows s.Stock/Get, s.Stock/List, not s.Stock/Put: add s.Stock/Put to the grant's methods"},
		{"web", "TCP multi:raw", "grant shop/web-stock applies to ports [rpc], not to port raw: add a separate grant for port raw"},
		{"web", "GRPC multi s.Stock/Get", "shop/multi has the ports rpc, raw; specify which port to call"},
		{"web", "GET multi:nope /", "shop/multi has no port named nope; it has the ports rpc, raw"},
		{"web", "GET nobody /", "workload shop/nobody is not declared"},
		{"orders", "GET web /", `shop/web serves no ports, so it can only be a caller; to make it a service, add a port to its "serves" list`},
		{"web", "TRACE orders /orders/7", "TRACE requests are always rejected"},
		{"web", "TCP orders", "port http of shop/orders uses the http protocol"},
		{"web", "GET orders /a%20b", "grant shop/web-reads-orders allows /orders/**, not /a%20b: widen its paths"},
		{"web", "GET orders /a/../b", `the path "/a/../b" is rejected because an application could interpret it as a different path`},
		{"web", "GET orders /a%2fb", `the path "/a%2fb" contains an encoded slash; to accept it, set "encodedSlashes: allow" on port http of shop/orders`},
	} {
		d, err := policy.Can(ix, "shop", newTest(c.caller, c.request), noon)
		if err != nil || d.Allowed || len(d.Hints) == 0 || d.Hints[0] != c.want {
			t.Errorf("%s %s: got %+v, %v\nwant %s", c.caller, c.request, d, err, c.want)
		}
	}
}

// TestHintsOfAmbiguousPaths checks that a grant is mentioned only if one can help, and together with its effect.
func TestHintsOfAmbiguousPaths(t *testing.T) {
	archive, err := os.ReadFile("testdata/decisions/ambiguous-paths.txtar")
	if err != nil {
		t.Fatal(err)
	}
	s, err := script.Parse("ambiguous-paths.txtar", archive)
	if err != nil {
		t.Fatal(err)
	}
	ix := policy.New(s.TrustDomain, s.Docs)
	for call, opens := range map[string]bool{"web -> files POST": true, "web -> vault GET": false, "edge/public -> files GET": true, "- -> files GET": false} {
		i := slices.IndexFunc(s.Lines, func(l script.Line) bool { return strings.HasPrefix(l.Text, "deny "+call+" /a/./b") })
		if hints := ix.Decide(s.Lines[i].Request).Hints; strings.Contains(strings.Join(hints, "\n"), "a grant that opens every path") != opens {
			t.Errorf("%s: got the hints %q", call, hints)
		}
	}
}

// TestHintOfNoGrant checks that the hint suggests adding a grant when the service has none.
func TestHintOfNoGrant(t *testing.T) {
	docs := parse(t, shop)
	docs = slices.DeleteFunc(docs, func(d *spec.Document) bool { return d.GetGrant() != nil })
	d, err := policy.Can(policy.New("shop.example", docs), "shop", newTest("web", "GET orders /"), noon)
	want := "no grant allows calls to shop/orders: add a grant in namespace shop from shop/web to orders"
	if err != nil || len(d.Hints) != 1 || d.Hints[0] != want {
		t.Errorf("got %+v, %v", d, err)
	}
}

// TestHintsOfEveryField checks the hint for each field of a grant that does not match a request.
func TestHintsOfEveryField(t *testing.T) {
	ix := policy.New("shop.example", parse(t, hinted))
	web, orders := "spiffe://shop.example/ns/shop/sa/web", spec.Ref{Namespace: "shop", Name: "orders"}
	base := policy.Request{CallerID: web, Service: orders, Method: "GET", Time: at(t, "2026-06-01T12:00:00Z")}
	user := policy.Token{State: policy.TokenValid, Provider: "corp", Claims: map[string]any{"sub": "eve", "groups": []any{"dev"}}}
	for _, c := range []struct {
		path string
		edit func(*policy.Request)
		want string
	}{
		{"/user", nil, "grant shop/user requires a user from corp, but the request has no valid JWT: send a JWT for a matching user, or widen the grant's from.users"},
		{"/user", func(r *policy.Request) { r.Token = user }, "grant shop/user requires a user from corp with groups in [sre], but the JWT has [dev]: send a JWT for a matching user, or widen the grant's from.users"},
		{"/header", nil, "grant shop/header requires header x-env to be one of [prod], but the header is missing: send a matching header, or widen the grant's when.headers"},
		{"/source", nil, "grant shop/source requires a source address in [10.0.0.0/8], not 127.0.0.1: add 127.0.0.1/32 to the grant's sourceCIDRs"},
		{"/until", nil, "grant shop/until expired at 2026-01-01T00:00:00Z, before the request at 2026-06-01T12:00:00Z: set the grant's until field to a later time"},
		{"/window", nil, "grant shop/window is active during 00:00-01:00 UTC, not at 2026-06-01T12:00:00Z: widen the grant's when.windows"},
		{"/cel", nil, "grant shop/cel requires request.query == 'a': widen the grant's when.cel expression"},
		{"/shadow", nil, "grant shop/shadow is in shadow mode: set the grant's mode to \"enforce\""},
		{"/live", nil, "grant shop/live allows only websocket upgrade requests: add a separate grant that omits the upgrades field"},
		{"/plain", func(r *policy.Request) { r.Upgrade = "websocket" }, "grant shop/plain does not allow upgrade requests: add a separate grant with upgrades: [websocket]"},
		{"/plain", func(r *policy.Request) { r.Upgrade = "h2c" }, "port http of shop/orders does not accept upgrades to h2c"},
		{"/plain", func(r *policy.Request) { r.Token.State = policy.TokenInvalid }, "the JWT is invalid; send a valid JWT, or send no JWT if a grant allows the request without a user"},
		{"/plain", func(r *policy.Request) { r.Token = policy.Token{State: policy.TokenValid, Provider: "other"} }, "JWTs from provider other are not accepted by shop/orders"},
		{"/plain", func(r *policy.Request) { r.Denied = true }, "the external authorizer of shop/orders denied the request or did not respond"},
		{"/plain", func(r *policy.Request) { r.CallerID = "spiffe://shop.example/ns/shop/sa/lost" }, "block shop/lost denies shop/lost until 2099-01-01T00:00:00Z: its key is out"},
		{"/plain", func(r *policy.Request) {
			r.Token = policy.Token{State: policy.TokenValid, Provider: "corp", Claims: map[string]any{"sub": "mallory"}}
		}, "block shop/no-mallory denies users mallory of provider corp: she has left"},
		{"/", func(r *policy.Request) { r.Service.Name = "pay" }, "grant shop/pay allows /v1/**, not /: add / to the grant's paths"},
		{"/", func(r *policy.Request) { r.Service.Name = "both" }, "shop/both is a Service, so each of its member workloads authorizes requests separately: shop/orders"},
		{"/plain", func(r *policy.Request) { r.CallerID = ""; r.Plaintext = true }, "the caller at 127.0.0.1 has no mesh identity, and no plaintext Exception for shop/orders:http covers that address"},
	} {
		r := base
		r.Path = c.path
		if c.edit != nil {
			c.edit(&r)
		}
		if d := ix.Decide(r); d.Allowed || len(d.Hints) == 0 || d.Hints[0] != c.want {
			t.Errorf("%s: got %+v\nwant %s", c.path, d, c.want)
		}
	}
}

var hinted = strings.ReplaceAll(`
kind: Workload
metadata: {namespace: shop, name: web}
spec: {}
---
kind: Workload
metadata: {namespace: shop, name: lost}
spec: {}
---
kind: Workload
metadata: {namespace: shop, name: orders}
spec:
  serves: [{name: http, port: 8080, protocol: http, upgrades: [websocket]}]
  externalAuthorizer: {target: "127.0.0.1:9191"}
---
kind: Service
metadata: {namespace: shop, name: both}
spec: {workloads: [orders]}
---
kind: Service
metadata: {namespace: shop, name: pay}
spec: {external: {hosts: [pay.example], port: 443}}
---
kind: IdentityProvider
metadata: {namespace: mesh, name: corp}
spec:
  issuer: https://corp.example
  audiences: [shop]
  jwks: {uri: "https://corp.example/keys"}
  claims: [{name: groups, kind: list}]
---
kind: Grant
metadata: {namespace: shop, name: user}
spec:
  from: {workloads: [web], users: {provider: corp, claims: {groups: [sre]}}}
  to: {services: [orders], paths: [/user]}
---
kind: Grant
metadata: {namespace: shop, name: header}
spec:
  from: {workloads: [web]}
  to: {services: [orders], paths: [/header]}
  when: {headers: {x-env: [prod]}}
---
kind: Grant
metadata: {namespace: shop, name: source}
spec:
  from: {workloads: [web]}
  to: {services: [orders], paths: [/source]}
  when: {sourceCIDRs: [10.0.0.0/8]}
---
kind: Grant
metadata: {namespace: shop, name: until}
spec:
  from: {workloads: [web]}
  to: {services: [orders], paths: [/until]}
  until: 2026-01-01T00:00:00Z
---
kind: Grant
metadata: {namespace: shop, name: window}
spec:
  from: {workloads: [web]}
  to: {services: [orders], paths: [/window]}
  when: {windows: [{zone: UTC, start: "00:00", end: "01:00"}]}
---
kind: Grant
metadata: {namespace: shop, name: cel}
spec:
  from: {workloads: [web]}
  to: {services: [orders], paths: [/cel]}
  when: {cel: "request.query == 'a'"}
---
kind: Grant
metadata: {namespace: shop, name: shadow}
spec:
  from: {workloads: [web]}
  to: {services: [orders], paths: [/shadow]}
  mode: shadow
---
kind: Grant
metadata: {namespace: shop, name: live}
spec:
  from: {workloads: [web]}
  to: {services: [orders], paths: [/live], upgrades: [websocket]}
---
kind: Grant
metadata: {namespace: shop, name: plain}
spec:
  from: {anyWorkload: true}
  to: {services: [orders], paths: [/plain]}
---
kind: Grant
metadata: {namespace: shop, name: pay}
spec:
  from: {workloads: [web]}
  to: {services: [pay], paths: [/v1/**]}
---
kind: Block
metadata: {namespace: shop, name: lost}
spec: {workloads: [lost], reason: its key is out, until: "2099-01-01T00:00:00Z"}
---
kind: Block
metadata: {namespace: shop, name: no-mallory}
spec: {users: {provider: corp, subjects: [mallory]}, services: [orders], reason: she has left}
`, "\nkind:", "\napiVersion: ztmesh.dev/v1alpha1\nkind:")

func shopDocument(kind, name, body string) string {
	return "---\napiVersion: ztmesh.dev/v1alpha1\nkind: " + kind + "\nmetadata: {namespace: shop, name: " + name + "}\nspec: " + body + "\n"
}

// TestFollowingHints checks that typical first mistakes get the right hint, and that following the hint removes the problem.
func TestFollowingHints(t *testing.T) {
	// In each template, "@" marks the place of the mistake.
	var (
		workload = shopDocument("Workload", "x", "@")
		port     = shopDocument("Workload", "x", "{serves: [{name: a, port: 80, @}]}")
		protocol = shopDocument("Workload", "x", "{serves: [{name: a, port: 80, protocol: @}]}")
		external = shopDocument("Service", "x", "{external: {hosts: [a.example.com], @}}")
		from     = shopDocument("Grant", "g", "{from: @, to: {services: [api]}}")
		service  = shopDocument("Grant", "g", "{from: {workloads: [web]}, to: {services: [@]}}")
		to       = shopDocument("Grant", "g", "{from: {workloads: [web]}, to: {services: [api], @}}")
		when     = shopDocument("Grant", "g", "{from: {workloads: [web]}, to: {services: [api]}, when: @}")
		test     = shopDocument("Assertion", "a", "{tests: [{as: {workload: web}, @}]}")
		route    = shopDocument("ServiceRoute", "r", "{service: api, ports: [@], rules: [{timeout: 5s}]}")
		except   = shopDocument("Exception", "e", `{finding: plaintext, subject: "api:@", peers: [10.0.0.0/8], owner: a, reason: b, until: 2030-01-01T00:00:00Z}`)
		object   = "---\n@\n"
	)
	base := shopDocument("Workload", "web", "{}") +
		shopDocument("Workload", "api", "{serves: [{name: http, port: 8080, protocol: http}]}") +
		shopDocument("Workload", "db", "{serves: [{name: admin, port: 80, protocol: http}, {name: pg, port: 5432, protocol: tcp}]}")
	const (
		unwrap    = `Remove the list's brackets or leading "-".`
		portName  = `Use the port's name, "«http»".`
		subpaths  = ` to match a path and all of its subpaths.`
		anyTCP    = `Use "«tcp»" for any protocol other than plain HTTP and gRPC.`
		setOrMove = `If this is a ztmesh document, set "«apiVersion: ztmesh.dev/v1alpha1»". Otherwise, move it out of the spec files.`
		moveOut   = "This is not a ztmesh document, so move it out of the spec files."
	)
	for _, c := range []struct {
		template, wrong string
		hint            string // the text between « and » is available as $1
		right           string
		request         string // if set, the hint is that of a denial, and web must be allowed to send the request afterward
	}{
		// Types.
		{from, "[{workloads: [web]}]", unwrap, "{workloads: [web]}", ""},
		{
			from, "[{workloads: [web]}, {namespaces: [shop]}]", "Write a single mapping. If the items are alternatives, write a separate document for each.",
			"{workloads: [web]}, to: {services: [api]}}\n" + strings.TrimSuffix(shopDocument("Grant", "h", "{from: {namespaces: [shop]}"), "\n"), "",
		},
		{when, "[{key: source.ip, values: [10.0.0.0/8]}]", "Write a single mapping. Valid fields are headers, windows, «sourceCIDRs», cel.", "{$1: [10.0.0.0/8]}", ""},
		{from, "{workloads: [web, null]}", "Give the item a value, or remove the item.", "{workloads: [web]}", ""},
		{from, "web", "Write a single mapping. Valid fields are «workloads», namespaces, anyWorkload, segments, spiffeIDs, users, gateways, anonymous.", "{$1: [web]}", ""},
		{from, "{workloads: web}", "Use a list: «[web]»", "{workloads: $1}", ""},
		{from, "{workloads: [{name: web}]}", "", "{workloads: [web]}", ""},
		{from, "{anyWorkload: yes}", "Write «true» or false, without quotes.", "{anyWorkload: $1}", ""},
		{protocol, "[http]", unwrap, "http", ""},
		{from, "{anyWorkload: [web]}", unwrap + " Write «true» or false, without quotes.", "{anyWorkload: $1}", ""},
		{workload, "{serves: {name: a, port: 80, protocol: tcp}}", `Put the mapping in a list, with brackets or a leading "-".`, "{serves: [{name: a, port: 80, protocol: tcp}]}", ""},
		{workload, "{tcpCalls: db}", "Write a list of mappings. Valid fields are service, localPort.", "{tcpCalls: [{service: db, localPort: 5432}]}", ""},
		{workload, "{intercept: true}", `Use "off", "«mesh»" or "all".`, "{intercept: $1}", ""},
		{workload, "", `Add the fields, or write "spec: «{}»" if the document needs none.`, "$1", ""},
		{port, "protocol: http, target: 8080", "Use «127.0.0.1»:<port> or [::1]:<port>.", `protocol: http, target: "$1:8080"`, ""},
		{port, "protocol: http, upgrades: true", `Write the value as a list. Use "«websocket»".`, "protocol: http, upgrades: [$1]", ""},
		{port, "protocol: http, idleTimeout: 1d", "Use a number with the unit ms, s, m or h, such as 90s or 1h30m. Write one day as «24h».", "protocol: http, idleTimeout: $1", ""},
		{to, `methods: "GET,POST"`, "Use a list: «[GET, POST]»", "methods: $1", ""},
		{to, "methods: get", "Write the value as a list. Use «GET».", "methods: [$1]", ""},
		{to, `paths: "/orders/{id}"`, `Use a list: «["/orders/{id}"]»`, "paths: $1", ""},
		{external, "ports: 443", "Use a list: «[443]»", "ports: $1", ""},
		{when, "{headers: {x-v: 2}}", `Use a list: «["2"]»`, "{headers: {x-v: $1}}", ""},
		{when, "{headers: {port: [2]}}", `Quote the value: «"2"»`, "{headers: {port: [$1]}}", ""},
		{when, `{windows: [{start: 9, end: "17:00", zone: UTC}]}`, "Use the format HH:MM. The end can be 24:00. If the end is earlier than the start, the window crosses midnight.", `{windows: [{start: "09:00", end: "17:00", zone: UTC}]}`, ""},
		{test, `request: "GET api /", want: false`, `Use "allow" or "«deny»".`, `request: "GET api /", want: $1`, ""},

		// Protocols.
		{protocol, "https", `Use "«tcp»" if the application serves TLS itself, and otherwise "http".`, "$1", ""},
		{protocol, "grpcs", `Use "tcp" if the application serves TLS itself, and otherwise "«grpc»".`, "$1", ""},
		{protocol, "tls", anyTCP, "$1", ""},
		{protocol, "mongo", anyTCP, "$1", ""},
		{protocol, "h2", `Use "«http2»".`, "$1", ""},
		{protocol, "TCP", `Did you mean "«tcp»"?`, "$1", ""},
		{protocol, "ws", `Use "«http»", and add "«upgrades: [websocket]»" to the port and to the Grant's "to".`, "$1, $2", ""},
		{protocol, "kubernetes.io/h2c", `Use "«http2»".`, "$1", ""},
		{
			shopDocument("Service", "x", "{external: {hosts: [a.example.com], port: 80, protocol: @}}"), "ws",
			`Use "«http»", and add "«upgrades: [websocket]»" to the Grant's "to".`,
			"$1}}\n" + strings.TrimSuffix(shopDocument("Grant", "g", "{from: {workloads: [web]}, to: {services: [x], $2"), "\n"), "",
		},
		{"@", shopDocument("Service", "x", "{external: {hosts: [a.example.com], port: 53, protocol: udp}}"), "Remove the Service, because the mesh carries only protocols that run over TCP.", "", ""},
		{workload, "{serves: [{name: a, port: 53, protocol: UDP}]}", "Remove the port, because the mesh carries only protocols that run over TCP.", "{}", ""},
		{external, "port: 443, protocol: https", `Use "«http»". The proxy adds TLS, so set "«tls: {passthrough: true}»" if the application already uses TLS.`, "port: 443, protocol: $1, $2", ""},
		{external, "port: 443, protocol: grpcs", `Use "«grpc»". The proxy adds TLS, so set "«tls: {passthrough: true}»" if the application already uses TLS.`, "port: 443, protocol: $1, $2", ""},

		// Port numbers.
		{to, "ports: [8080]", portName, "ports: [$1]", ""},
		{to, `ports: ["8080"]`, portName, "ports: [$1]", ""},
		{to, "ports: 8080", "Write the value as a list. Use the port's name instead of its number.", "ports: [http]", ""},
		{to, "ports: [web]", `Use "«http»".`, "ports: [$1]", ""},
		{route, "8080", "Use the port's name instead of its number.", "http", ""},
		{route, `"8080"`, portName, "$1", ""},
		{except, "8080", portName, "$1", ""},
		{test, `request: "GET api:8080 /", want: deny`, portName, `request: "GET api:$1 /", want: deny`, ""},
		{workload, `{tcpCalls: [{service: "db:5432", localPort: 1}]}`, `Use the port's name, "«pg»".`, `{tcpCalls: [{service: "db:$1", localPort: 1}]}`, ""},

		// Names.
		{service, "api.shop.svc.cluster.local", `Use "«shop/api»" instead of the host name.`, "$1", ""},
		{test, `request: "GET api.shop.mesh /", want: deny`, `Use "«shop/api»" instead of the host name.`, `request: "GET $1 /", want: deny`, ""},
		{service, `"db:pg"`, `Write only the service's name, and put the port's name in "«ports»".`, "db], $1: [pg", ""},
		{service, `"api.example.com:443"`, "Name a Workload or a Service as name or namespace/name. For a host outside the mesh, declare a Service that lists it in external.hosts.", "api", ""},
		{shopDocument("Block", "b", "{reason: r, @}"), "workloads: [shop/*]", `To select all workloads of a namespace, list it in "«namespaces»" instead of using "workloads".`, "$1: [shop]", ""},
		{service, `"*"`, "List each name, because wildcards are not supported.", "api", ""},
		{from, "{workloads: [cluster.local/ns/shop/sa/web]}", `Use "«shop/web»" if you mean the workload in this mesh.`, "{workloads: [$1]}", ""},
		{from, `{namespaces: ["*"]}`, `List each name, because wildcards are not supported. To select every workload, replace the field with "«anyWorkload: true»".`, "{$1}", ""},
		{from, "{workloads: [shop/*]}", `To select all workloads of a namespace, list it in "«namespaces»" instead of using "workloads".`, "{$1: [shop]}", ""},
		{shopDocument("Service", "x", "{external: {port: 443, hosts: [@]}}"), "*.example.com", `Quote a value that starts with "*" or "&".`, `"*.example.com"`, ""},
		{to, "hosts: [api]", "Valid fields are services, ports, methods, paths, upgrades, namespaces, allServices, except, userPaths.", "", ""},
		{when, `{windows: [{start: "09:00", end: "17:00", zone: PST}]}`, "Use an IANA time zone name, such as «Europe/Berlin» or UTC.", `{windows: [{start: "09:00", end: "17:00", zone: $1}]}`, ""},

		// Paths.
		{to, `paths: ["/orders/{order-id}/items/{item-id}"]`, `Use «"/orders/{order_id}/items/{item_id}"».`, "paths: [$1]", ""},
		{to, `paths: ["/orders/{id}.json"]`, `Replace the whole segment with "«{id}»" or "*", which match any one segment.`, `paths: ["/orders/$1"]`, ""},
		{to, "except: [{paths: [/admin*]}]", `List each segment that the pattern should match. Use "*" only as a whole segment, and "**" only as the last segment.`, "except: [{paths: [/admin, /admin-panel]}]", ""},
		{to, "paths: [/orders/.*]", `Use «"/orders/**"»` + subpaths, "paths: [$1]", ""},
		{to, `paths: ["*"]`, `Use «"/**"»` + subpaths, "paths: [$1]", ""},

		// Objects of other products. The script test "foreign-objects" of ztctl runs the commands that convert objects.
		{object, "{apiVersion: v1, kind: ConfigMap}", moveOut, "", ""},
		{object, "{apiVersion: policy.linkerd.io/v1alpha1, kind: AuthorizationPolicy}", moveOut, "", ""},
		{object, "{apiVersion: consul.hashicorp.com/v1alpha1, kind: Mesh}", setOrMove, "", ""},
		{object, "{apiVersion: networking.istio.io/v1, kind: ServiceEntry}", "Replace a VirtualService with a ServiceRoute or an EdgeRoute, and a ServiceEntry with an external Service.", shopDocument("Service", "x", "{external: {hosts: [a.example.com], port: 443, protocol: http}}"), ""},
		{"---\n{@, kind: Workload, metadata: {namespace: shop, name: x}, spec: {}}", "apiVersion: ztmseh.dev/v1alpha1", setOrMove, "$1", ""},

		// Denials.
		{to, "paths: [/*]", `grant shop/g allows /*, not /orders/7: "*" matches exactly one segment, so replace /* with «/**» to match all subpaths, or add /orders/7 to the grant's paths`, "paths: [$1]", "GET api /orders/7"},
		{to, "paths: [/a/*]", `grant shop/g allows /a/*, not /a/7/b: "*" matches exactly one segment, so replace /a/* with «/a/**» to match all subpaths, or add /a/7/b to the grant's paths`, "paths: [$1]", "GET api /a/7/b"},
		{to, "paths: [/a/*]", "grant shop/g allows /a/*, not /a: add «/a» to the grant's paths", "paths: [/a/*, $1]", "GET api /a"},
		{to, `paths: ["/a/:id"]`, "grant shop/g allows /a/:id, not /a/7: a segment such as :id matches only its own text, so replace /a/:id with «/a/*»", "paths: [$1]", "GET api /a/7"},
		{to, "methods: [GTE]", "grant shop/g allows GTE, not GET: check the spelling of GTE and «GET»", "methods: [$1]", "GET api /"},
		{when, "{sourceCIDRs: [10.0.0.0/8]}", "grant shop/g requires a source address in [10.0.0.0/8], not 127.0.0.1: add «127.0.0.1/32» to the grant's sourceCIDRs", "{sourceCIDRs: [10.0.0.0/8, $1]}", "GET api /"},
		{
			strings.Replace(shopDocument("Workload", "job", "{}"), "shop", "ops", 1) + shopDocument("Grant", "g", "{from: {namespaces: [ops]}, to: {services: [api]}}") + "@", "",
			"grant shop/g allows calls from namespaces ops, not from shop/web: add a separate grant from «shop/web»",
			shopDocument("Grant", "h", "{from: {workloads: [$1]}, to: {services: [api]}}"), "GET api /",
		},
		{
			shopDocument("Grant", "g", "{from: {workloads: [web]}, to: {services: [db], ports: [admin], methods: [GET]}}") + "@", "",
			"grant shop/g applies to ports [admin], not to port pg: add a separate grant for port «pg»",
			shopDocument("Grant", "h", "{from: {workloads: [web]}, to: {services: [db], ports: [$1]}}"), "TCP db:pg",
		},
		{
			workload, "{}", `shop/x serves no ports, so it can only be a caller; to make it a service, add a port to its "«serves»" list`,
			"{$1: [{name: a, port: 80, protocol: tcp}]}\n" + shopDocument("Grant", "g", "{from: {workloads: [web]}, to: {services: [x]}}"), "TCP x",
		},
	} {
		t.Run(c.wrong+c.request, func(t *testing.T) {
			// hints returns the hint of each problem or of the denial, and nil if there is nothing to fix.
			hints := func(value string) (out []string) {
				docs, problems := spec.Parse([]spec.File{{Name: "a.yaml", Content: []byte(base + strings.Replace(c.template, "@", value, 1))}})
				for _, p := range spec.Join(problems, spec.Check(docs, "shop.example")) {
					t.Log(p)
					out = append(out, p.Hint)
				}
				if out != nil || c.request == "" {
					return out
				}
				d, err := policy.Can(policy.New("shop.example", docs), "shop", newTest("web", c.request), noon)
				if err != nil {
					t.Fatal(err)
				}
				if d.Allowed {
					return nil
				}
				return []string{strings.Join(d.Hints, "\n")}
			}
			want := regexp.MustCompile("^" + strings.NewReplacer("«", "(", "»", ")").Replace(regexp.QuoteMeta(c.hint)) + "$")
			got := hints(c.wrong)
			i := slices.IndexFunc(got, want.MatchString)
			if i < 0 {
				t.Fatalf("got the hints %q, want %q", got, c.hint)
			}
			right := want.ReplaceAllString(got[i], c.right)
			if left := hints(right); left != nil {
				t.Errorf("after the change to %s, got the hints %q", right, left)
			}
		})
	}
}
