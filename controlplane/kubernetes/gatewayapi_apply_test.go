package kubernetes

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"math"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"
	gwv1 "sigs.k8s.io/gateway-api/apis/v1"
	"sigs.k8s.io/yaml"

	"github.com/ztmesh/ztmesh/controlplane/api"
	"github.com/ztmesh/ztmesh/controlplane/apply"
	"github.com/ztmesh/ztmesh/controlplane/internal/inject"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/util/broadcast"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// memoryLog is a log that commits each entry at once.
type memoryLog struct {
	api.Log
	mu sync.Mutex
	st *state.State
}

type committed state.Result

func (c committed) Wait(context.Context) (state.Result, error) { return state.Result(c), nil }

func (committed) Done() <-chan struct{} {
	done := make(chan struct{})
	close(done)
	return done
}

func (l *memoryLog) State() *state.State {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.st
}

func (*memoryLog) Barrier(context.Context) error { return nil }

func (l *memoryLog) Submit(_ context.Context, e *logv1.Entry) (apply.Submitted, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	var result state.Result
	e.Format = state.FormatOf(e)
	l.st, result = state.Apply(l.st, l.st.Index()+1, e)
	return committed(result), nil
}

type upgradedServers struct{ api.Cluster }

func (upgradedServers) Readable(state.Feature) error { return nil }

// routeRig runs the steps of a deriver against the servers' real validation. It acts as the Kubernetes API server.
type routeRig struct {
	*deriver
	t          *testing.T
	server     *api.Server
	forbidden  bool // the servers have no permissions for the Gateway API
	writes     int
	generation int
	turn       chan struct{}
	slowness   time.Duration // the time to validate a route for the path /slow
	proxy      uint64        // the revision that the gateway's proxy enforces, or 0 if it is not connected
}

const (
	webWorkload = "Workload web {attest: {kubernetes: {cluster: main}}, serves: [{name: http, port: 8080, protocol: http}]}"
	publicGrant = "Grant public {from: {gateways: [shop/public], anonymous: true}, to: {services: [web]}}"
)

func newRouteRig(t *testing.T) *routeRig {
	r, log := &routeRig{t: t, proxy: math.MaxUint64, turn: make(chan struct{}, 1)}, &memoryLog{st: state.New()}
	log.Submit(t.Context(), &logv1.Entry{Op: &logv1.Entry_Init{Init: &logv1.Init{TrustDomain: "shop.example", ClusterId: "c", Admin: &logv1.Admin{Name: "root", Role: "admin"}}}})
	c := &cluster{name: "main", cfg: Config{Log: log, Views: view.NewCache(), Now: time.Now, Logger: slog.New(slog.DiscardHandler)}}
	r.server = api.New(api.Config{Log: log, Views: c.cfg.Views, Now: time.Now, Logger: c.cfg.Logger, Cluster: upgradedServers{}, Metrics: prometheus.NewRegistry()})
	mesh := specFiles("mesh", "Mesh mesh {trustDomain: shop.example, kubernetes: [{name: main, owns: [edge, shop]}]}")
	if problems, err := r.server.ApplyFromSettings(t.Context(), "main", &ztv1.ApplyRequest{Files: mesh}); problems != nil || err != nil {
		t.Fatal(problems, err)
	}
	c.client = dynamic.NewForConfigOrDie(&rest.Config{Host: "http://kubernetes.invalid", Transport: r, QPS: -1})
	c.failure.Store(new(error))
	g := &c.gatewayAPI
	for _, s := range []*cache.Store{&c.services.store, &c.endpoints.store, &g.classes.store, &g.gateways.store, &g.httpRoutes.store, &g.grpcRoutes.store, &g.referenceGrants.store, &g.namespaces.store} {
		*s = cache.NewStore(cache.MetaNamespaceKeyFunc)
	}
	g.Signal, r.deriver = broadcast.New(), &deriver{cluster: c, api: r, background: newApplier(c, r.server), jobs: map[string]*slowJob{}, interrupted: map[string]bool{}}
	putObject(t, c.services, "{metadata: {namespace: default, name: kubernetes, uid: u}}")
	putObject(t, c.services, "{metadata: {namespace: shop, name: web}, spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080, protocol: TCP}]}}")
	putObject(t, g.classes, "{metadata: {name: ztmesh}, spec: {controllerName: ztmesh.dev/gateway}}")
	putObject(t, g.gateways, "{metadata: {namespace: shop, name: public}, spec: {gatewayClassName: ztmesh, listeners: [{name: http, port: 80, protocol: HTTP}]}}")
	return r
}

