package plan

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// Requests is a set of requests whose decision changes. See policy.Change.
type Requests struct {
	Callers   []string `json:"callers"`             // workload names, or SPIFFE IDs in other trust domains
	Plaintext bool     `json:"plaintext,omitempty"` // the callers do not use TLS
	Gateway   bool     `json:"gateway,omitempty"`   // the callers are EdgeGateways
	Anonymous bool     `json:"anonymous,omitempty"` // some of the requests arrive through a gateway without a user
	OnRequest bool     `json:"onRequest,omitempty"` // the requests need an approval
	Service   string   `json:"service"`
	Port      string   `json:"port"`
	Protocol  string   `json:"protocol"`
	policy.Requests
	By     []string `json:"by"`               // the grants or Exceptions that allow, or allowed, the requests
	Blocks []Block  `json:"blocks,omitempty"` // the Blocks that deny, or denied, the requests
	May    bool     `json:"may"`
	// Overlaps is true if the set may share requests with other sets of the same port.
	Overlaps bool    `json:"overlaps,omitempty"`
	Words    Words   `json:"words"`
	Witness  Witness `json:"witness"`
	// Public is set if the set describes requests as clients send them to a gateway, before a route changes them.
	Public *Public `json:"public,omitempty"`
	// Moved is set if the set describes calls to a Service that a ServiceRoute sends to other workloads.
	Moved *Moved `json:"moved,omitempty"`
	// Published lists the requests to public URLs whose verdict changes with this set's. It is nil unless the set describes
	// what an HTTP port allows from gateways.
	Published []Requests `json:"published,omitzero"`
	// PublishedIncomplete is true if Published omits the URLs of an unchanged route that was too large to compare.
	PublishedIncomplete bool `json:"publishedIncomplete,omitempty"`

	webSockets bool // the port accepts WebSocket upgrades
	repeats    bool // the set has the same long list of exceptions as the previous set
}

// Words is a human-readable description of a set of requests.
type Words struct {
	Callers    []string `json:"callers"`              // "shop/web", "all 12 workloads of namespace bank"
	Requests   string   `json:"requests"`             // "GET, POST /orders/**"
	Conditions []string `json:"conditions,omitempty"` // all conditions must be met
	Exceptions []string `json:"exceptions,omitempty"`
}

// addRequests adds two things to the plan: the changed sets of requests, and the ports that lose their last
// caller. If fixedTime is true, every example request includes its time.
func (p *Plan) addRequests(changes []policy.Change, before, after *census, fixedTime bool) {
	now := p.At
	if fixedTime {
		now = time.Time{}
	}
	closed := map[string]bool{}
	for _, c := range changes {
		if c.Allowed {
			p.Allowed = appendSet(p.Allowed, newRequests(c, after, now))
			continue
		}
		p.Denied = appendSet(p.Denied, newRequests(c, before, now))
		if name := c.Service.String() + ":" + c.Port; !closed[name] && c.Public == nil && c.Moved == nil {
			closed[name] = true
			if hasPort(after.Index, c.Service, c.Port) && !after.HasCallers(c.Service, c.Port, p.At) {
				p.Uncalled = append(p.Uncalled, name)
			}
		}
	}
}

// maxRepeated is the length of the longest list of exceptions that the words of consecutive sets repeat.
const maxRepeated = 8

// appendSet sets the words of r and appends it to a list of sets.
func appendSet(sets []Requests, r Requests) []Requests {
	sameClause := func(a, b policy.Clause) bool {
		return a.Field == b.Field && a.Name == b.Name && a.Not == b.Not && a.Side == b.Side && slices.Equal(a.Values, b.Values)
	}
	if len(sets) > 0 && len(r.Except) > maxRepeated {
		r.repeats = slices.EqualFunc(sets[len(sets)-1].Except, r.Except, func(a, b policy.Match) bool { return slices.EqualFunc(a, b, sameClause) })
	}
	r.Words, _ = r.ShortWords(math.MaxInt)
	return append(sets, r)
}

func hasPort(ix *policy.Index, ref spec.Ref, port string) bool {
	if _, external := ix.External(ref); external {
		return port == spec.ExternalPort
	}
	w, ok := ix.Workload(ref)
	return ok && slices.ContainsFunc(w.Ports, func(p policy.Port) bool { return p.Name == port })
}

