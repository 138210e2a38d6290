package gatewayapi

import (
	"slices"
	"strings"
	"testing"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	gwv1 "sigs.k8s.io/gateway-api/apis/v1"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

const (
	solverToken    = "0123456789abcdefghijkl"
	solverPath     = "/.well-known/acme-challenge/" + solverToken
	solverResponse = solverToken + ".0123456789abcdefghijklmnopqrstuvwxyzABCDEFG"
	toSolver       = "backendRefs: [{name: solver, port: 8089}]"
	solverRule     = "{matches: [{path: {type: Exact, value: " + solverPath + "}}], " + toSolver + "}"
)

// newSolverWorld has a site, and a Service with a solver pod in each namespace.
func newSolverWorld(t *testing.T, enabled string) *world {
	w := newWorld(t)
	w.adjust = func(in *Input) {
		in.Classes = []*gwv1.GatewayClass{{
			ObjectMeta: metav1.ObjectMeta{Name: defaultClass, Annotations: map[string]string{SolversAnnotation: enabled}},
			Spec:       gwv1.GatewayClassSpec{ControllerName: ControllerName},
		}}
		others := in.Service
		in.Service = func(ref spec.Ref) *Service {
			if ref.Name != "solver" {
				return others(ref)
			}
			return &Service{Challenge: solverResponse, Ports: []ServicePort{{Port: 8089, Pods: []Pod{{ServiceAccount: "default", Port: 8089, Ready: true}}}}}
		}
	}
	w.put(httpRoute("shop/site", onPublic, "a.example", below("/", toV1)))
	return w
}

func TestGatewayAnswersForSolver(t *testing.T) {
	for _, namespace := range []string{"edge", "shop"} {
		w := newSolverWorld(t, "true")
		w.put(httpRoute(namespace+"/solver", onPublic, "a.example", solverRule))
		w.wantStatus("HTTPRoute "+namespace+"/solver", "Accepted=True", "ResolvedRefs=True", "Granted=True")
		w.wantRouted("http://a.example/", "shop/web:v1", "https://a.example/", "shop/web:v1", "http://a.example"+solverPath+"x", "shop/web:v1")
		if routed, err := w.route("public", "GET", "http://a.example"+solverPath); routed.Challenge != solverResponse {
			t.Errorf("the response is %q (%v)", routed.Challenge, err)
		}
		public, _ := policy.ParsePublicRequest("GET http://a.example" + solverPath)
		if v := w.index.VisitWith(spec.Ref{Namespace: "edge", Name: "public"}, public, policy.Request{Method: "GET", Path: solverPath}); !v.Allowed || v.Reason != policy.ReasonGateway {
			t.Errorf("the verdict is %+v", v)
		}
	}
}

func TestSolverNeedsOptIn(t *testing.T) {
	w := newSolverWorld(t, "false")
	w.put(httpRoute("edge/solver", onPublic, "a.example", solverRule))
	w.wantStatus("HTTPRoute edge/solver", "ResolvedRefs=False", "gatewayAPI.certManager")
	w.wantRouted("http://a.example"+solverPath, "500", "http://a.example/", "shop/web:v1", "https://a.example/", "shop/web:v1")
}

func TestSolverOpensOnlyItsChallenge(t *testing.T) {
	for path, rule := range map[string]string{
		solverPath + "/a": below(solverPath, toSolver),
		solverPath + "x":  strings.Replace(solverRule, solverToken, solverToken+"x", 1),
		"/" + solverToken: strings.Replace(solverRule, solverPath, "/"+solverToken, 1),
		solverPath:        strings.Replace(solverRule, "name: solver", "namespace: edge, name: solver", 1),
	} {
		w := newSolverWorld(t, "true")
		w.put(httpRoute("shop/solver", onPublic, "a.example", rule))
		w.wantRouted("http://a.example"+path, "500")
	}

	w := newSolverWorld(t, "true")
	w.put(httpRoute("bank/solver", onPublic, "a.example", solverRule))
	w.wantStatus("HTTPRoute bank/solver", "Accepted=False HostnameConflict")
	w.wantRouted("http://a.example"+solverPath, "shop/web:v1")
}

func TestSolverTakesNoHost(t *testing.T) {
	for _, shared := range []string{"", "a.example"} {
		for namespace, want := range map[string]string{"edge": "200", "shop": "200", "bank": "shop/web:v1"} {
			for _, solverFirst := range []bool{false, true} {
				w := newSolverWorld(t, "true")
				w.objects[parseKey("Gateway edge/public")].object.SetAnnotations(map[string]string{SharedHostsAnnotation: shared})
				w.put("HTTPRoute shop/site")
				routes := []string{httpRoute("shop/site", onPublic, "'*.example'", below("/", toV1)), httpRoute(namespace+"/solver", onPublic, "a.example", solverRule)}
				if solverFirst {
					slices.Reverse(routes)
				}
				w.put(routes[0])
				w.put(routes[1])
				w.wantRouted("https://a.example/", "shop/web:v1", "http://a.example/", "shop/web:v1", "http://a.example"+solverPath, want)
			}
		}
	}
	w := newSolverWorld(t, "true")
	w.put(httpRoute("bank/solver", onPublic, "", solverRule))
	w.wantRouted("http://a.example"+solverPath, "shop/web:v1")
}

func TestSolverKeepsEncodedSlashes(t *testing.T) {
	for _, enabled := range []string{"true", "false"} {
		w := newSolverWorld(t, enabled)
		w.put("Grant shop/g {from: {gateways: [edge/public], anonymous: true}, to: {services: [web]}}", httpRoute("edge/solver", onPublic, "a.example", solverRule))
		public, _ := policy.ParsePublicRequest("GET https://a.example/a%2Fb")
		if v := w.index.VisitWith(spec.Ref{Namespace: "edge", Name: "public"}, public, policy.Request{Method: "GET", Path: "/a%2Fb"}); !v.Allowed {
			t.Errorf("the verdict is %+v", v.Decision)
		}
	}
}

func TestRejectedRouteKeepsChallenge(t *testing.T) {
	w := newSolverWorld(t, "true")
	w.put(httpRoute("shop/solver", onPublic, "a.example", solverRule))
	w.put(httpRoute("shop/solver", onPublic, "a.example", solverRule, rejections["unsupported"]))
	w.wantRouted("http://a.example"+solverPath, "200")
}

func TestSolverKeepsOrdinaryRoutes(t *testing.T) {
	for _, c := range []struct{ namespace, host, want string }{
		{"edge", "a.corp.example", "200"}, {"edge", "'*.corp.example'", "shop/web:"}, {"shop", "'*.corp.example'", "shop/web:"},
	} {
		host, want := c.host, c.want
		w := newSolverWorld(t, "true")
		w.put("Gateway edge/public", "HTTPRoute shop/site")
		w.put("EdgeGateway edge/public {listeners: [{host: '*.corp.example', scheme: http, namespaces: [shop]}]}",
			"EdgeRoute shop/site {gateways: [edge/public], hosts: ["+host+"], schemes: [http], rules: [{to: [{service: web}]}]}")
		w.put(httpRoute(c.namespace+"/solver", "parentRefs: [{group: ztmesh.dev, kind: EdgeGateway, namespace: edge, name: public, sectionName: http}]", "a.corp.example", solverRule))
		w.wantRouted("http://a.corp.example/", "shop/web:", "http://a.corp.example"+solverPath, want)
		if want != "200" {
			w.wantStatus("HTTPRoute "+c.namespace+"/solver", "Accepted=False", "add the host to that route")
		}
	}
}

func TestOnlyServersAnswerChallenges(t *testing.T) {
	_, thumbprint, _ := strings.Cut(solverResponse, ".")
	_, problems := spec.Parse([]spec.File{{Name: "route.yaml", Content: []byte("{apiVersion: " + spec.APIVersion + ", kind: EdgeRoute, metadata: {namespace: shop, name: r}, " +
		"spec: {gateways: [edge/public], hosts: [a.example], rules: [{paths: [" + solverPath + "], acmeThumbprint: " + thumbprint + "}]}}")}})
	if len(problems) != 1 || !strings.Contains(problems[0].Message, "acmeThumbprint is only for") {
		t.Errorf("the problems are %v", problems)
	}
}
