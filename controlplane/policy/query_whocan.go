package policy

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// WhoCan returns the callers that may send a request at the given time, with the grants and conditions that
// apply. The request uses the syntax of spec.ParseRequest. As in grants, "*" in the path matches any segment
// and a final "**" matches the rest. Paths with encoded slashes are considered only if the request contains
// an encoded slash. A service name alone means any request to that service.
//
// WhoCan is consistent with the Can function. If Can allows a caller's request, WhoCan lists that caller with
// the All field set. Conversely, if WhoCan lists a caller with the All field set and no conditions, Can
// allows the request. For a Service with a ServiceRoute, the All field considers only the workloads that receive each
// request, but the grants of all workloads are listed, because callers can also call them directly.
//
// WhoCan takes about a second in a large mesh. To make it cancelable, pass a function such as a context's Err
// method as the last argument. WhoCan calls that function periodically and stops if it returns an error.
func WhoCan(ix *Index, namespace, request string, now time.Time, ended func() error) (*ztv1.WhoCanResponse, error) {
	q, err := newQuery(namespace, request)
	if err != nil {
		return nil, err
	}
	q.Port = ix.PortName(q.Service, q.Port)
	resp := &ztv1.WhoCanResponse{}
	ports, why := ix.portsAsked(q, now)
	if why != "" {
		resp.Hints = []string{why}
		return resp, nil
	}
	callers := map[string]*callerWays{}
	for i, at := range ports {
		if err := ended(); err != nil {
			return nil, err
		}
		blocked, err := ix.addCallersAt(q, at, i, callers, now)
		if err != nil {
			return nil, err
		}
		resp.Blocked = append(resp.Blocked, blocked...)
	}
	for name, c := range callers {
		if err := ended(); err != nil {
			return nil, err
		}
		a, err := c.access(ix, q, ports)
		if err != nil {
			return nil, err
		}
		a.Caller = name
		resp.Callers = append(resp.Callers, a)
	}
	slices.SortFunc(resp.Callers, func(a, b *ztv1.CallerAccess) int { return cmp.Compare(a.Caller, b.Caller) })
	sortBlocked(resp.Blocked)
	if resp.Callers == nil && resp.Blocked == nil {
		resp.Hints = []string{fmt.Sprintf("no grant allows this request to %s", q.Service)}
		if wasAmbiguous(q.path) {
			resp.Hints = []string{ambiguousHint(q.Path)}
		}
	}
	return resp, nil
}

// query is the set of requests passed to WhoCan.
type query struct {
	spec.Request
	anyRequest    bool                         // every request to the service
	pattern       bool                         // the path contains a wildcard
	path, decoded string                       // see matchedPath
	gaps          map[string]gap               // cached by port and rules
	routes        map[servicePort]*routedQuery // the cache of the routed method
}

// gap is an example request that matches a query but is not allowed by a set of rules. The found field is
// false if the rules allow every request that matches the query.
type gap struct {
	example
	found bool
}

func newQuery(namespace, text string) (*query, error) {
	if !strings.Contains(text, " ") {
		service, port, err := spec.ParseServicePort(text, namespace)
		if err != nil {
			return nil, fmt.Errorf("request: %w", err)
		}
		return &query{Request: spec.Request{Service: service, Port: port}, anyRequest: true, gaps: map[string]gap{}}, nil
	}
	call, everyCall := strings.CutSuffix(text, "/*")
	if everyCall = everyCall && strings.HasPrefix(text, "GRPC "); everyCall {
		text = call + "/Any"
	}
	words, err := spec.ParseRequest(text, namespace)
	if err != nil {
		return nil, fmt.Errorf("request: %w", err)
	}
	if everyCall {
		words.Path = strings.TrimSuffix(words.Path, "Any") + anySegment
	}
	q := &query{Request: words, gaps: map[string]gap{}}
	if q.TCP {
		return q, nil
	}
	path, _, _ := strings.Cut(q.Path, "?")
	segments := strings.Split(path, "/")
	for i, s := range segments {
		switch _, named := placeholder(s); {
		case named:
			segments[i] = anySegment
		case s == anyRest && i == len(segments)-1, s == anySegment:
		case strings.Contains(s, "*"):
			return nil, fmt.Errorf(`request: invalid path segment %q: "*" must be an entire segment, and "**" must be the entire last segment`, s)
		default:
			continue
		}
		q.pattern = true
	}
	if q.pattern {
		q.Path = strings.Join(segments, "/")
	}
	q.path, q.decoded, _ = matchedPath(q.Path) // whyMalformed reports an invalid path
	return q, nil
}