func (r *routeRig) ApplyDerived(ctx context.Context, cluster string, req *ztv1.ApplyRequest, deletes []spec.Key, withdrawal bool) (*ztv1.ApplyResponse, []*ztv1.Problem, error) {
	select { // like the servers, which validate one change of a namespace at a time
	case r.turn <- struct{}{}:
		defer func() { <-r.turn }()
	case <-ctx.Done():
		return nil, nil, ctx.Err()
	}
	for _, f := range req.Files {
		if bytes.Contains(f.Content, []byte("/slow")) && wait.Sleep(ctx, r.slowness) != nil {
			return nil, nil, ctx.Err()
		}
	}
	return r.server.ApplyDerived(ctx, cluster, req, deletes, withdrawal)
}

func (r *routeRig) ConnectedProxies(revision uint64, _ string, workloads []spec.Ref) (confirmed, lagging []*ztv1.ProxyReceipt) {
	proxies := []*ztv1.ProxyReceipt{{Workload: "shop/public", Instance: "i-1"}}
	switch {
	case r.proxy == 0 || !slices.Contains(workloads, spec.Ref{Namespace: "shop", Name: "public"}):
		return nil, nil
	case r.proxy < revision:
		return nil, proxies
	}
	return proxies, nil
}

func putObject[T any](t *testing.T, to objects[T], text string) {
	o := new(T)
	if err := yaml.Unmarshal([]byte(text), o); err != nil {
		t.Fatal(err)
	}
	to.store.Add(o)
}

func specFiles(namespace string, docs ...string) (out []*ztv1.File) {
	for _, d := range docs {
		p := strings.SplitN(d, " ", 3)
		out = append(out, &ztv1.File{
			Name:    p[0] + " " + namespace + "/" + p[1],
			Content: fmt.Appendf(nil, "{apiVersion: %s, kind: %s, metadata: {namespace: %s, name: %s}, spec: %s}", spec.APIVersion, p[0], namespace, p[1], p[2]),
		})
	}
	return out
}

// RoundTrip patches an object's status, or lists the classes.
func (r *routeRig) RoundTrip(req *http.Request) (*http.Response, error) {
	w, g := httptest.NewRecorder(), &r.gatewayAPI
	if w.Header().Set("Content-Type", "application/json"); r.forbidden {
		w.WriteHeader(http.StatusForbidden)
		return w.Result(), nil
	}
	if parts := strings.Split(req.URL.Path, "/"); req.Method == http.MethodPatch {
		namespace, name := parts[len(parts)-4], parts[len(parts)-2]
		object := map[string]any{"gatewayclasses": g.classes.get("", name), "gateways": g.gateways.get(namespace, name), "httproutes": g.httpRoutes.get(namespace, name)}[parts[len(parts)-3]]
		switch o := object.(type) { // the decoder would reuse the entries of the lists
		case *gwv1.Gateway:
			o.Status = gwv1.GatewayStatus{}
		case *gwv1.HTTPRoute:
			o.Status = gwv1.HTTPRouteStatus{}
		}
		json.NewDecoder(req.Body).Decode(object)
		r.writes++
	}
	w.WriteString(`{"apiVersion": "v1", "kind": "GatewayClassList", "items": [{"spec": {"controllerName": "ztmesh.dev/gateway"}}]}`)
	return w.Result(), nil
}

func (r *routeRig) putRoute(name, prefix string) {
	if r.generation++; r.gatewayAPI.httpRoutes.get("shop", name) != nil {
		status := r.gatewayAPI.httpRoutes.get("shop", name).Status
		defer func() { r.gatewayAPI.httpRoutes.get("shop", name).Status = status }()
	}
	putObject(r.t, r.gatewayAPI.httpRoutes, fmt.Sprintf("{metadata: {namespace: shop, name: %s, uid: %[1]s, generation: %d}, status: {parents: [{parentRef: {name: theirs}, controllerName: example.com/other}]}, "+
		"spec: {parentRefs: [{name: public}, {name: theirs}], rules: [{matches: [{path: {value: %s}}], backendRefs: [{name: web, port: 80}]}]}}", name, r.generation, prefix))
}

