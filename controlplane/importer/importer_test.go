package importer_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/controlplane/importer"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

func resource(version, kind, name, body string) string {
	return fmt.Sprintf("---\n{apiVersion: %s, kind: %s, metadata: {name: %s}, spec: {%s}}\n", version, kind, name, body)
}

func deployment(name, account, labels string) string {
	return resource("apps/v1", "Deployment", name,
		fmt.Sprintf("template: {metadata: {labels: {%s}}, spec: {serviceAccountName: %s, containers: [{ports: [{name: http, containerPort: 80}]}]}}", labels, account))
}

func workload(body string) string {
	return resource(spec.APIVersion, "Workload", "api, namespace: default", body)
}

func security(kind, name, body string) string {
	return resource("security.istio.io/v1", kind, name, body)
}

const (
	forAPI  = "selector: {matchLabels: {app: api}}, "
	fromWeb = "from: [{source: {principals: [cluster.local/ns/default/sa/web]}}]"
)

func allow(rule string) string {
	return security("AuthorizationPolicy", "allow", forAPI+"rules: [{"+rule+"}]")
}

func deny(action, rule string) string {
	return security("AuthorizationPolicy", "deny", forAPI+"action: "+action+", rules: [{"+rule+"}]")
}

func network(name, body string) string {
	return resource("networking.k8s.io/v1", "NetworkPolicy", name, body)
}

func intention(source string) string {
	return "Kind = \"service-intentions\"\nName = \"api\"\nSources = [{\n" + source + "\n}]\n"
}

// summary formats each grant as one line, without its reason, and without the name of its service's only port.
func summary(r *importer.Result) []string {
	var out []string
	ports := map[spec.Ref]int{}
	for _, d := range r.Documents {
		ports[d.Ref()] += len(d.GetWorkload().GetServes())
	}
	for _, d := range r.Documents {
		if d.GetGrant() != nil {
			onePort := ports[spec.Ref{Namespace: d.Ref().Namespace, Name: d.GetGrant().To.Services[0]}] == 1
			_, body, _ := strings.Cut(spec.YAML(d), "spec:\n")
			lines := slices.DeleteFunc(strings.Split(body, "\n"), func(l string) bool {
				return strings.Contains(l, "reason:") || onePort && strings.HasPrefix(l, "    ports:")
			})
			out = append(out, strings.NewReplacer("from: ", "", " to: services:", " ->").Replace(strings.Join(strings.Fields(strings.Join(lines, " ")), " ")))
		}
	}
	return out
}

// importCase describes an import and the grants that it is expected to generate.
type importCase struct {
	name, product, files string
	options              importer.Options
	grants               []string
	note, output         string // expected substrings of the notes and of the generated YAML
}

func runCases(t *testing.T, cases []importCase) {
	t.Helper()
	for _, test := range cases {
		t.Run(test.name, func(t *testing.T) {
			if test.product == "" {
				test.product = importer.Istio
			}
			r, err := importer.Import(test.product, []spec.File{{Name: "f", Content: []byte(test.files)}}, test.options)
			if err != nil {
				t.Fatal(err)
			}
			load(t, r)
			for _, d := range r.Documents {
				if g := d.GetGrant(); g != nil && len(g.To.Ports) == 0 {
					t.Errorf("%s names no port, so it becomes invalid if its service gains one", d.Key())
				}
			}
			if diff := cmp.Diff(test.grants, summary(r)); diff != "" {
				t.Errorf("grants (-want +got):\n%s", diff)
			}
			if !strings.Contains(fmt.Sprint(r.Notes), test.note) || !strings.Contains(r.YAML(), test.output) {
				t.Errorf("want the note %q and the text %q in\n%s", test.note, test.output, r.YAML())
			}
		})
	}
}

var pods = deployment("api", "api", "app: api") + deployment("web", "web", "app: web")

const web = "workloads: [web] -> [api]"