// portsAsked returns the ports that evaluate the requests in q. If those requests are denied for every
// caller, it also returns the reason.
func (ix *Index) portsAsked(q *query, now time.Time) (out []guardedPort, why string) {
	refs := ix.Resolve(q.Service)
	if refs == nil {
		return nil, ix.whyNotEvaluated(q.Service)
	}
	for _, ref := range refs {
		var doors []guardedPort
		if e, ok := ix.externalService(ref); ok {
			d, why := ix.guardedExternal(e, now)
			if why == "" && q.Port != "" && q.Port != spec.ExternalPort {
				why = fmt.Sprintf("%s is an external service, and its only port is named %s", ref, spec.ExternalPort)
			}
			if why != "" {
				return nil, why
			}
			if q.TCP && e.external.Protocol != TCP {
				if d, ok = d.forConnections(); !ok {
					return nil, needsPlainRequests(e.external)
				}
			}
			doors = []guardedPort{d}
		} else if s, ok := ix.callee(ref); ok {
			ports := s.workload.Ports
			if !q.anyRequest || q.Port != "" {
				p, why := choosePort(s.workload, q.Port)
				if p == nil {
					return nil, why
				}
				ports = []Port{*p}
			}
			for i := range ports {
				doors = append(doors, ix.guardedPortOf(s, &ports[i], now))
			}
		}
		for _, d := range doors {
			if why := ix.whyMalformed(q, d); why != "" {
				return nil, why
			}
		}
		out = append(out, doors...)
	}
	if out == nil {
		return nil, fmt.Sprintf("%s does not serve any ports", q.Service)
	}
	return out, ""
}

// whyMalformed returns the reason why a port denies the requests in q regardless of the caller. It returns ""
// if the port accepts the form of those requests.
func (ix *Index) whyMalformed(q *query, d guardedPort) string {
	if q.anyRequest {
		return ""
	}
	e := evaluation{index: ix, target: target{ref: d.ref}, port: d.port, acceptedHosts: d.hosts, request: Request{TCP: q.TCP, Method: q.Method, Path: q.Path, Upgrade: q.Upgrade}}
	if !q.pattern && d.port.refusesSlash(q.path, q.decoded) && slices.ContainsFunc(d.rules, func(r Rule) bool {
		return slices.ContainsFunc(r.Callers.Gateways, func(g spec.Ref) bool { return ix.hostsForQuery(q, g, &d, &r) != nil })
	}) {
		lenient := *d.port // addCallersAt lists only those gateways
		lenient.EncodedSlashes, e.port = true, &lenient
	}
	denied := e.checkWellFormed()
	if wasAmbiguous(q.path) && (q.pattern || d.asksAuthorizer) {
		return ambiguousHint(q.Path)
	}
	if denied == nil && !q.health() {
		denied = e.checkMethod()
	}
	if denied == nil {
		return ""
	}
	return strings.Join(denied.Hints, "; ")
}

// health reports whether q is a health check, which the workload's proxy responds to directly.
func (q *query) health() bool { return q.Path == HealthPath && q.Upgrade == "" }

// narrow returns r with only the userPaths that are relevant to the requests in q.
func (q *query) narrow(r Rule) (Rule, error) {
	switch {
	case q.anyRequest:
		return r, nil
	case q.pattern:
		return r.forPattern(newPath(q.path))
	}
	return r.forPath(q.path, q.decoded), nil
}

// allowedBy returns two results: whether a rule allows any request in q, and whether it allows every request
// in q.
func (q *query) allowedBy(at evaluatedPort, r Rule) (some, all bool, err error) {
	switch {
	case at.port.Protocol == TCP:
		return true, true, nil
	case q.anyRequest:
		return true, r.Upgrades == nil && r.Methods == nil && r.Except == nil && (r.Paths == nil || slices.Contains(r.Paths, Path{"/", Rest})), nil
	case r.Paths != nil && len(r.Paths) == 0: // narrow removed every path
		return false, false, nil
	case !q.pattern:
		all = r.allows(&Request{Method: q.Method, Upgrade: q.Upgrade}, q.path, q.decoded)
		return all, all, nil
	case !r.upgrade(&Request{Method: q.Method, Upgrade: q.Upgrade}), !r.method(q.Method):
		return false, false, nil
	case r.Except != nil:
		if _, some, err = q.statement().commonRequest(at, r); !some || err != nil {
			return false, false, err
		}
		_, open, err := q.statement().gap(at, []Rule{r})
		return true, !open, err
	}
	asked := newPath(q.path)
	if !slices.ContainsFunc(anyPath(r.Paths), asked.Intersects) {
		return false, false, nil
	}
	_, open, err := uncovered(asked, anyPath(r.Paths))
	return true, !open, err
}

// statement converts q to an Assertion statement, so that path patterns can be compared as sets.
func (q *query) statement() *statement {
	s := &statement{effort: newEffort(spec.MeshNamespace), upgrade: q.Upgrade != "", parts: []requestSet{{}}}
	if q.pattern {
		s.parts = []requestSet{{methods: []string{q.Method}, paths: []Path{newPath(q.path)}}}
	}
	return s
}

// A way is one reason why a caller may send some of the requests in a WhoCan query. The reason is a grant's
// rule, an Exception, or the built-in permission for health checks.
type way struct {
	port   int
	rule   Rule // empty for an Exception and for health checks
	access *ztv1.Access
}