// newRequests converts a policy change to a Requests value. The census must describe the spec that allows the
// requests, because it supplies the caller names. That spec is the new one for newly allowed requests, and
// the old one for newly denied requests.
func newRequests(c policy.Change, of *census, now time.Time) Requests {
	r := Requests{
		Callers: make([]string, 0, len(c.Callers)), Plaintext: c.Callers == nil, Service: c.Service.String(), Port: c.Port, Protocol: c.Protocol,
		Requests: c.Requests, By: c.By, May: c.May, Overlaps: c.Overlaps, Witness: newWitness(c, of.Index, now), Public: newPublic(c),
		Gateway: c.Gateway, Anonymous: c.Anonymous(), OnRequest: c.NeedsApproval(), PublishedIncomplete: c.PublishedIncomplete,
	}
	r.Moved = newMoved(c.Moved)
	for _, id := range c.Callers {
		r.Callers = append(r.Callers, of.caller(id).name)
	}
	slices.Sort(r.Callers)
	r.Words.Callers = of.summarize(c.Callers)
	if c.Service == (spec.Ref{}) {
		r.Service = ""
	}
	if c.Gateway && c.Public == nil && c.Protocol != policy.TCP {
		r.Published = []Requests{}
	}
	for _, public := range c.Published {
		r.Published = appendSet(r.Published, newRequests(public, of, now))
	}
	r.webSockets = of.acceptsWebSockets(c.Service, c.Port) || c.Public != nil && slices.ContainsFunc(c.Public.Backends, func(backend string) bool {
		service, port, _ := spec.ParseServicePort(backend, "")
		return of.acceptsWebSockets(service, port)
	})
	return r
}

// acceptsWebSockets reports whether an external service, or a port of a workload or of any workload of a Service, accepts
// WebSocket upgrades.
func (c *census) acceptsWebSockets(service spec.Ref, port string) bool {
	if e, ok := c.External(service); ok {
		return e.Protocol == policy.HTTP
	}
	return slices.ContainsFunc(c.Resolve(service), func(ref spec.Ref) bool {
		w, _ := c.Workload(ref)
		return w != nil && slices.ContainsFunc(w.Ports, func(p policy.Port) bool { return p.Name == port && p.WebSocket })
	})
}

// ShortWords is like Words, but truncates each list of methods, paths, or other values to about the given
// number of bytes. A list is truncated only between values, and then ends with the number of omitted values.
// The second result is the total number of omitted values.
func (r Requests) ShortWords(limit int) (w Words, omitted int) {
	shorten := func(m policy.Match) policy.Match {
		m = slices.Clone(m)
		for i, c := range m {
			size := 0
			for n, v := range c.Values {
				if size += len(v) + len(" or "); size > limit && n > 0 {
					m[i].Values = append(c.Values[:n:n], fmt.Sprintf("… (%d more)", len(c.Values)-n))
					omitted += len(c.Values) - n
					break
				}
			}
		}
		return m
	}
	w.Callers = r.Words.Callers
	where, urls := r.Public.cutURLs(shorten(r.Where))
	clauses := len(where)
	where = slices.DeleteFunc(where, func(c policy.Clause) bool { return c.Field == policy.FieldUpgrade && c.Not })
	switch w.Requests, w.Conditions = describe(where, r.Protocol); {
	case r.Protocol == policy.TCP:
		w.Requests = "any connection"
	case w.Requests == "" && r.webSockets && len(where) < clauses:
		w.Requests = "any request except WebSockets"
	case w.Requests == "":
		w.Requests = "any request"
	}
	if w.Requests += urls; r.repeats {
		w.Exceptions = []string{fmt.Sprintf("the same %d exclusions as in the previous set", len(r.Except))}
		return w, omitted
	}
	for _, x := range r.Except {
		text, conditions := describe(shorten(x), r.Protocol)
		if conditions != nil {
			text = strings.TrimSpace(text + " if " + strings.Join(conditions, " and "))
		}
		w.Exceptions = append(w.Exceptions, text)
	}
	return w, omitted
}

// callerName returns the workload name for a SPIFFE ID in the mesh's trust domain. An ID in any other trust
// domain, including an alias, is returned unchanged.
func callerName(ix *policy.Index, id string) string {
	if ref, ok := ix.WorkloadOf(id); ok && id == policy.ID(ix.TrustDomain(), ref) {
		return ref.String()
	}
	return id
}

