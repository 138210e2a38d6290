package importer_test

import (
	"cmp"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/importer"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The files *_reference_test.go are test oracles. They evaluate each product's policies request by request and
// share no code with the importer. This file compares their verdicts with the verdicts of the imported spec.

// verdict is the source policies' decision for a call.
type verdict int

const (
	denied           verdict = iota
	allowedByDefault         // allowed only because no policy applies
	allowed
)

type original interface{ decide(c call) verdict }

// tally counts the calls that a comparison tried.
type tally struct {
	denied, allowed, kept int // kept counts the calls that a source policy allows and that the spec still allows
	plain, plainKept      int // like allowed and kept, but only for plain calls; see call.plain
	exact                 int // imports that reported no loss and were checked for exact equivalence
}

func (a *tally) add(b tally) {
	*a = tally{a.denied + b.denied, a.allowed + b.allowed, a.kept + b.kept, a.plain + b.plain, a.plainKept + b.plainKept, a.exact + b.exact}
}

func (a tally) String() string {
	return fmt.Sprintf("%d denied calls; %d of %d allowed ones kept, %d of %d plain ones; %d imports equal",
		a.denied, a.kept, a.allowed, a.plainKept, a.plain, a.exact)
}

// load parses the generated YAML as ztctl validate does. It adds a future workload to every namespace and to
// one new namespace.
func load(t *testing.T, r *importer.Result) ([]*spec.Document, *policy.Index) {
	t.Helper()
	docs, problems := spec.Parse([]spec.File{{Name: "imported.yaml", Content: []byte(r.YAML())}})
	if problems = spec.Join(problems, spec.Check(docs, "")); len(problems) > 0 {
		t.Fatalf("the spec is not valid:\n%v\n%s", problems, r.YAML())
	}
	namespaces := map[string]bool{"elsewhere": true}
	for _, d := range docs {
		if d.GetWorkload() != nil {
			namespaces[d.Ref().Namespace] = true
		}
	}
	for _, ns := range slices.Sorted(maps.Keys(namespaces)) {
		docs = append(docs, &spec.Document{Document: &ztv1.Document{
			Kind: spec.KindWorkload, Metadata: &ztv1.Metadata{Namespace: ns, Name: newcomer}, Spec: &ztv1.Document_Workload{Workload: &ztv1.Workload{}},
		}})
	}
	ix := policy.New("mesh.example", docs)
	ix.Workloads(func(w *policy.Workload) bool {
		if _, err := compile.Workload(ix, nil, w.Ref); err != nil {
			t.Fatalf("compile %s: %v\n%s", w.Ref, err, r.YAML())
		}
		return true
	})
	return docs, ix
}

const newcomer = "newcomer"

// compare fails the test if the spec allows a call that the source policies deny. It also fails if the spec
// denies a plain call that the source policies allow and no note reports the loss. It tries at most budget
// calls.
func compare(t *testing.T, product string, files []spec.File, o importer.Options, r *importer.Result, budget int) tally {
	t.Helper()
	w := readWorld(t, files)
	original := map[string]func(*testing.T, *world, importer.Options) original{
		importer.Istio: readIstio, importer.NetworkPolicy: readNetworkPolicies, importer.Consul: readConsul,
	}[product](t, w, o)
	docs, ix := load(t, r)
	losses := lossesOf(r)
	exact := !losses.others
	routes, space, random := w.routes(docs, product), w.space(docs), rand.New(rand.NewPCG(1, 2))
	space.haveSubjects = o.HaveSubjects
	var sum tally
	for _, route := range routes {
		for c := range space.calls(route, max(budget/len(routes), 4), random) {
			decision := ix.Decide(c.request(docs))
			was, is := original.decide(c), decision.Allowed
			if decision.Reason == policy.ReasonToken {
				c.plain = false // the source product may ignore a JWT, and a note reports that ztmesh verifies all JWTs
			}
			if was == allowedByDefault && !o.DefaultAllow && !is {
				if exact && c.plain && !losses.byDefault {
					t.Fatalf("%v was allowed by default, and nothing says so\n%s\n%s", c, text(files), r.YAML())
				}
				continue
			}
			switch {
			case is && was == denied, is && was == allowedByDefault && !o.DefaultAllow:
				t.Fatalf("WIDER: %v is allowed now\n%s\n%s", c, text(files), r.YAML())
			case was == denied:
				sum.denied++
			case exact && c.plain && !is && (c.from.account != newcomer || !losses.future):
				t.Fatalf("%v is denied now, and no loss is listed\n%s\n%s", c, text(files), r.YAML())
			default:
				sum.add(tally{allowed: 1, kept: count(is), plain: count(c.plain), plainKept: count(c.plain && is)})
			}
		}
	}
	sum.exact = count(exact)
	return sum
}

// losses indicates which kinds of allowed calls an import reports as dropped.
type losses struct{ byDefault, future, others bool }

func lossesOf(r *importer.Result) losses {
	var l losses
	for _, n := range r.Notes {
		switch {
		case n.Effect != importer.LeftOut && n.Effect != importer.Narrowed:
		case strings.Contains(n.Fix, "--default-allow"):
			l.byDefault = true
		case strings.Contains(n.What, "future"):
			l.future = true
		default:
			l.others = true
		}
	}
	return l
}

func count(b bool) int {
	if b {
		return 1
	}
	return 0
}

func text(files []spec.File) string {
	var b strings.Builder
	for _, f := range files {
		fmt.Fprintf(&b, "-- %s --\n%s", f.Name, f.Content)
	}
	return b.String()
}

// routes returns one call from each pod to each port of each pod.
func (w *world) routes(docs []*spec.Document, product string) []call {
	var out []call
	for _, callee := range docs {
		for _, p := range callee.GetWorkload().GetServes() {
			for _, to := range w.podsOf(callee) {
				for _, caller := range docs {
					for _, from := range w.podsOf(caller) {
						// A NetworkPolicy selects future pods by label, which every import reports as a
						// difference.
						plain := !from.guessed && !to.guessed && (from.account != newcomer || product != importer.NetworkPolicy)
						out = append(out, call{from: from, to: to, caller: caller.Ref(), callee: callee.Ref(), port: p, plain: plain})
					}
				}
			}
		}
	}
	return out
}

// podsOf returns the pods that a Workload represents. If the input has no such pods, it returns one pod with
// the Workload's labels and several pods with additional labels that the policies select.
func (w *world) podsOf(d *spec.Document) []*pod {
	if d.GetWorkload() == nil {
		return nil
	}
	if pods, known := w.byWorkload[d.Ref()]; known {
		return pods
	}
	account := cmp.Or(d.GetWorkload().GetAttest().GetKubernetes().GetServiceAccount(), d.Ref().Name)
	var pods []*pod
	for _, p := range w.pods {
		if p.namespace == d.Ref().Namespace && (p.account == account || p.account == "default" && p.owner == account) {
			pods = append(pods, p)
		}
	}
	if pods == nil {
		p := pod{namespace: d.Ref().Namespace, account: account, labels: d.GetMetadata().GetLabels(), ports: map[string]uint32{}}
		for _, served := range d.GetWorkload().GetServes() {
			p.ports[served.GetName()] = served.GetPort()
		}
		pods = append(pods, &p)
		for _, more := range w.selectedLabels[:min(len(w.selectedLabels), 4)] {
			other := p
			other.labels, other.guessed = maps.Clone(more), true
			maps.Copy(other.labels, p.labels)
			pods = append(pods, &other)
		}
	}
	w.byWorkload[d.Ref()] = pods
	return pods
}

// request returns the call as the callee's proxy sees it in ztmesh.
func (c call) request(docs []*spec.Document) policy.Request {
	r := policy.Request{
		CallerID: "spiffe://mesh.example/ns/" + c.caller.Namespace + "/sa/" + c.caller.Name, Service: c.callee, Port: c.port.GetName(),
		Source: c.source, Time: time.Unix(2e9, 0), TCP: c.port.GetProtocol() == "tcp",
	}
	if r.TCP {
		return r // a TCP connection can carry any request
	}
	r.Method, r.Path = c.method, c.path
	for name, value := range c.headers {
		r.Headers = append(r.Headers, policy.Header{Name: name, Value: value})
	}
	if c.token == nil {
		return r
	}
	r.Token.State = policy.TokenInvalid
	for _, d := range docs {
		if p := d.GetIdentityProvider(); p != nil && !c.token.forged && p.GetIssuer() == c.token.claims["iss"] && c.token.isFor(p.GetAudiences()) {
			r.Token = policy.Token{State: policy.TokenValid, Provider: d.Ref().Name, Claims: c.token.claims}
		}
	}
	return r
}
