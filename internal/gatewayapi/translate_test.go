package gatewayapi

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

type fataler interface {
	Helper()
	Fatalf(string, ...any)
}

// world holds the objects of a cluster, and the spec that results from their history.
type world struct {
	t       fataler
	objects Manifests
	docs    []*spec.Document
	index   *policy.Index
	result  *Result
	waiting spec.Key
	clock   int64
	unread  string // a Secret that the servers have not read
	foreign string // a namespace that the cluster does not own
	banned  string // the servers reject the documents that contain this text
	adjust  func(*Input)
}

const (
	everyone      = "allowedRoutes: {namespaces: {from: All}}"
	plainListener = "{name: http, protocol: HTTP, port: 80, " + everyone + "}"
	tlsListener   = "{name: https, protocol: HTTPS, port: 443, tls: {certificateRefs: [{name: one}]}, " + everyone + "}"
	onPublic      = "parentRefs: [{namespace: edge, name: public}]"
	onHTTPS       = "parentRefs: [{namespace: edge, name: public, sectionName: https}]"
	onHTTP        = "parentRefs: [{namespace: edge, name: public, sectionName: http}]"
	toV1          = "backendRefs: [{name: v1, port: 80}]"
	toV2          = "backendRefs: [{name: v2, port: 80}]"
	unsupported   = "{matches: [{path: {type: RegularExpression, value: /.*}}], " + toV1 + "}"
)

func public(listeners ...string) string {
	return "Gateway edge/public {gatewayClassName: ztmesh, listeners: [" + strings.Join(listeners, ", ") + "]}"
}

func httpRoute(name, parents, hosts string, rules ...string) string {
	return fmt.Sprintf("HTTPRoute %s {%s, hostnames: [%s], rules: [%s]}", name, parents, hosts, strings.Join(rules, ", "))
}

func below(prefix, action string) string {
	return "{matches: [{path: {value: " + prefix + "}}], " + action + "}"
}

func workload(name string) string {
	return "Workload " + name + " {attest: {kubernetes: {cluster: main}}, serves: [{name: http, port: 8080, protocol: http}]}"
}

func deployment(namespace, version, account string) string {
	return fmt.Sprintf("Deployment %s/%s {template: {metadata: {labels: {app: web, v: %[2]s}}, spec: {serviceAccountName: %s}}}", namespace, version, account)
}

func newWorld(t fataler) *world {
	w, all := &world{t: t, objects: Manifests{}}, []string{public(plainListener, tlsListener)}
	for _, ns := range []string{"bank", "edge", "shop"} {
		all = append(all, workload(ns+"/web"), deployment(ns, "v1", "web"), deployment(ns, "v2", "web"))
		for name, selector := range map[string]string{"web": "app: web", "v1": "v: v1", "v2": "v: v2"} {
			all = append(all, fmt.Sprintf("Service %s/%s {selector: {%s}, ports: [{port: 80, targetPort: 8080}]}", ns, name, selector))
		}
	}
	w.put(all...)
	return w
}

func parseKey(s string) spec.Key {
	words := strings.Fields(s)
	namespace, name, _ := strings.Cut(words[1], "/")
	return spec.Key{Kind: words[0], Namespace: namespace, Name: name}
}

// put creates or replaces objects of the form "KIND NAMESPACE/NAME SPEC", and deletes those without a spec.
func (w *world) put(objects ...string) {
	w.t.Helper()
	for _, o := range objects {
		k, parts := parseKey(o), strings.SplitN(o, " ", 3)
		if len(parts) == 2 {
			delete(w.objects, k)
			continue
		}
		version := cmp.Or(map[string]string{"Service": "v1", "Deployment": "apps/v1"}[k.Kind], spec.APIVersion)
		if newObject(k.Kind) != nil {
			version = "gateway.networking.k8s.io/v1"
		}
		text := fmt.Appendf(nil, "{apiVersion: %s, kind: %s, metadata: {namespace: %s, name: %s}, spec: %s}", version, strings.TrimPrefix(k.Kind, "Mesh"), k.Namespace, k.Name, parts[2])
		rest, m, problems := Extract([]spec.File{{Name: o, Content: text}}, "")
		docs, more := spec.Parse(rest)
		if problems = append(problems, more...); len(problems) > 0 {
			w.t.Fatalf("%v", problems)
		}
		if w.docs = append(w.docs, docs...); len(m) > 0 {
			w.clock++
			m[k].object.SetCreationTimestamp(metav1.Unix(w.clock, 0))
			if before, ok := w.objects[k]; ok {
				m[k].object.SetCreationTimestamp(before.object.GetCreationTimestamp())
			}
			w.objects[k] = m[k]
		}
	}
	w.settle()
}

