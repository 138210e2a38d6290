package onboard

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/unchecked"
	"github.com/ztmesh/ztmesh/internal/wire/pinnedtext"
)

// document returns a document, given its key and the fields of its spec in YAML's flow style.
func document(key, fields string) string {
	kind, ref, _ := strings.Cut(key, " ")
	namespace, name, _ := strings.Cut(ref, "/")
	labels := ""
	if strings.Contains(fields, "learn: true") || strings.Contains(fields, spec.ClosedReason) {
		labels = `, labels: {ztmesh.dev/temporary: "true"}`
	}
	return fmt.Sprintf("---\n{apiVersion: ztmesh.dev/v1alpha1, kind: %s, metadata: {namespace: %s, name: %s%s}, spec: {%s}}\n", kind, namespace, name, labels, fields)
}

// differences lists the documents of a result that are new ("+") or differ from the stored ones ("~"), and the stored
// documents of namespace shop that the result lacks ("-").
func differences(r *Result, stored []*spec.Document) (out []string) {
	for _, d := range r.Documents {
		if i := slices.IndexFunc(stored, func(s *spec.Document) bool { return s.Key() == d.Key() }); i < 0 {
			out = append(out, "+"+d.Key().String())
		} else if !bytes.Equal(spec.Canonical(d), spec.Canonical(stored[i])) {
			out = append(out, "~"+d.Key().String())
		}
	}
	for _, d := range stored {
		if d.Ref().Namespace == "shop" && find(r, d.Key().String()).Document == nil {
			out = append(out, "-"+d.Key().String())
		}
	}
	return out
}

var (
	webPods     = deployment("web", "web", "ports: [{name: http, containerPort: 8080}]")
	webWorkload = document("Workload shop/default", "attest: {kubernetes: {cluster: main}}") +
		document("Workload shop/web", "attest: {kubernetes: {cluster: main}}, serves: [{name: http, port: 8080, protocol: http, upgrades: [websocket], timeout: 5s}]")
	webGrant = document("Grant shop/to-web-http", "from: {workloads: [default]}, to: {services: [web], methods: [GET]}")
	closed   = fmt.Sprintf("reason: %q, until: 2029-12-31T00:00:00Z", spec.ClosedReason)
	// webClosed holds the copies with which "ztctl suggest" closes the remaining temporary documents.
	webClosed = document("Grant shop/to-web-http-websocket", "from: {workloads: [web]}, to: {services: [web], ports: [http], upgrades: [websocket]}, "+closed) +
		document("Exception shop/outside-web-http", "finding: plaintext, subject: 'web:http', peers: [10.0.0.0/8], owner: shop, "+closed)
)

// TestExistingPolicyStays runs onboarding on ports that already have a policy, and checks exactly what changes.
func TestExistingPolicyStays(t *testing.T) {
	var (
		owned  = document("Mesh mesh/mesh", "trustDomain: a.example, kubernetes: [{name: main, owns: [shop]}]")
		edited = document("Grant shop/to-web-http", "from: {workloads: [default]}, to: {services: [web], ports: [http]}, until: 2030-01-01T12:00:00Z, learn: true, reason: "+pinnedtext.OnboardingReason)
		kept   = strings.Replace(edited, pinnedtext.OnboardingReason, spec.IdleReason+"CronJob shop/backup", 1)
		narrow = document("Exception shop/lb", "finding: plaintext, subject: 'web:http', peers: [10.1.1.1/32], owner: shop, reason: r, until: 2031-01-01T00:00:00Z")
		idle   = strings.Replace(strings.Replace(narrow, "reason: r", "reason: "+spec.IdleReason+"Prometheus", 1), "name: lb", `name: lb, labels: {ztmesh.dev/temporary: "true"}`, 1)
		port   = []PortSetting{{"web", 9000, "tcp"}}
	)
	for _, test := range []struct {
		name, stored, pods string
		opts               Options
		want               []string
		note               string
	}{
		{"learned", webGrant + webClosed, "", Options{}, nil, "left the existing policy of these ports unchanged: shop/web:http"},
		{"learned, renewed", webGrant + webClosed, "", Options{Renew: true}, nil, "left the existing policy"},
		{"learned, with other peers", webGrant + narrow, "", Options{Peers: []string{"0.0.0.0/0"}, Renew: true}, nil, "left the existing policy"},
		{"learned, with a pod outside", webGrant + webClosed, runningPod("web", false), Options{}, nil, "left the existing policy"},
		{"learned, in a cluster's namespace", owned + webGrant + webClosed, "", Options{Renew: true}, nil, "repeats 3 other existing documents"},
		{"learned, with the first output among the manifests", webGrant + webClosed, "---\n" + run(t, webPods, Options{}).YAML(), Options{}, nil, "ignored the temporary documents"},
		{"unused, renewed", webClosed, "", Options{Renew: true}, nil, "left the existing policy"},
		{"edited while learning", edited, "", Options{}, nil, ""},
		{"edited while learning, renewed", edited, "", Options{Renew: true}, []string{"~Grant shop/to-web-http"}, ""},
		{"edited while learning, with a pod outside", edited, runningPod("web", false), Options{}, nil, "warning: these ports have no Exception"},
		{"kept for a CronJob", kept, "", Options{}, nil, "left the existing policy"},
		{"kept for a CronJob, renewed", kept, "", Options{Renew: true}, []string{"~Grant shop/to-web-http"}, ""},
		{"kept for Prometheus, reopened", webGrant + idle, "", Options{Reopen: ReopenOutside}, []string{"~Exception shop/lb"}, ""},
		{"all documents deleted", "", "", Options{}, nil, "warning: no Grant covers these existing ports"},
		{"only declared, before the pods join", "", runningPod("web", false), Options{}, []string{"+Grant shop/to-web-http", "+Grant shop/to-web-http-websocket", "+Exception shop/outside-web-http"}, ""},
		{"imported", webGrant, "", Options{Renew: true}, nil, "warning: these ports have no Exception"},
		{"imported, with an Exception", webGrant + narrow, runningPod("web", false), Options{}, nil, "left the existing policy"},
		{"imported, reopened", webGrant, "", Options{Reopen: ReopenOutside}, []string{"+Exception shop/outside-web-http"}, "added only Exceptions"},
		{"learned, reopened", webGrant + webClosed, "", Options{Reopen: ReopenOutside}, []string{"~Exception shop/outside-web-http"}, "added only Exceptions"},
		{
			"new port", webGrant + webClosed, "",
			Options{Ports: port, Renew: true},
			[]string{"~Workload shop/web", "~Grant shop/to-web-http", "+Grant shop/to-web-tcp-9000", "+Exception shop/outside-web-tcp-9000"},
			"now names the port",
		},
	} {
		t.Run(test.name, func(t *testing.T) {
			test.opts.Online, test.opts.Stored = true, parse(t, webWorkload+test.stored)
			r := run(t, webPods+test.pods, test.opts)
			equal(t, "differences", differences(r, test.opts.Stored), test.want)
			wantNotes(t, r, test.note)
		})
	}
}