// TestCases covers the behavior that the test oracles do not check: unknown fields, generated names, and
// notes.
func TestCases(t *testing.T) {
	runCases(t, []importCase{
		{
			name: "a prefix with a slash does not match the path without it", files: allow(fromWeb+", to: [{operation: {paths: [/a/*]}}]") + pods,
			grants: []string{web + " paths: [/a/, /a/*/**]"},
		},
		{
			name: "a prefix within a segment is narrowed", files: allow(fromWeb+", to: [{operation: {paths: [/a*]}}]") + pods,
			grants: []string{web + " paths: [/a/**]"}, note: `:2: narrowed: the prefix "/a*"`,
		},
		{
			name: "an exception cannot deny such a prefix", files: allow(fromWeb) + deny("DENY", "to: [{operation: {paths: [/admin*]}}]") + pods,
			grants: []string{web + ` when: cel: '!request.url_path.startsWith("/admin")'`},
		},
		{
			name: "a denial is subtracted from lists", grants: []string{web + " methods: [GET] paths: [/a, /b/c]"},
			files: allow(fromWeb+", to: [{operation: {methods: [GET, PUT], paths: [/a, /b, /b/c]}}]") + deny("DENY", "to: [{operation: {methods: [PUT]}}, {operation: {paths: [/b]}}]") + pods,
		},
		{
			name: "CUSTOM denies what it matches", files: allow(fromWeb) + deny("CUSTOM, provider: {name: opa}", "to: [{operation: {paths: [/pay/*]}}]") + pods,
			grants: []string{web + " except: - paths: [/pay]"}, note: "sends to its provider",
		},
		{
			name: "an unknown field allows nothing", files: allow(fromWeb+", to: [{operation: {method: [GET]}}]") + pods,
			note: `:2: left out: requests that depend on "method", because the import does not recognize that field (did you mean methods?)`,
		},
		{name: "an unknown field denies", files: allow(fromWeb) + deny("DENY", "from: [{source: {principal: [x]}}]") + pods, note: `"principal"`},
		{name: "an unknown key denies", files: allow(fromWeb) + deny("DENY", "when: [{key: request.size, values: ['1']}]") + pods, note: `"request.size"`},
		{name: "an empty source allows nothing", files: allow("from: [{source: {principals: []}}]") + pods, note: "the entry is empty"},
		{
			name: "another trust domain may be an alias", note: "--trust-domain",
			files: allow(fromWeb) + deny("DENY", "from: [{source: {principals: [old.example/ns/default/sa/web]}}]") + pods,
		},
		{
			name: "a trust domain that is named", files: allow("from: [{source: {principals: [old.example/ns/default/sa/web]}}]") + pods,
			options: importer.Options{TrustDomains: []string{"new.example", "old.example"}}, grants: []string{web},
		},
		{
			name: "a dry run has no effect", grants: []string{web}, note: "dry-run policies",
			files: allow(fromWeb) + strings.Replace(deny("DENY", ""), "name: deny", "name: deny, annotations: {istio.io/dry-run: 'true'}", 1) + pods,
		},
		{name: "DENY alone grants nothing", files: deny("DENY", "to: [{operation: {methods: [PUT]}}]") + pods, note: "calls to default/api that no policy explicitly allows"},
		{
			name: "unless the default is asked for", files: deny("DENY", "to: [{operation: {methods: [PUT]}}]") + deployment("api", "api", "app: api"),
			options: importer.Options{DefaultAllow: true}, grants: []string{"anyWorkload: true -> [api] except: - methods: [PUT]"},
		},
		{
			name: "pods of one account get what all of them may", note: "Deployment/admin, Deployment/api",
			files: allow(fromWeb) + pods + deployment("admin", "api", "app: admin"),
		},
		{
			name: "pods without an account do not take that of others", grants: []string{web}, note: "will use the service account web-2",
			files: allow(fromWeb) + deployment("api", "api", "app: api") + deployment("web", "default", "app: x") + deployment("front", "web", "app: web"),
		},
		{
			name: "a label is repeated", note: "the caller's pods have no sidecar",
			files: allow(fromWeb) + deployment("api", "api", "app: api, app: api") + deployment("web", "web", "sidecar.istio.io/inject: 'false'"),
		},
		{
			name: "a pod without a sidecar has no identity", note: "the caller's pods have no sidecar",
			files: allow(fromWeb) + deployment("api", "api", "app: api") + deployment("web", "web", "sidecar.istio.io/inject: 'false'"),
		},
		{
			name: "a Workload is used and repeated", grants: []string{web + " ports: [admin]"}, output: "target: 127.0.0.1:1",
			files: allow(fromWeb+", to: [{operation: {ports: ['81']}}]") +
				workload("serves: [{name: main, port: 80, protocol: http}, {name: admin, port: 81, target: '127.0.0.1:1', protocol: http}]"),
		},
		{
			name: "a tcp Workload gets nothing that depends on requests", note: "the port's protocol is TCP",
			files: allow(fromWeb) + deny("DENY", "to: [{operation: {paths: [/admin]}}]") + workload("serves: [{name: main, port: 80, protocol: tcp}]"),
		},
		{
			name: "a waypoint is the caller of its pods", grants: []string{web + " methods: [GET]"},
			files: "{apiVersion: v1, kind: Namespace, metadata: {name: default, labels: {istio.io/dataplane-mode: ambient, istio.io/use-waypoint: wp}}}\n" + pods +
				allow("from: [{source: {serviceAccounts: [wp]}}]") + resource("v1", "Service", "api", "selector: {app: api}") +
				security("AuthorizationPolicy", "l7", "targetRefs: [{kind: Service, name: api}], rules: [{"+fromWeb+", to: [{operation: {methods: [GET]}}]}]"),
		},
		{
			name: "tokens without an audience are not accepted", output: "audience.invalid", note: "--audience",
			files:  allow(fromWeb+", when: [{key: 'request.auth.claims[sub]', values: [ann]}]") + security("RequestAuthentication", "r", forAPI+"jwtRules: [{issuer: corp}]") + pods,
			grants: []string{"workloads: [web] users: provider: corp subjects: [ann] -> [api]"},
		},
		{
			name: "no grant stays that would admit unchecked tokens", note: "would be invalid",
			files: allow(fromWeb) + security("RequestAuthentication", "r", forAPI+"jwtRules: [{issuer: 'http://corp.example', audiences: [a]}]") + pods,
		},
		{
			name: "a line break does not end a comment", grants: []string{web}, note: "x\nkind: Grant",
			files: allow(fromWeb) + pods + security("AuthorizationPolicy", `"x\nkind: Grant"`, "action: AUDIT"),
		},
		{
			name: "what else may deny is listed", grants: []string{web}, note: "assumed: every EnvoyFilter",
			files: allow(fromWeb) + pods + resource("networking.istio.io/v1alpha3", "EnvoyFilter", "x", ""),
		},
		{
			name: "a policy of one revision is listed", grants: []string{web}, note: `limited to Istio revision "canary"`,
			files: security("AuthorizationPolicy", "x, labels: {istio.io/rev: canary}", forAPI+"rules: [{"+fromWeb+"}]") + pods,
		},
		{
			name: "a rule that turns off mutual TLS is listed", grants: []string{web}, note: "assumed: no grant to api applies to a caller",
			files: allow(fromWeb) + pods + resource("networking.istio.io/v1", "DestinationRule", "x",
				"host: api, subsets: [{trafficPolicy: {portLevelSettings: [{tls: {mode: DISABLE}}]}}]"),
		},
		{
			name: "a kustomization is not applied", grants: []string{web}, note: "kubectl kustomize",
			files: allow(fromWeb) + pods + "---\n{apiVersion: kustomize.config.k8s.io/v1beta1, kind: Kustomization, namespace: shop}",
		},
		{
			name: "a policy inside another object is listed", grants: []string{web}, note: "assumed: this AuthorizationPolicy denies only requests",
			files: allow(fromWeb) + pods + "---\n{apiVersion: template.openshift.io/v1, kind: Template, objects: [" + deny("DENY", "")[4:] + "]}",
		},
		{
			name: "future pods may have limited egress", product: importer.NetworkPolicy, grants: []string{"namespaces: [default] -> [api]"},
			files: network("in", "podSelector: {matchLabels: {app: api}}, ingress: [{}]") + pods +
				network("out, namespace: new", "podSelector: {matchExpressions: [{key: app, operator: Exists}]}, policyTypes: [Egress]"),
		},
		{
			name: "limited egress closes the way out", product: importer.NetworkPolicy, output: "otherDestinations: refuse", note: `the egress rule for "192.0.2.0/24"`,
			files:  network("out", "podSelector: {matchLabels: {app: web}}, egress: [{to: [{podSelector: {matchLabels: {app: api}}}, {ipBlock: {cidr: 192.0.2.0/24}}]}]") + pods,
			grants: []string{web},
		},
		{
			name: "an unknown field of a rule allows nothing", product: importer.NetworkPolicy, note: "did you mean from?",
			files: network("in", "podSelector: {}, ingress: [{form: [{podSelector: {matchLabels: {app: web}}}]}]") + pods,
		},
		{
			name: "a permission with an unknown field denies", product: importer.Consul, note: `:4: left out: requests that depend on "PathSuffix"`,
			files: intention(`Name = "web", Permissions = [{Action = "deny", HTTP {PathSuffix = "x"}}, {Action = "allow", HTTP {PathPrefix = "/"}}]`),
		},
		{
			name: "an extension may deny", product: importer.Consul, note: "builtin/ext-authz",
			files: intention(`Name = "web", Action = "allow"`) + `Kind = "service-defaults"` + "\n" + `Name = "api", EnvoyExtensions = [{Name = "builtin/ext-authz"}]`,
		},
		{
			name: "names that ztmesh cannot have stay apart", product: importer.Consul, grants: []string{"workloads: [my-web-2] -> [api]"},
			note:  `the service "my_web" is named default/my-web in the spec`,
			files: intention(`Name = "my_web", Action = "deny"}, {Name = "my-web", Action = "allow"`),
		},
	})
}