// settle applies translations as the leader does. Every change but a withdrawal must be valid.
func (w *world) settle() {
	w.t.Helper()
	for range 5 {
		in := w.objects.input(w.docs, nil)
		in.Unknown, in.Owns = func(k spec.Key) bool { return k == w.waiting }, func(ns string) bool { return ns != w.foreign }
		in.HasValue = func(ref spec.Ref) bool { return w.secretOf(ref.Name) != "" && w.secretOf(ref.Name) != w.unread }
		in.Rejection = func(docs []*spec.Document) string {
			if w.banned != "" && slices.ContainsFunc(docs, func(d *spec.Document) bool { return strings.Contains(spec.YAML(d), w.banned) }) {
				return "banned"
			}
			return ""
		}
		if w.adjust != nil {
			w.adjust(&in)
		}
		if w.result = Translate(in); len(w.result.Changes) == 0 {
			w.index = policy.New("shop.example", w.docs)
			return
		}
		var checked []*spec.Document
		for _, c := range w.result.Changes {
			w.docs = slices.DeleteFunc(w.docs, func(d *spec.Document) bool { return unitOf(d) == c.Unit })
			for _, d := range c.Documents {
				parsed, problems := spec.Parse([]spec.File{FileOf(d)})
				if len(problems) > 0 {
					w.t.Fatalf("%v", problems)
				} else if c.Withdrawal {
					w.docs = append(w.docs, parsed...)
				} else {
					checked = append(checked, parsed...)
				}
			}
		}
		if problems := spec.CheckSubset(checked, w.docs, ""); len(problems) > 0 {
			w.t.Fatalf("%v", problems)
		}
		w.docs = append(w.docs, checked...)
	}
	w.t.Fatalf("the translation keeps changing: %+v", w.result.Changes)
}

func (w *world) secretOf(credential string) string {
	for _, d := range w.docs {
		if d.GetCredential() != nil && d.Ref().Name == credential {
			return d.GetCredential().GetSource().GetKubernetes().GetSecret()
		}
	}
	return ""
}

func (w *world) route(gateway, method, url string, headers ...policy.Header) (policy.Routed, error) {
	scheme, rest, _ := strings.Cut(url, "://")
	host, path, _ := strings.Cut(rest, "/")
	return w.index.Route(spec.Ref{Namespace: "edge", Name: gateway}, policy.Request{Method: method, Authority: host, Path: "/" + path, PlainHTTP: scheme == "http", Headers: headers})
}

// wantRouted checks pairs of a URL and its backends.
func (w *world) wantRouted(pairs ...string) {
	w.t.Helper()
	for pair := range slices.Chunk(pairs, 2) {
		routed, err := w.route("public", "GET", pair[0])
		var got []string
		for _, b := range routed.Backends {
			got = append(got, fmt.Sprintf("%s:%s=%d", b.Service, b.Subset, b.Weight))
		}
		for status, weight := range routed.Statuses {
			got = append(got, fmt.Sprint(status, "=", weight))
		}
		if len(got) == 1 {
			got[0], _, _ = strings.Cut(got[0], "=")
		}
		if slices.Sort(got); routed.Redirect != nil {
			got = []string{"redirect"}
		}
		if cmp.Or(strings.Join(got, " "), "404") != pair[1] {
			w.t.Fatalf("%s goes to %v (%v), want %s", pair[0], got, err, pair[1])
		}
	}
}

// wantStatus checks that an object's conditions contain each of the texts.
func (w *world) wantStatus(object string, texts ...string) {
	w.t.Helper()
	conditions := w.result.conditionsOf(parseKey(object))
	if parents := w.result.Routes[parseKey(object)]; parents != nil {
		conditions = parents[0].Conditions(w.index, time.Now())
	}
	var got strings.Builder
	for _, c := range conditions {
		fmt.Fprintf(&got, "%s=%s %s %s\n", c.Type, c.Status, c.Reason, c.Message)
	}
	for _, want := range texts {
		if !strings.Contains(got.String(), want) {
			w.t.Fatalf("the status of %s lacks %q:\n%s", object, want, &got)
		}
	}
}