// TestNewPortKeepsReferences checks that the documents which refer to a service's only port keep their meaning.
func TestNewPortKeepsReferences(t *testing.T) {
	stored := parse(t, webWorkload+
		document("Workload shop/db", "attest: {kubernetes: {cluster: main}}, serves: [{name: pg, port: 5432, protocol: tcp}]")+
		document("Workload shop/api", "serves: [{name: metrics, port: 9000, protocol: http}], tcpCalls: [{service: db, localPort: 5433}]")+
		document("Service shop/front", "workloads: [web]")+
		document("Grant shop/both", "from: {workloads: [default]}, to: {services: [front, api]}")+
		document("Grant shop/db", "from: {workloads: [api]}, to: {services: [db]}")+
		document("Assertion shop/a", "tests: [{as: {workload: default}, request: GET front /, want: allow}]")+
		document("EdgeGateway shop/public", "listeners: [{host: shop.example, acme: true}], acme: {directory: 'https://ca.example/dir'}")+
		document("EdgeRoute shop/r", "gateways: [public], hosts: [shop.example], rules: [{to: [{service: web}]}]"))
	r := run(t, deployment("web", "web", "ports: [{name: http-metrics, containerPort: 80}, {name: metrics, containerPort: 9000}]")+
		deployment("db", "db", "ports: [{containerPort: 5433}]"), Options{Online: true, Stored: stored})
	parse(t, r.YAML())
	equal(t, "ports of the Grant", find(r, "Grant shop/both").GetGrant().GetTo().GetPorts(), []string{"http", "metrics"})
	equal(t, "name of the new port", find(r, "Workload shop/web").GetWorkload().Serves[2].Name, "metrics-9000")
	equal(t, "TCP call", find(r, "Workload shop/api").GetWorkload().TcpCalls[0].Service, "db:pg")
	equal(t, "test", find(r, "Assertion shop/a").GetAssertion().Tests[0].Request, "GET front:http /")
	equal(t, "route", find(r, "EdgeRoute shop/r").GetEdgeRoute().Rules[0].To[0].Port, "http")
	wantNotes(t, r, "will reach the new port 80")
}

func TestOverwritten(t *testing.T) {
	first := run(t, webPods, Options{})
	plainWorkloads, _, _ := strings.Cut(first.YAML(), "---\napiVersion: ztmesh.dev/v1alpha1\nkind: Grant")
	later := run(t, webPods, Options{Now: start.Add(time.Hour), Ports: []PortSetting{{"web", 9000, "tcp"}}})
	for _, test := range []struct {
		name, stored string
		replaced     []string
		want         []string
	}{
		{"still learning", first.YAML(), []string{"shop"}, nil},
		{"learned in place", webWorkload + webGrant + webClosed, nil, []string{
			"replace Workload shop/web", "replace Grant shop/to-web-http", "replace Grant shop/to-web-http-websocket", "replace Exception shop/outside-web-http",
		}},
		{"learned under another name", plainWorkloads + strings.Replace(webGrant, "to-web-http", "g", 1), []string{"shop"}, []string{"remove Grant shop/g", "open the port shop/web:http"}},
	} {
		equal(t, test.name, Overwritten(nil, later.Documents, parse(t, test.stored), test.replaced), test.want)
	}
}

// TestObjectsAreMarked checks that kubectl receives the mark, and that the mark alone does not count as a change.
func TestObjectsAreMarked(t *testing.T) {
	offline := run(t, webPods, Options{})
	marked := parse(t, offline.YAML())
	for _, d := range marked {
		equal(t, d.Key().String(), d.Metadata.Annotations, unchecked.Mark(d).Metadata.Annotations)
	}
	equal(t, "overwritten documents", Overwritten(nil, marked, offline.Documents, nil), nil)
	if online := run(t, webPods, Options{Online: true}).YAML(); strings.Contains(online, unchecked.Annotation) {
		t.Errorf("output that is based on the stored spec has the mark:\n%s", online)
	}
}