// applyObjects applies the ztmesh objects of the namespace, and returns their problems.
func (r *routeRig) applyObjects(docs ...string) string {
	j := newApplier(r.cluster, r.server).startJob(map[string][]*ztv1.File{"shop": specFiles("shop", docs...)})
	if <-j.done; j.err != nil {
		r.t.Fatal(j.err)
	}
	return describe(j.result.problems)
}

func (r *routeRig) mustApply(docs ...string) {
	r.t.Helper()
	if problems := r.applyObjects(docs...); problems != "" {
		r.t.Fatal(problems)
	}
}

// wantPaths runs the deriver until it is idle, and checks the paths of the stored routes.
func (r *routeRig) wantPaths(want ...string) {
	r.t.Helper()
	for range 3 {
		r.writes = 0
		if _, err := r.step(r.t.Context()); err != nil {
			r.t.Fatal(err)
		}
		time.Sleep(retryPause)
	}
	var got []string
	_, v, _ := r.cfg.current()
	for d := range v.OfKind(spec.KindEdgeRoute) {
		got = append(got, d.GetEdgeRoute().GetRules()[0].GetPaths()...)
	}
	if slices.Sort(got); !slices.Equal(got, want) || r.writes > 0 {
		r.t.Fatalf("the routes have the paths %q, want %q; the last step wrote %d statuses; rejections: %v", got, want, r.writes, r.rejected)
	}
}

func (r *routeRig) wantCondition(route, want string) {
	r.t.Helper()
	parents := r.gatewayAPI.httpRoutes.get("shop", route).Status.Parents
	if len(parents) != 2 || parents[0].ControllerName != "example.com/other" || !strings.Contains(fmt.Sprint(parents[1].Conditions), want) {
		r.t.Fatalf("the status of %s is %+v, want the other controller's entry, and one with %q", route, parents, want)
	}
}

func urlTest(path, want string) string {
	return "Assertion urls {tests: [{as: {gateway: shop/public}, request: 'GET http://a.example" + path + "', want: " + want + "}]}"
}

func TestRejectedRouteDelaysNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRouteRig(t)
		r.putRoute("a", "/a")
		r.mustApply(webWorkload, publicGrant, urlTest("/admin", "deny"))
		r.putRoute("a", "/")
		r.putRoute("b", "/b")
		r.wantPaths("/a/**", "/b/**")
		r.wantCondition("a", "Assertion shop/urls")
		r.wantCondition("b", "Granted True")

		r.mustApply(webWorkload, urlTest("/admin", "deny"))
		r.wantPaths("/b/**") // and a route for every path
		r.wantCondition("a", "MissingGrant")
		r.mustApply() // the routes still name the Workload
		r.wantPaths("/b/**")
	})
}

func TestObjectsThatNeedEachOther(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRouteRig(t)
		for _, path := range []string{"/a", "/b"} {
			r.putRoute("a", path)
			r.mustApply(webWorkload, publicGrant, urlTest(path, "allow"))
			r.wantPaths(path + "/**")
		}
		r.gatewayAPI.gateways.store.Delete(&gwv1.Gateway{ObjectMeta: metav1.ObjectMeta{Namespace: "shop", Name: "public"}})
		r.wantPaths() // neither the Grant nor the Assertion prevents that
	})
}

func TestOnlyServersDerive(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRouteRig(t)
		r.wantPaths()
		if got := r.applyObjects("EdgeGateway public {egress: {}}"); !strings.Contains(got, spec.CodeDerived) {
			t.Errorf("an object with the Gateway's name has the problems %q", got)
		}
		forged := specFiles("bank, derivedFrom: {kind: Gateway, namespace: bank, name: g}", "EdgeGateway g {listeners: [{host: a.example, scheme: http}]}")
		if problems, err := r.server.ApplyFromSettings(t.Context(), "main", &ztv1.ApplyRequest{Files: forged}); !strings.Contains(describe(problems), spec.CodeDerived) {
			t.Errorf("a file with derivedFrom has the problems %v, %v", problems, err)
		}
	})
}

func TestLeaderWithoutGatewayAPI(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRouteRig(t)
		r.putRoute("a", "/a")
		r.wantPaths("/a/**")
		r.gatewayAPI.classes.store = nil
		r.wantPaths("/a/**")
		r.forbidden = true
		r.wantPaths()
	})
}