func TestSuggestedGrantWorks(t *testing.T) {
	w := newWorld(t)
	w.put(httpRoute("shop/r", onHTTP, "", below("/", toV1)))
	const grant = "{from: {gateways: [edge/public], anonymous: true}, to: {services: [web], ports: [http]}}"
	w.wantStatus("HTTPRoute shop/r", "Accepted=True", "Granted=False", "namespace shop needs a Grant with "+grant)
	w.put("Grant shop/g " + grant)
	w.wantStatus("HTTPRoute shop/r", "Granted=True")
}

func TestInvalidRouteKeepsLastVersion(t *testing.T) {
	for rule, want := range map[string]string{
		unsupported: "spec.rules[0].matches[0]: the match type RegularExpression",
		"{matches: [{headers: [{type: RegularExpression, name: a, value: b}]}]}":                "not supported for a",
		"{matches: [{path: {value: /a/*}}]}":                                                    "literal *",
		"{filters: [{type: ExtensionRef, extensionRef: {group: a, kind: Auth, name: b}}]}":      `filter "ExtensionRef"`,
		"{filters: [{type: URLRewrite, urlRewrite: {hostname: b.example}}]}":                    "rewriting the hostname",
		"{filters: [{type: RequestHeaderModifier, requestHeaderModifier: {remove: [Cookie]}}]}": "HTTPRoute r spec.rules[0]: ZT",
		"{filters: [{type: CORS, cors: {allowOrigins: ['https://b.example']}}]}":                "same CORS filter",
		"{backendRefs: [{name: v2, port: 80, filters: [{type: RequestHeaderModifier}]}]}":       "single backend",
		"{sessionPersistence: {}}":    "sessionPersistence",
		"{timeouts: {request: soon}}": "not a duration",
	} {
		w := newWorld(t)
		w.put(httpRoute("shop/r", onPublic, "a.example", below("/", toV1)))
		if !strings.Contains(rule, "matches") {
			rule = "{matches: [{path: {value: /y}}], " + rule[1:]
		}
		w.put(httpRoute("shop/r", onPublic, "a.example", rule, below("/", "backendRefs: [{name: v1, port: 80, weight: 0}, {name: v2, port: 80}]")), httpRoute("shop/other", onPublic, "a.example", below("/other", toV2)))
		w.wantStatus("HTTPRoute shop/r", "Accepted=True", "PartiallyInvalid=True UnsupportedValue Fall Back: ", want)
		w.wantRouted("https://a.example/x", "shop/web:v1", "https://a.example/other", "shop/web:v2")
		w.put("HTTPRoute shop/r")
		w.wantRouted("https://a.example/x", "404")
	}
}

func TestInvalidRouteLosesRevokedAccess(t *testing.T) {
	w := newWorld(t)
	w.put(httpRoute("shop/r", onPublic, "", below("/", "backendRefs: [{name: v1, port: 80, weight: 3}, {namespace: bank, name: v1, port: 80}]")))
	w.wantStatus("HTTPRoute shop/r", "ResolvedRefs=False RefNotPermitted")
	w.put("ReferenceGrant bank/g {from: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: shop}], to: [{group: '', kind: Service, name: v1}]}")
	w.put(httpRoute("shop/r", onPublic, "", strings.Replace(unsupported, "}]}", "}, {namespace: bank, name: v1, port: 80}]}", 1)))
	w.wantRouted("https://a.example/", "bank/web:v1=1 shop/web:v1=3")
	w.put("ReferenceGrant bank/g")
	w.wantRouted("https://a.example/", "500=1 shop/web:v1=3")
	w.put(public(tlsListener, "{name: http, protocol: HTTP, port: 80}"))
	w.wantRouted("http://a.example/", "404", "https://a.example/", "500=1 shop/web:v1=3")
}

func TestOtherOwner(t *testing.T) {
	w := newWorld(t)
	w.foreign = "bank"
	w.put(httpRoute("bank/r", onPublic, "b.example", below("/", toV1)), httpRoute("shop/r", onPublic, "a.example", below("/", "backendRefs: [{namespace: bank, name: v1, port: 80}]")),
		"ReferenceGrant bank/g {from: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: shop}], to: [{group: '', kind: Service}]}")
	w.wantStatus("HTTPRoute bank/r", "Accepted=False OtherOwner")
	w.wantRouted("https://b.example/", "404", "https://a.example/", "500")
}

