package policy_test

import (
	"cmp"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/internal/zttest/reqgen"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// literal is a test oracle that evaluates documents directly, without package policy. It ignores some
// conditions, so it may consider a denied request to be allowed.
type literal struct {
	docs map[spec.Key]*spec.Document
	mesh *ztv1.Mesh
}

func newLiteral(docs []*spec.Document) literal {
	l := literal{docs: map[spec.Key]*spec.Document{}, mesh: &ztv1.Mesh{}}
	for _, d := range docs {
		l.docs[d.Key()] = d
		if d.GetMesh() != nil {
			l.mesh = d.GetMesh()
		}
	}
	return l
}

func (l literal) get(kind string, ref spec.Ref) *ztv1.Document {
	if d := l.docs[spec.Key{Kind: kind, Namespace: ref.Namespace, Name: ref.Name}]; d != nil {
		return d.Document
	}
	return nil
}

// workload returns the workload that a SPIFFE ID identifies, and reports whether the ID belongs to this mesh.
func (l literal) workload(id string) (spec.Ref, bool) {
	for _, domain := range append([]string{specgen.TrustDomain}, l.mesh.GetTrustDomainAliases()...) {
		if rest, ok := strings.CutPrefix(id, "spiffe://"+domain+"/ns/"); ok {
			ns, name, ok := strings.Cut(rest, "/sa/")
			return spec.Ref{Namespace: ns, Name: name}, ok
		}
	}
	return spec.Ref{}, false
}

// hasRef reports whether a list of references, resolved in namespace, contains ref.
func hasRef(list []string, namespace string, ref spec.Ref) bool {
	return slices.ContainsFunc(list, func(s string) bool {
		named, err := spec.ParseRef(s, namespace)
		return err == nil && named == ref
	})
}

// from reports whether the identity id may match the callers in from.
func (l literal) from(from *ztv1.Caller, namespace, id string) bool {
	ref, own := l.workload(id)
	if own && l.get(spec.KindEdgeGateway, ref) != nil {
		return hasRef(from.GetGateways(), namespace, ref)
	}
	if slices.Contains(from.GetSpiffeIds(), id) {
		return true
	}
	if !own {
		return false
	}
	if l.get(spec.KindWorkload, ref) == nil {
		return false
	}
	return from.GetAnyWorkload() || slices.Contains(from.GetNamespaces(), ref.Namespace) || hasRef(from.GetWorkloads(), namespace, ref) ||
		slices.Contains(from.GetSpiffeIds(), policy.ID(specgen.TrustDomain, ref)) ||
		slices.ContainsFunc(l.mesh.GetTrustDomainAliases(), func(alias string) bool { return slices.Contains(from.GetSpiffeIds(), policy.ID(alias, ref)) }) ||
		slices.ContainsFunc(from.GetSegments(), func(name string) bool {
			s := l.get(spec.KindSegment, spec.Ref{Namespace: spec.MeshNamespace, Name: name}).GetSegment()
			return slices.Contains(s.GetNamespaces(), ref.Namespace) || hasRef(s.GetWorkloads(), "", ref)
		})
}

// reaches reports whether requests to name may arrive at ref.
func (l literal) reaches(name, ref spec.Ref) bool {
	return name == ref || hasRef(l.get(spec.KindService, name).GetService().GetWorkloads(), name.Namespace, ref)
}

// to reports whether a grant in the given namespace may target ref.
func (l literal) to(to *ztv1.Target, namespace string, ref spec.Ref) bool {
	if namespace == spec.MeshNamespace {
		return to.GetAllServices() || slices.Contains(to.GetNamespaces(), ref.Namespace)
	}
	return namespace == ref.Namespace && slices.ContainsFunc(to.GetServices(), func(s string) bool {
		name, err := spec.ParseRef(s, namespace)
		return err == nil && l.reaches(name, ref)
	})
}

// whyNot returns the reason why a grant cannot allow r, or "" if it might allow r.
func (l literal) whyNot(d *ztv1.Document, r policy.Request) string {
	g, ns := d.GetGrant(), d.GetMetadata().GetNamespace()
	when := g.GetWhen()
	switch {
	case g == nil:
		return "it does not exist"
	case g.GetMode() == "shadow":
		return "it is in mode shadow"
	case g.GetOnRequest() != nil:
		return "it needs an approval"
	case !l.from(g.GetFrom(), ns, r.CallerID):
		return "it is for another caller"
	case !l.to(g.GetTo(), ns, r.Service):
		return "it is for another service"
	case r.Port != "" && g.GetTo().GetPorts() != nil && !slices.Contains(g.GetTo().GetPorts(), r.Port):
		return "it is for another port"
	case g.GetUntil() != nil && !r.Time.Before(g.GetUntil().AsTime()):
		return "it has expired"
	case (len(g.GetTo().GetUpgrades()) > 0) != (r.Upgrade != ""):
		return "only one of them is about an upgrade"
	case (len(when.GetWindows()) > 0 || g.GetUntil() != nil) && r.Time.IsZero():
		return "it depends on the time, and the request has none"
	}
	if u := g.GetFrom().GetUsers(); u != nil {
		provider := l.get(spec.KindIdentityProvider, spec.Ref{Namespace: spec.MeshNamespace, Name: u.GetProvider()}).GetIdentityProvider()
		sub, _ := r.Token.Claims[cmp.Or(provider.GetSubjectClaim(), "sub")].(string)
		if r.Token.State != policy.TokenValid || r.Token.Provider != u.GetProvider() || u.GetSubjects() != nil && !slices.Contains(u.GetSubjects(), sub) {
			return "it is for another user"
		}
	}
	for name := range when.GetHeaders() {
		if !slices.ContainsFunc(r.Headers, func(h policy.Header) bool { return h.Name == name }) {
			return "it needs a header"
		}
	}
	if methods := g.GetTo().GetMethods(); methods != nil && !slices.Contains(methods, r.Method) && r.Method != "POST" {
		return "it is for another method"
	}
	return ""
}

// whyBlocked returns the reason why a Block must deny r, or "" if it might not deny r.
func (l literal) whyBlocked(d *spec.Document, r policy.Request) string {
	b, ns := d.GetBlock(), d.Ref().Namespace
	if b == nil || b.GetUntil() != nil && !r.Time.Before(b.GetUntil().AsTime()) {
		return ""
	}
	ref, own := l.workload(r.CallerID)
	inScope := ns == spec.MeshNamespace || ns == r.Service.Namespace || own && ref.Namespace == ns
	to := len(b.GetServices()) == 0 || slices.ContainsFunc(b.GetServices(), func(s string) bool {
		name, err := spec.ParseRef(s, ns)
		// A name shared by a Service and a Workload that serves ports is ambiguous and matches nothing.
		return err == nil && (name == r.Service && l.get(spec.KindService, name) == nil)
	})
	from := own && (slices.Contains(b.GetNamespaces(), ref.Namespace) || hasRef(b.GetWorkloads(), ns, ref)) ||
		slices.Contains(b.GetSpiffeIds(), r.CallerID) && (own || ns == spec.MeshNamespace || ns == r.Service.Namespace)
	if inScope && to && from {
		return "it is blocked by " + d.Key().String()
	}
	return ""
}

// TestDecideIsTotal checks that every request gets a decision with a reason, whether or not the spec is
// valid. If a request is allowed, the test oracle must accept its grants and must find no Block that denies
// it.
func TestDecideIsTotal(t *testing.T) {
	allowed, blocked := 0, 0
	rapidtest.CheckUntil(t, func() bool { return allowed > 0 && blocked > 0 }, func(t *rapid.T) {
		docs := specgen.Any(t)
		ix, simple := policy.New(specgen.TrustDomain, docs), newLiteral(docs)
		requests := reqgen.New(specgen.TrustDomain, docs)
		services := requests.Services()
		if len(services) == 0 {
			return
		}
		for range 8 {
			random := func(n int) int { return rapid.IntRange(0, n-1).Draw(t, "random") }
			made, ok := requests.To(random, rapid.SampledFrom(services).Draw(t, "service"))
			if !ok {
				continue
			}
			r := made.Request
			if random(10) == 9 {
				r.Path, r.Method, r.Authority = rapid.String().Draw(t, "path"), rapid.String().Draw(t, "method"), rapid.String().Draw(t, "authority")
				r.CallerID = rapid.String().Draw(t, "caller")
			}
			d := ix.Decide(r)
			if (len(d.Hints) == 0) != d.Allowed || len(d.Hints) > 3 || (d.Grants != nil) != strings.HasPrefix(d.Reason, "grant:") {
				t.Fatalf("%+v: %+v", r, d)
			}
			if !consistent(d) {
				t.Fatalf("%+v: the reason does not fit: %+v", r, d)
			}
			if !d.Allowed {
				blocked += len(d.Blocks)
				continue
			}
			allowed++
			for _, g := range d.Grants {
				if why := simple.whyNot(simple.get(spec.KindGrant, g), r); why != "" {
					t.Fatalf("%+v: allowed by %s, but %s", r, g, why)
				}
			}
			for _, doc := range docs {
				if why := simple.whyBlocked(doc, r); why != "" && !r.Plaintext {
					t.Fatalf("%+v: %+v, but %s", r, d, why)
				}
			}
		}
	})
	if allowed == 0 || blocked == 0 {
		t.Errorf("%d requests were allowed, %d blocked", allowed, blocked)
	}
}

// consistent reports whether the reason of a decision agrees with its other fields.
func consistent(d policy.Decision) bool {
	kind, ref, named := strings.Cut(d.Reason, ":")
	switch kind {
	case policy.ReasonTransport, policy.ReasonForm, policy.ReasonHost, policy.ReasonToken, policy.ReasonDefault:
		return !d.Allowed && !named
	case policy.ReasonHealth:
		return d.Allowed && !named
	case "block":
		return !d.Allowed && ref == d.Blocks[0].String()
	case "external":
		return !d.Allowed && ref == d.Asks.String()
	case "exception":
		return d.Allowed
	case "grant":
		return d.Allowed && ref == d.Grants[0].String()
	}
	return false
}

// TestBlocksOnlyDeny checks that adding a Block never allows a request that was denied (CVE-2021-36213), and
// that a decision names the Block that denied it. Blocks of users are exempt, because they can also cause
// proxies to verify JWTs.
func TestBlocksOnlyDeny(t *testing.T) {
	rapidtest.Check(t, func(t *rapid.T) {
		docs := specgen.Any(t)
		ix := policy.New(specgen.TrustDomain, docs)
		bare, users := ix, false
		for _, d := range docs {
			if d.GetBlock() != nil {
				users = users || d.GetBlock().GetUsers() != nil
				bare = bare.With(nil, []spec.Key{d.Key()})
			}
		}
		requests := reqgen.New(specgen.TrustDomain, docs)
		services := requests.Services()
		if len(services) == 0 {
			return
		}
		random := func(n int) int { return rapid.IntRange(0, n-1).Draw(t, "random") }
		for range 4 {
			made, ok := requests.To(random, rapid.SampledFrom(services).Draw(t, "service"))
			if !ok {
				continue
			}
			with, without := ix.Decide(made.Request), bare.Decide(made.Request)
			if with.Allowed && !without.Allowed || !users && without.Allowed && !with.Allowed && with.Blocks == nil {
				t.Fatalf("%+v: %+v with Blocks, %+v without", made.Request, with, without)
			}
		}
	})
}

// TestNoTimeNoCondition checks that a request without a time fails every time condition, even one that is
// always true.
func TestNoTimeNoCondition(t *testing.T) {
	ix := policy.New("shop.example", parse(t, shop+`---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: for-ever}
spec:
  from: {workloads: [web]}
  to: {services: [orders], paths: [/t]}
  when: {windows: [{zone: UTC, start: "00:00", end: "24:00"}]}
`))
	r := policy.Request{CallerID: "spiffe://shop.example/ns/shop/sa/web", Service: spec.Ref{Namespace: "shop", Name: "orders"}, Method: "GET", Path: "/t"}
	if d := ix.Decide(r); d.Allowed {
		t.Errorf("got %+v", d)
	}
	r.Time = time.Unix(0, 0)
	if d := ix.Decide(r); !d.Allowed {
		t.Errorf("got %+v", d)
	}
}

// TestDecideAgreesWithRules checks that Decide, Admits, Callers and Destinations do not contradict each
// other.
func TestDecideAgreesWithRules(t *testing.T) {
	rapidtest.Check(t, func(t *rapid.T) {
		ix := policy.New(specgen.TrustDomain, specgen.Any(t))
		ix.Workloads(func(caller *policy.Workload) bool {
			destinations := ix.Destinations(caller.Ref)
			ix.Workloads(func(w *policy.Workload) bool {
				for _, p := range w.Ports {
					admitted := slices.Contains(ix.Callers(ix.Rules(w.Ref, p.Name)), caller.ID)
					reachable := slices.ContainsFunc(destinations, func(d policy.Destination) bool {
						return d.Service == w.Ref && d.Port.Name == p.Name && d.ID == w.ID
					})
					if admitted != reachable || ix.Admits(w.Ref, p.Name, caller.ID, noon) && !admitted {
						t.Fatalf("%s -> %s:%s: gate %v, destination %v", caller.Ref, w.Ref, p.Name, admitted, reachable)
					}
					for _, method := range []string{"GET", "POST"} {
						for _, path := range []string{"/", "/a/b", "/s.S/Get"} {
							r := policy.Request{CallerID: caller.ID, Service: w.Ref, Port: p.Name, Method: method, Path: path, TCP: p.Protocol == policy.TCP}
							d := ix.Decide(r)
							if d.Allowed && !admitted || d.Allowed != (len(d.Grants) > 0) || d.Allowed == (len(d.Hints) > 0) {
								t.Fatalf("%+v: gate %v, %+v", r, admitted, d)
							}
						}
					}
				}
				return true
			})
			return true
		})
	})
}