func TestRebuiltClusterKeepsRoutes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRouteRig(t)
		r.putRoute("a", "/a")
		r.wantPaths("/a/**")
		gateways := r.gatewayAPI.gateways.store.List()
		r.gatewayAPI.gateways.store.Replace(nil, "")
		r.gatewayAPI.httpRoutes.store.Replace(nil, "")
		putObject(t, r.services, "{metadata: {namespace: default, name: kubernetes, uid: other}}")
		r.wantPaths("/a/**")
		r.gatewayAPI.gateways.store.Replace(gateways, "")
		r.wantPaths()
	})
}

func TestRoutesWaitForGrants(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRouteRig(t)
		r.putRoute("a", "/a")
		r.wantPaths("/a/**")
		r.kinds = []objects[document]{{store: cache.NewStore(cache.MetaNamespaceKeyFunc)}}
		putObject(t, r.kinds[0], "{metadata: {namespace: shop, name: g, generation: 1}}")
		putObject(t, r.kinds[0], "{metadata: {namespace: edge, name: g, generation: 1}}")
		r.gatewayAPI.httpRoutes.store.Replace(nil, "")
		r.putRoute("renamed", "/b")
		r.batches = routeBatches{} // a new leader
		r.wantPaths("/a/**")
		putObject(t, r.kinds[0], "{metadata: {namespace: shop, name: g, generation: 1}, status: {conditions: [{type: Accepted, observedGeneration: 1}]}}")
		r.wantPaths("/b/**")
	})
}

// TestRejectedRouteLeavesRedirect checks that retrying a rejected route does not move the routes that would join its host.
func TestRejectedRouteLeavesRedirect(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, atEdge := newRouteRig(t), strings.NewReplacer("shop/public", "edge/public").Replace
		putObject(t, r.gatewayAPI.gateways, "{metadata: {namespace: edge, name: public}, spec: {gatewayClassName: ztmesh, "+
			"listeners: [{name: http, port: 80, protocol: HTTP, hostname: a.example, allowedRoutes: {namespaces: {from: All}}}]}}")
		putObject(t, r.gatewayAPI.httpRoutes, "{metadata: {namespace: edge, name: tls}, spec: {parentRefs: [{name: public}], "+
			"rules: [{matches: [{path: {value: /tls}}], filters: [{type: RequestRedirect, requestRedirect: {scheme: https}}]}]}}")
		r.wantPaths("/tls/**")
		r.mustApply(webWorkload, atEdge(publicGrant), atEdge(urlTest("/admin", "deny")))
		before := r.cfg.Log.State().Revision()
		r.putRoute("a", "/admin")
		r.gatewayAPI.httpRoutes.get("shop", "a").Spec.ParentRefs[0].Namespace = new(gwv1.Namespace("edge"))
		for range 2 {
			r.wantPaths("/tls/**")
			time.Sleep(retryRejected)
		}
		if r.wantCondition("a", "Assertion shop/urls"); r.cfg.Log.State().Revision() != before {
			t.Errorf("the revision went from %d to %d", before, r.cfg.Log.State().Revision())
		}
		r.mustApply(webWorkload)
		r.wantPaths("/admin/**", "/tls/**")
	})
}

func TestEndpointsThatCannotAnswer(t *testing.T) {
	const pod, sidecar = "status: {podIP: 192.0.2.1}, spec: {serviceAccountName: web", ", initContainers: [{name: " + inject.SidecarName + "}]"
	for _, c := range []struct{ pod, endpoints, want string }{
		{"", "", "ResolvedRefs True"},
		{"", "{addresses: [192.0.2.1]}", "leads neither to a pod"},
		{pod + "}", "{addresses: [192.0.2.1]}", "have no sidecar"},
		{pod + sidecar + "}", "{addresses: [192.0.2.1], conditions: {ready: false}}", "ResolvedRefs True"},
	} {
		synctest.Test(t, func(t *testing.T) {
			r := newRouteRig(t)
			r.pods.store = cache.NewStore(cache.MetaNamespaceKeyFunc)
			putObject(t, r.pods, "{metadata: {namespace: shop, name: p, uid: p}, "+c.pod+"}")
			putObject(t, r.services, "{metadata: {namespace: shop, name: web}, spec: {ports: [{port: 80, targetPort: 8080, protocol: TCP}]}}")
			putObject(t, r.endpoints, "{metadata: {namespace: shop, name: web, labels: {"+serviceLabel+": web}}, ports: [{port: 8080}], endpoints: ["+c.endpoints+"]}")
			r.mustApply(webWorkload)
			r.putRoute("a", "/a")
			r.wantPaths("/a/**")
			r.wantCondition("a", c.want)
		})
	}
}