// describe formats the methods and paths of a match in request syntax, and returns the remaining clauses as
// conditions.
func describe(m policy.Match, protocol string) (request string, conditions []string) {
	var methods, paths, anyCase, side string
	webSocket, calls := false, false
	for _, c := range m {
		isMethod := c.Field == policy.FieldMethod || c.Field == policy.FieldMethodAnyCase
		isPath := c.Field == policy.FieldPath || c.Field == policy.FieldRoutePath || c.Field == policy.FieldCleanPath || c.Field == policy.FieldPathAnyCase
		switch {
		case !c.Not && c.Field == policy.FieldUpgrade:
			webSocket = true
		case !c.Not && isMethod && methods == "":
			methods = strings.Join(c.Values, ", ")
		case !c.Not && isPath && paths == "":
			paths, side = strings.Join(c.Values, ", "), c.SideNote()
			if calls = protocol == policy.GRPC && c.Field == policy.FieldPathAnyCase; calls { // gRPC methods from an except entry
				paths = strings.ReplaceAll(paths, "/**", "")
			}
		default:
			conditions = append(conditions, c.String())
			continue
		}
		if c.Field == policy.FieldMethodAnyCase || c.Field == policy.FieldPathAnyCase {
			anyCase = " (in any letter case)"
		} else if c.Field == policy.FieldCleanPath {
			anyCase = " (also with // or ; parameters)"
		}
	}
	switch {
	case webSocket:
		methods = "WebSocket"
	case protocol == policy.GRPC && paths != "" && (methods == "POST" || calls && methods == ""):
		methods, paths = "gRPC", strings.ReplaceAll(paths[1:], ", /", ", ")
	}
	return strings.TrimSpace(methods+" "+paths) + side + anyCase, conditions
}

// census counts the workloads of a spec, in total and by namespace.
type census struct {
	*policy.Index
	all         int
	inNamespace map[string]int
	callers     map[string]*namedCaller // the cache of the caller method
}

// namedCaller describes the holder of a SPIFFE ID.
type namedCaller struct {
	name         string // see callerName
	ref          spec.Ref
	own, gateway bool // whether the ID belongs to a workload of this mesh, and whether that is a gateway
}

// The caller method describes an ID. It caches the results, because a wide grant has the same callers at every port.
func (c *census) caller(id string) *namedCaller {
	n := c.callers[id]
	if n == nil {
		ref, own := c.WorkloadOf(id)
		n = &namedCaller{callerName(c.Index, id), ref, own, own && c.IsGateway(ref)}
		c.callers[id] = n
	}
	return n
}

func newCensus(ix *policy.Index) *census {
	c := &census{Index: ix, inNamespace: map[string]int{}, callers: map[string]*namedCaller{}}
	ix.Workloads(func(w *policy.Workload) bool {
		c.all++
		c.inNamespace[w.Ref.Namespace]++
		return true
	})
	return c
}

// minGroup is the minimum number of workloads that a summary abbreviates as a whole namespace or as the
// entire mesh.
const minGroup = 4

// summarize returns a short description of the callers. A workload's name also covers its IDs under trust
// domain aliases.
func (c *census) summarize(ids []string) []string {
	if ids == nil {
		return []string{"callers without TLS"}
	}
	var out []string
	named, inNamespace, whole := make(map[spec.Ref]bool, len(ids)), map[string]int{}, map[string]bool{}
	for _, id := range ids {
		if n := c.caller(id); n.name != id {
			named[n.ref] = true
			inNamespace[n.ref.Namespace]++
		}
	}
	for _, id := range ids {
		switch n := c.caller(id); {
		case n.name == id && (!n.own || !named[n.ref]):
			out = append(out, id)
		case n.gateway:
			out = append(out, "gateway "+n.ref.String())
		case whole[n.ref.Namespace]:
		case len(named) == c.all && c.all >= minGroup:
			out, whole[n.ref.Namespace] = append(out, fmt.Sprintf("all %d workloads", c.all)), true
		case inNamespace[n.ref.Namespace] == c.inNamespace[n.ref.Namespace] && inNamespace[n.ref.Namespace] >= minGroup:
			out, whole[n.ref.Namespace] = append(out, fmt.Sprintf("all %d workloads of namespace %s", inNamespace[n.ref.Namespace], n.ref.Namespace)), true
		default:
			out = append(out, n.ref.String())
		}
	}
	slices.Sort(out)
	return slices.Compact(out)
}
