package policy_test

import (
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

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