// wantConditions checks conditions in the form TYPE=STATUS@GENERATION.
func (r *routeRig) wantConditions(conditions []metav1.Condition, want string) {
	r.t.Helper()
	var got []string
	for _, c := range conditions {
		if c.Type != "ResolvedRefs" && c.Type != "ztmesh.dev/Granted" {
			got = append(got, fmt.Sprintf("%s=%s@%d", c.Type, c.Status, c.ObservedGeneration))
		}
	}
	if slices.Sort(got); strings.Join(got, " ") != want {
		r.t.Fatalf("got %q, want %q: %v", got, want, conditions)
	}
}

func (r *routeRig) conditionsOf(route string) []metav1.Condition {
	if parents := r.gatewayAPI.httpRoutes.get("shop", route).Status.Parents; len(parents) > 1 {
		return parents[1].Conditions
	}
	return nil
}

func TestFallBack(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRouteRig(t)
		r.putRoute("a", "/a")
		r.mustApply(webWorkload, publicGrant, urlTest("/a", "allow"))
		r.wantPaths("/a/**")
		for generation := 2; generation <= 3; generation++ {
			r.putRoute("a", "/a/*")
			r.wantPaths("/a/**")
			r.wantConditions(r.conditionsOf("a"), fmt.Sprintf("Accepted=True@1 PartiallyInvalid=True@%d Programmed=True@1", generation))
		}
		if _, v, _ := r.cfg.current(); !strings.Contains(fmt.Sprint(r.gatewayProblems(v)), "HTTPRoute shop/a") {
			t.Errorf("the problems are %v, want the route", r.gatewayProblems(v))
		}
		r.putRoute("a", "/a")
		r.wantPaths("/a/**")
		r.wantConditions(r.conditionsOf("a"), "Accepted=True@4 Programmed=True@4")

		r.putRoute("a", "/b") // the Assertion rejects the new path, but cannot keep the old one
		r.wantPaths("/a/**")
		_, v, _ := r.cfg.current()
		for d := range v.OfKind(spec.KindEdgeRoute) {
			if to := d.GetEdgeRoute().GetRules()[0].GetTo(); to[0].Status != http.StatusNotFound {
				t.Errorf("the removed path goes to %v", to)
			}
		}
	})
}

// runFor runs steps for some time, with the pauses that they ask for.
func (r *routeRig) runFor(d time.Duration) {
	r.t.Helper()
	for end := time.Now().Add(d); time.Now().Before(end); {
		pause, err := r.step(r.t.Context())
		if err != nil {
			r.t.Fatal(err)
		}
		time.Sleep(min(pause, time.Until(end)))
	}
}

func TestRouteWaitsForProxies(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRouteRig(t)
		want := func(conditions string) {
			t.Helper()
			r.runFor(2 * quiet)
			r.wantConditions(r.conditionsOf("a"), conditions)
		}
		r.mustApply(webWorkload)
		r.proxy = 0
		r.putRoute("a", "/a")
		want("Accepted=True@1 Programmed=False@1")
		r.wantCondition("a", "no proxy of the gateway shop/public")
		r.proxy = r.cfg.Log.State().Revision()
		want("Accepted=True@1 Programmed=True@1")
		r.mustApply(webWorkload, publicGrant)
		want("Accepted=True@1 Programmed=True@1")

		r.putRoute("a", "/b")
		want("Accepted=True@1 Programmed=True@1")
		r.proxy = r.cfg.Log.State().Revision()
		r.mustApply(webWorkload) // a later revision does not prolong the wait
		want("Accepted=True@2 Programmed=True@2")

		r.putRoute("a", "/c")
		r.runFor(maxHold)
		want("Accepted=True@3 Programmed=False@3")
		r.wantCondition("a", "shop/public i-1 does not have this version")
	})
}