// TestMistakes checks that an import fails on errors that could change which workloads an entire policy
// applies to.
func TestMistakes(t *testing.T) {
	for _, test := range []struct{ product, files, want string }{
		{importer.Istio, security("AuthorizationPolicy", "a", "selecter: {}"), `f:2: unknown field "selecter" (did you mean selector?)`},
		{importer.Istio, security("AuthorizationPolicy", "a", "selector: {app: a}"), `unknown field "app"`},
		{importer.Istio, security("AuthorizationPolicy", "a, namspace: b", ""), "did you mean namespace?"},
		{importer.Istio, security("AuthorizationPolicy", "a", "action: deny"), `unknown action "deny"`},
		{importer.Istio, security("AuthorizationPolicy", "a", "action: DENY, action: ALLOW"), "action is already set"},
		{importer.Istio, allow("") + deployment("api", "api", "app: api, app: web"), "app is set twice with different values"},
		{importer.Istio, security("AuthorizationPolicy", "a", "rules: [null]"), "rules has an empty item"},
		{importer.Istio, security("AuthorisationPolicy", "a", ""), "did you mean AuthorizationPolicy?"},
		{importer.Istio, allow("") + resource("security.istio.oi/v1", "AuthorizationPolicy", "a", "action: DENY"), "apiVersion"},
		{importer.Istio, security("PeerAuthentication", "a", "mtls: {mode: OFF}"), `unknown mode "OFF"`},
		{importer.Istio, allow("to: [{operation: {methods: GET}}]"), "methods is not a list"},
		{importer.Istio, allow(fromWeb) + allow(""), "is defined twice with different content; the other definition is at f:2"},
		{importer.Istio, allow("") + workload("") + workload("intercept: all"), "Workload default/api is defined twice with different content"},
		{importer.Istio, "kind: AuthorizationPolicy\nspec: {}\n", "has no apiVersion"},
		{importer.Istio, "a: {{ .Values.a }}\n{{- if .b }}\n", "helm template"},
		{importer.Istio, "```yaml\nkind: A\n```\n", "remove the Markdown code fence"},
		{importer.Istio, "apiVersion:\u00a0v1\nkind: A\n", "no-break spaces"},
		{importer.Istio, "apiVersion: v1\nspec:\n\ta: b\n", "instead of tabs"},
		{importer.Consul, resource("consul.hashicorp.com/v1alpha1", "ServiceDefault", "a", ""), "did you mean ServiceDefaults?"},
		{importer.Istio, "a: &a [*a]\n", "too large or too deeply nested"},
		{importer.Consul, "a = " + strings.Repeat("[", 300), "nested more than 200 levels deep"},
		{importer.Consul, strings.Repeat("a {", 300), "nested more than 200 levels deep"},
		{importer.Consul, "Kind = 1\n" + strings.Repeat("a ", 300) + "{}", "nested more than 200 levels deep"},
		{importer.Istio, "\x1f\x8b\x08\x00", "must be UTF-8 text"},
		{importer.NetworkPolicy, network("a", "podSelector: {matchExpressions: [{key: a, operator: Like}]}"), `unknown operator "Like"`},
		{importer.NetworkPolicy, resource("networking.k8s.io/v1", "Policy", "a", "podSelector: {}"), `unknown kind "Policy"`},
		{importer.Consul, "Kind = \"intentions\"\nSources = []", `unknown kind "intentions"`},
		{importer.NetworkPolicy, network("a", "policyTypes: [egress]"), `unknown policy type "egress"`},
		{importer.NetworkPolicy, network("a", "ingress: [{from: [{podSelector: null}]}]"), "a peer without a selector"},
		{importer.NetworkPolicy, network("a", "ingress: [{ports: [{port: 0}]}]"), `invalid port "0"`},
		{importer.Consul, intention(`Name = "web", Action = "permit"`), `f:3: invalid action "permit"`},
		{importer.Consul, intention(`Name = "web*", Action = "deny"`), `"default/web*" is not a valid service`},
		{importer.Consul, intention(`Name = "web", Action = "allow"}, {Name = "web", Action = "deny"`), `the source "web" is listed twice`},
		{importer.Consul, `Kind = "service-defaults", Name = "api", EnvoyExtensions = [{Name = "x"}]` + "\n" + `Kind = "service-defaults", Name = "api"`, "f:2: service-defaults api is defined twice with different content"},
		{importer.Consul, `[{"SourceName": "web", "DestinationName": "api", "Action": "deny"}]`, "consul config read"},
		{importer.Consul, intention(`Name = "web", Action = "allow"`) + "JWT =", "f:6:"},
		{importer.Consul, intention(`Name = "web", Action = "allow"`) + "JWT {", "f:6:"},
	} {
		_, err := importer.Import(test.product, []spec.File{{Name: "f", Content: []byte(test.files)}}, importer.Options{})
		if mistakes := (importer.Mistakes{}); !errors.As(err, &mistakes) || !strings.Contains(err.Error(), test.want) {
			t.Errorf("%s\ngot %v, want %q", test.files, err, test.want)
		}
	}
}

