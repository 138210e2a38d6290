package gatewayapi

import (
	"fmt"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

func TestServiceAsParent(t *testing.T) {
	const onService = "parentRefs: [{group: core, kind: Service, namespace: shop, name: web}]"
	w := newWorld(t)
	want := func(want string) {
		t.Helper()
		var got []string
		for _, d := range w.docs {
			for _, rule := range d.GetServiceRoute().GetRules() {
				for _, b := range rule.GetTo() {
					got = append(got, fmt.Sprintf("%s %s %s=%d", d.GetServiceRoute().GetService(), pathOf(rule), b.Subset, max(b.Status, spec.BackendWeight(b))))
				}
			}
		}
		if text := strings.Join(got, "; "); text != want {
			t.Fatalf("the rules are %q, want %q", text, want)
		}
	}
	w.put(httpRoute("shop/a", onService, "", below("/a", toV1)), httpRoute("bank/a", onService, "", below("/", toV1)))
	want("shop/web /a/** v1=1; shop/web /** =404")
	w.wantStatus("HTTPRoute bank/a", "Accepted=False", "only a Service's owners")
	w.wantStatus("HTTPRoute shop/a", "Accepted=True", "Granted=False", "services: [web]")

	w.put(httpRoute("shop/a", onService, "", below("/a", toV1+", filters: [{type: URLRewrite, urlRewrite: {path: {type: ReplaceFullPath, replaceFullPath: /b}}}]")),
		httpRoute("shop/b", onService, "", "{timeouts: {request: 1s}}"))
	w.wantStatus("HTTPRoute shop/a", "Accepted=True", "PartiallyInvalid=True", "cannot set rewrite")
	want("shop/web /a/** v1=1; shop/web /** web=1")

	// A route that the servers reject prevents neither the change nor the deletion of another.
	w.banned = "/banned"
	w.put(httpRoute("shop/a", onService, "", below("/a", toV2)), httpRoute("shop/b", onService, "", below("/banned", toV2), "{}"))
	w.wantStatus("HTTPRoute shop/a", "Accepted=True")
	w.wantStatus("HTTPRoute shop/b", "Accepted=True", "Fall Back: banned")
	want("shop/web /a/** v2=1; shop/web /** web=1")
	w.put("HTTPRoute shop/a")
	want("shop/web /** web=1")

	w.put(workload("shop/next"), deployment("shop", "v2", "next"),
		httpRoute("shop/b", onService, "", "{backendRefs: [{name: v1, port: 80, weight: 90}, {name: v2, port: 80, weight: 10}]}"))
	w.wantStatus("HTTPRoute shop/b", "several identities (shop/next, shop/web)")
	w.put("MeshService shop/all {workloads: [web, next]}")
	want("shop/all /** v2=10; shop/all /** v1=90")
	w.put(httpRoute("shop/b", "parentRefs: [{group: '', kind: Service, name: web, port: 80}, {group: '', kind: Service, name: web, port: 81}]", "", below("/", toV1)))
	w.wantStatus("HTTPRoute shop/b", "Accepted=True", "PartiallyInvalid=True NoMatchingParent")
	if w.result.Routes[parseKey("HTTPRoute shop/b")][1].isAccepted() {
		t.Error("the reference to a port that does not exist is accepted")
	}
	want("shop/all /** v1=90")
	w.put(httpRoute("shop/b", "parentRefs: [{group: '', kind: Service, name: web, port: 81}]", "", below("/", toV1)))
	w.wantStatus("HTTPRoute shop/b", "Accepted=False NoMatchingParent")
	want("")
	w.put("HTTPRoute shop/b")
	want("")
}

func TestParentChangesServiceAccount(t *testing.T) {
	w := newWorld(t)
	w.put(workload("shop/next"), httpRoute("shop/r", "parentRefs: [{group: '', kind: Service, name: v1}]", "", below("/", toV1)))
	in := w.objects.input(w.docs, func(string) bool { return true })
	in.Service(spec.Ref{Namespace: "shop", Name: "v1"}).Ports[0].Pods = []Pod{{ServiceAccount: "web", Port: 8080}, {ServiceAccount: "next", Port: 8080, Ready: true}}
	if changes := Translate(in).Changes; len(changes) != 1 || changes[0].Documents[0].GetServiceRoute().GetService() != "shop/next" {
		t.Errorf("the changes are %v, want a route for shop/next", changes)
	}
}