func TestGatewayStatus(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRouteRig(t)
		putObject(t, r.services, "{metadata: {namespace: shop, name: public-ztmesh, ownerReferences: [{controller: true}]}, spec: {clusterIPs: [192.0.2.1]}}")
		putObject(t, r.endpoints, "{metadata: {namespace: shop, name: e, labels: {"+serviceLabel+": public-ztmesh}}, endpoints: [{}]}")
		g := r.gatewayAPI.gateways.get("shop", "public")
		want := func(gateway string, listeners ...string) {
			t.Helper()
			r.runFor(quiet)
			if r.wantConditions(g.Status.Conditions, gateway); len(g.Status.Addresses) != 1 {
				t.Fatalf("the addresses are %v", g.Status.Addresses)
			}
			for i, l := range g.Status.Listeners {
				r.wantConditions(l.Conditions, listeners[i])
			}
		}
		g.Generation, r.proxy = 1, 1
		want("Accepted=True@1 Programmed=False@1", "Accepted=True@1 Programmed=False@1")
		r.proxy = r.cfg.Log.State().Revision()
		r.mustApply(webWorkload)
		want("Accepted=True@1 Programmed=True@1", "Accepted=True@1 Programmed=True@1")

		g.Generation, g.Spec.TLS = 2, &gwv1.GatewayTLSConfig{Backend: &gwv1.GatewayBackendTLS{}}
		g.Spec.Listeners = append(g.Spec.Listeners, gwv1.Listener{Name: "new", Port: 81, Protocol: "HTTP", Hostname: new(gwv1.Hostname("a.example"))})
		want("Accepted=True@1 PartiallyInvalid=True@2 Programmed=True@1", "Accepted=True@2 Programmed=True@1", "Accepted=True@2 Programmed=False@2")
		g.Generation, g.Spec.TLS = 3, nil
		want("Accepted=True@3 Programmed=False@3", "Accepted=True@3 Programmed=False@3", "Accepted=True@3 Programmed=False@3")
	})
}

func TestSlowRouteDelaysNoOther(t *testing.T) {
	for slowness, want := range map[time.Duration]string{routeTimeout - time.Second: "Accepted True", time.Hour: "could not be validated"} {
		synctest.Test(t, func(t *testing.T) {
			r := newRouteRig(t)
			r.mustApply(webWorkload)
			r.runFor(quiet)
			r.slowness = slowness
			r.putRoute("a", "/slow")
			for i, name := range []string{"together", "later"} {
				began := time.Now()
				for r.putRoute(name, "/"+name); r.conditionsOf(name) == nil && time.Since(began) < routeTimeout; {
					r.runFor(routePoll)
				}
				if r.wantConditions(r.conditionsOf(name), fmt.Sprintf("Accepted=True@%d Programmed=True@%[1]d", i+2)); time.Since(began) > routeTimeout/2 {
					t.Errorf("the route %s took %v", name, time.Since(began))
				}
			}
			r.runFor(2 * routeTimeout)
			if r.wantCondition("a", want); len(r.jobs) > 0 {
				t.Errorf("these jobs remain: %v", r.jobs)
			}
		})
	}
}

func TestEditsDoNotStarveSlowRoute(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRouteRig(t)
		r.mustApply(webWorkload)
		r.slowness = routeTimeout - time.Second
		r.putRoute("a", "/slow")
		for i := range 6 {
			r.putRoute("busy", fmt.Sprint("/", i))
			r.runFor(routeTimeout / 2)
		}
		r.wantCondition("a", "Accepted True")
		r.runFor(routeTimeout)
	})
}

func TestDependentEditsBesideSlowRoute(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRouteRig(t)
		r.putRoute("a", "/a")
		r.putRoute("b", "/b")
		r.mustApply(webWorkload, publicGrant)
		r.runFor(3 * quiet)
		r.mustApply(webWorkload, publicGrant, urlTest("/a", "allow"), strings.Replace(urlTest("/b", "allow"), "Assertion ", "Assertion second-", 1))
		r.slowness = routeTimeout - time.Second
		r.putRoute("c", "/slow")
		r.runFor(3 * quiet)
		r.putRoute("a", "/b")
		r.putRoute("b", "/a")
		r.runFor(3 * routeTimeout)
		r.wantConditions(r.conditionsOf("a"), "Accepted=True@4 Programmed=True@4")
		r.wantConditions(r.conditionsOf("b"), "Accepted=True@5 Programmed=True@5")
	})
}