// TestForms checks that the same policy produces the same documents in every supported file format.
func TestForms(t *testing.T) {
	const (
		body   = `"metadata": {"name": "in"}, "spec": {"podSelector": {"matchLabels": {"app": "api"}}, "ingress": [{"from": [{"podSelector": {"matchLabels": {"app": "web"}}}]}]}`
		asJSON = `{"apiVersion": "networking.k8s.io\/v1", "kind": "NetworkPolicy", ` + body + "}"
		entry  = `{"Kind": "service-intentions", "Name": "api", "CreateIndex": 7, "Sources": [{"Name": "web", "Precedence": 9, "Permissions": [{"Action": "allow", "HTTP": {"PathExact": "/a"}}]}]}`
	)
	asYAML := network("in", "podSelector: {matchLabels: {app: api}}, ingress: [{from: [{podSelector: {matchLabels: {app: web}}}]}]")
	asHCL := intention("Name = \"web\"\nPermissions = [{\nAction = \"allow\"\nHTTP {\nPathExact = \"/a\"\n}\n}]")
	for product, forms := range map[string][]string{
		importer.NetworkPolicy: {
			asYAML, "\ufeff" + strings.ReplaceAll(asYAML, "\n", "\r\n"), "# app=api\n" + asYAML + asYAML + "---\n# nothing\n", asJSON, "\t" + asJSON + asJSON, "[" + asJSON + "]",
			`{"apiVersion": "v1", "kind": "List", "items": [` + asJSON + "]}", `{"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicyList", "items": [{` + body + "}]}",
			"{apiVersion: v2, name: chart, sources: [a]}\n---\n{apiVersion: v1, kind: ConfigMap, data: {a: b}}\n" + network("in", "podSelector: &s {matchLabels: {app: api}}, ingress: [{from: [{podSelector: {<<: *s, matchLabels: {app: web}}}]}]"),
		},
		importer.Consul: {
			asHCL, "server = true\nconfig_entries {\nbootstrap = [{\n" + asHCL + "}]\n}", "\ufeff/* one */\n// two\n" + strings.ReplaceAll(asHCL, "\n", "\r\n"), entry, "[" + entry + "]",
			"kind = \"service-intentions\"\nname = \"api\"\nsources {\nname = \"web\"\npermissions {\naction = \"allow\"\nhttp {\npath_exact = \"/a\"\n}\n}\n}",
			resource("consul.hashicorp.com/v1alpha1", "ServiceIntentions", "x", "destination: {name: api}, sources: [{name: web, permissions: [{action: allow, http: {pathExact: /a}}]}]"),
		},
	} {
		var want *importer.Result
		for _, form := range forms {
			got, err := importer.Import(product, []spec.File{{Name: "stdin", Content: []byte(form)}}, importer.Options{})
			if err != nil || got.Count(spec.KindGrant) != 1 {
				t.Fatalf("%s\n%v", form, err)
			}
			if want == nil {
				want = got
			}
			if diff := cmp.Diff(want.Documents, got.Documents, cmp.Transformer("YAML", spec.YAML)); diff != "" {
				t.Errorf("%s\n(-want +got):\n%s", form, diff)
			}
		}
	}
}

func TestDeterministic(t *testing.T) {
	for _, product := range []string{importer.Istio, importer.NetworkPolicy, importer.Consul} {
		outputs := map[string]bool{}
		for range 5 {
			r, err := importer.Import(product, readFiles(t, "testdata/examples/"+product+"/shop"), importer.Options{})
			if err != nil {
				t.Fatal(err)
			}
			outputs[r.YAML()] = true
		}
		if len(outputs) != 1 {
			t.Errorf("%s has %d different outputs", product, len(outputs))
		}
	}
}