type callerWays struct {
	ways    []way
	caller  *principal // nil for plaintext callers
	gateway bool
}

// addCallersAt finds the callers that one port allows to send any of the requests in q, and adds them to the
// given map. A caller that has a grant but is denied by a Block is returned instead of being added.
func (ix *Index) addCallersAt(q *query, at guardedPort, port int, callers map[string]*callerWays, now time.Time) ([]*ztv1.BlockedAccess, error) {
	var blocked []*ztv1.BlockedAccess
	listed := map[string]bool{} // callers already reported as blocked or as allowed to send health checks
	add := func(name string, p *principal, r Rule, a *ztv1.Access) {
		var hosts []string
		switch slash := at.port.refusesSlash(q.path, q.decoded); {
		case p == nil || !p.gateway:
			if slash {
				return
			}
		case slash || wasAmbiguous(q.path):
			if hosts = ix.hostsForQuery(q, p.workload, &at, &r); hosts == nil {
				return
			}
		default:
			hosts = ix.hostsThrough(p.workload, &at, &r)
		}
		if b, is := at.blockOf(p); is {
			if !listed[name] {
				blocked = append(blocked, at.blocked(name, b))
			}
			listed[name] = true
			return
		}
		if callers[name] == nil {
			callers[name] = &callerWays{caller: p, gateway: p != nil && p.gateway}
		}
		if callers[name].gateway {
			a = proto.CloneOf(a)
			a.Hosts = hosts
		}
		callers[name].ways = append(callers[name].ways, way{port, r, a})
	}
	for _, r := range at.rules {
		if q.health() && at.external == nil {
			for _, p := range ix.expand(r.Callers) {
				if name := p.String(); !listed[name] {
					add(name, &p, Rule{}, &ztv1.Access{Reason: ReasonHealth, Service: at.ref.String(), Port: at.port.Name, Protocol: at.port.Protocol, All: true})
					listed[name] = true
				}
			}
			continue
		}
		asked, err := q.narrow(r)
		if err != nil {
			return nil, at.named(err)
		}
		anyUser := asked.forAnyUser()
		some, all, err := q.allowedBy(at.evaluatedPort, anyUser)
		if err != nil {
			return nil, at.named(err)
		}
		if !some || r.expired(now) {
			continue
		}
		r.PathClaims = asked.PathClaims // only these claims are conditions on the queried requests
		a := at.access(r)
		a.All = all
		for _, p := range ix.expand(r.Callers) {
			if at.external != nil && ix.hostsAt(p, &at) == nil {
				continue
			}
			add(p.String(), &p, anyUser, a)
		}
	}
	if (q.Upgrade == "" || at.port.WebSocket) && !wasAmbiguous(q.path) {
		for _, e := range at.plaintext {
			add("", nil, Rule{}, at.byException(e, q.health()))
		}
	}
	return blocked, nil
}

// access summarizes the requests that a caller may send.
func (c *callerWays) access(ix *Index, q *query, ports []guardedPort) (*ztv1.CallerAccess, error) {
	out := &ztv1.CallerAccess{All: true, Gateway: c.gateway}
	for i := range ports {
		at := &ports[i]
		var rules []Rule
		named := fmt.Appendf(nil, "%d", i)      // cache key for the port and the rules
		all, free, bound := false, false, false // free means that all requests are allowed unconditionally
		for _, w := range c.ways {
			if w.port != i {
				continue
			}
			out.By = append(out.By, w.access)
			all = all || w.access.All
			free = free || w.access.All && w.access.Conditions == nil
			bound = bound || w.access.Conditions != nil
			if (w.rule.Upgrades != nil) == (q.Upgrade != "") {
				rules, named = append(rules, w.rule), fmt.Appendf(named, " %p", w.access)
			}
		}
		routed := ix.routedTo(q, c.caller, at)
		if routed.isEmpty() {
			continue
		}
		out.Conditional = out.Conditional || bound && !free
		if all || !out.All {
			continue
		}
		g, byHeader, err := routed.gapOf(q, at.evaluatedPort, rules, string(named))
		if err != nil {
			return nil, at.named(err)
		}
		if out.Conditional = out.Conditional || byHeader; g.found {
			out.All, out.Except = false, g.request()
		}
	}
	slices.SortFunc(out.By, compareAccess)
	return out, nil
}

// The gap method returns an example request in q that the rules do not allow on a port. It caches the result,
// because thousands of callers have the same rules in a large mesh.
func (q *query) gap(at evaluatedPort, rules []Rule, named string) (g gap, err error) {
	if !q.anyRequest && !q.pattern {
		path := q.path
		if wasAmbiguous(path) {
			path = q.Path
		}
		return gap{example{at: at, method: q.Method, path: path, upgrade: q.Upgrade != ""}, true}, nil
	}
	g, known := q.gaps[named]
	if !known {
		g.example, g.found, err = q.statement().gap(at, rules)
		q.gaps[named] = g
	}
	return g, err
}