func TestBackends(t *testing.T) {
	w := newWorld(t)
	w.put(workload("shop/next"), deployment("shop", "v2", "next"), "Service shop/next {ports: [{port: 8080}]}", httpRoute("shop/r", onPublic, "",
		below("/both", "backendRefs: [{name: web, port: 80, weight: 2}]"), below("/v2", toV2), below("/vm", "backendRefs: [{name: next, port: 8080}]"),
		below("/port", "backendRefs: [{name: v1, port: 8080}]"), below("/zero", "backendRefs: [{name: v1, port: 80, weight: 0}]"), "{}"))
	w.wantRouted("http://a.example/both", "shop/next:web=1 shop/web:web=1", "http://a.example/vm", "shop/next:",
		"http://a.example/port", "500", "http://a.example/zero", "500", "http://a.example/", "500")
	w.put("Deployment shop/v2")
	w.wantRouted("http://a.example/v2", "shop/next:v2")
	w.put(deployment("shop", "v2", "outsider"))
	w.wantRouted("http://a.example/v2", "500")
	w.wantStatus("HTTPRoute shop/r", "add a Workload for the service account outsider")
}

// TestServiceWithoutPods checks that the share of a Service that never had pods moves, unlike that of an invalid reference.
func TestServiceWithoutPods(t *testing.T) {
	w := newWorld(t)
	const empty = "backendRefs: [{name: empty, port: 81, weight: 2}, "
	w.put("Service shop/empty {selector: {app: none}, ports: [{port: 81}]}", httpRoute("shop/r", onPublic, "",
		below("/moved", empty+"{name: v1, port: 80}, {name: missing, port: 80}]"), below("/zero", empty+"{name: v1, port: 80, weight: 0}]")))
	w.wantRouted("http://a.example/moved", "500=1 shop/web:v1=3", "http://a.example/zero", "503")
}

func TestBackendThatCannotAnswer(t *testing.T) {
	const selector = "selector: {app: none}, "
	for service, want := range map[string]string{
		"type: ExternalName, externalName: files.example":                      "False InvalidKind the Service shop/s has the type ExternalName",
		"type: ExternalName, ports: [{port: 80, targetPort: 8080}]":            "False InvalidKind",
		"ports: [{port: 80, targetPort: 8080}]":                                "False BackendNotFound the Service shop/s leads neither to a pod nor to the HTTP port 8080",
		selector + "ports: [{port: 80}]":                                       "False UnsupportedProtocol the Service shop/s leads to port 80",
		selector + "ports: [{port: 80, targetPort: 5432}]":                     "False UnsupportedProtocol",
		"selector: {app: web}, ports: [{port: 80, targetPort: 5432}]":          "False UnsupportedProtocol",
		selector + "ports: [{port: 80, targetPort: 8080}]":                     "True",
		selector + "ports: [{port: 80, targetPort: name-of-a-container-port}]": "True",
	} {
		w := newWorld(t)
		w.put("Workload shop/db {attest: {kubernetes: {cluster: main}}, serves: [{name: sql, port: 5432, protocol: tcp}, {name: http, port: 8080, protocol: http}]}",
			"Service shop/s {"+service+"}", httpRoute("shop/r", onPublic, "", "{backendRefs: [{name: s, port: 80}]}"))
		w.wantStatus("HTTPRoute shop/r", "Accepted=True", "ResolvedRefs="+want)
	}
}

func TestGatewayChanges(t *testing.T) {
	w := newWorld(t)
	w.put(httpRoute("shop/r", onPublic, "", below("/", toV1)))
	wantSecret := func(want string) {
		t.Helper()
		g := w.docs[slices.IndexFunc(w.docs, func(d *spec.Document) bool { return d.GetEdgeGateway() != nil })]
		if got := w.secretOf(spec.NewListeners(g.Ref(), g.GetEdgeGateway().GetListeners()).For("a.example").GetCertificate()); got != want {
			t.Fatalf("the listener uses the Secret %q, want %q", got, want)
		}
	}
	w.unread = "two"
	w.put(public(plainListener, strings.Replace(tlsListener, "name: one", "namespace: bank, name: two", 1)),
		"ReferenceGrant bank/g {from: [{group: gateway.networking.k8s.io, kind: Gateway, namespace: edge}], to: [{group: '', kind: Secret}]}")
	w.wantStatus("Gateway edge/public", "InvalidCertificateRef")
	w.unread = ""
	w.settle()
	wantSecret("two")

	w.put("Gateway edge/public {gatewayClassName: ztmesh, addresses: [{value: 192.0.2.1}], listeners: ["+plainListener+", "+tlsListener+"]}", httpRoute("shop/r", onHTTP, "", below("/", toV2)), "ReferenceGrant bank/g")
	w.wantStatus("Gateway edge/public", "Accepted=True", "PartiallyInvalid=True UnsupportedAddress Fall Back: ")
	w.wantRouted("http://a.example/", "shop/web:v2")
	wantSecret("")

	w.put(public(strings.Replace(tlsListener, "443", "80", 1), plainListener))
	w.wantStatus("Gateway edge/public", "ProtocolConflict listener https")
	w.wantRouted("http://a.example/", "shop/web:v2")
	if w.put("Gateway edge/public"); len(w.result.Documents) > 0 {
		t.Errorf("these documents remain: %v", w.result.Documents)
	}
}

func TestEdgeGatewayAsParent(t *testing.T) {
	w := newWorld(t)
	w.put("Gateway edge/public")
	w.put("EdgeGateway edge/public {acme: {directory: 'https://ca.example/d'}, listeners: [{host: a.example, acme: true, namespaces: [shop]}, {host: a.example, scheme: http, namespaces: [shop]}]}")
	const parent = "parentRefs: [{group: ztmesh.dev, kind: EdgeGateway, namespace: edge, name: public}]"
	w.put(httpRoute("bank/r", parent, "", below("/", toV1)), httpRoute("shop/r", parent, "", below("/", toV1)), public(plainListener))
	w.wantRouted("https://a.example/", "shop/web:v1", "http://a.example/", "404")
	w.wantStatus("HTTPRoute bank/r", "NotAllowedByListeners")
	w.wantStatus("Gateway edge/public", "Accepted=False", "EdgeGateway edge/public already exists")
}

func TestRejectedGatewayStopsAdmitting(t *testing.T) {
	w := newWorld(t)
	w.put(httpRoute("shop/r", onPublic, "", below("/", toV1)))
	w.banned = "8443"
	w.put(public(strings.Replace(tlsListener, "443", "8443", 1), "{name: http, protocol: HTTP, port: 80}"))
	w.wantStatus("Gateway edge/public", "PartiallyInvalid=True Invalid Fall Back: banned")
	w.wantRouted("https://a.example/", "shop/web:v1", "http://a.example/", "404")
}

func TestScaleToZeroKeepsPorts(t *testing.T) {
	w := newWorld(t)
	w.put("Workload shop/two {attest: {kubernetes: {cluster: main}}, serves: [{name: a, port: 81, protocol: http}, {name: b, port: 82, protocol: http}]}",
		"Deployment shop/two {template: {metadata: {labels: {app: two}}, spec: {serviceAccountName: two, containers: [{ports: [{name: p, containerPort: 81}, {name: q, containerPort: 82}]}]}}}",
		"Service shop/two {selector: {app: two}, ports: [{port: 1, targetPort: p}, {port: 2, targetPort: q}]}",
		httpRoute("shop/r", onPublic, "", below("/a", "backendRefs: [{name: two, port: 1}]"), below("/b", "backendRefs: [{name: two, port: 2}]")))
	w.put("Deployment shop/two")
	for _, port := range []string{"a", "b"} {
		if routed, err := w.route("public", "GET", "http://a.example/"+port); err != nil || routed.Backends[0].Port != port {
			t.Errorf("/%s goes to %v, %v", port, routed.Backends, err)
		}
	}
}

// TestGatewayInSegment checks that a namespace inside a Segment cannot open the Segment with a Gateway.
func TestGatewayInSegment(t *testing.T) {
	for members, want := range map[string]string{"": "Granted=False", ", workloads: [edge/public]": "Granted=True"} {
		w := newWorld(t)
		w.put("Segment mesh/inner {namespaces: [edge, shop]"+members+"}", httpRoute("shop/r", onHTTP, "", below("/", toV1)),
			"Grant shop/g {from: {gateways: [edge/public], anonymous: true}, to: {services: [web]}}")
		w.wantStatus("HTTPRoute shop/r", want)
	}
}

func TestRouteChangesWithGateway(t *testing.T) {
	w := newWorld(t)
	w.put(httpRoute("shop/r", onHTTP, "", below("/", toV1)))
	w.banned = "renamed"
	w.put(public("{name: renamed, protocol: HTTP, port: 80, "+everyone+"}"), httpRoute("shop/r", strings.Replace(onHTTP, "http", "renamed", 1), "", below("/v2", toV2), below("/", toV1)))
	w.wantStatus("HTTPRoute shop/r", "Accepted=True", "PartiallyInvalid=True Pending")
	w.wantRouted("http://a.example/v2", "shop/web:v1")
	w.banned, w.waiting = "", parseKey("HTTPRoute shop/r")
	w.put(public("{name: renamed, hostname: a.example, protocol: HTTP, port: 80, " + everyone + "}"))
	w.wantRouted("http://a.example/v2", "shop/web:v2")
}
