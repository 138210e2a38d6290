package policy

import (
	"fmt"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// maxHandovers limits how often DecideOpen lets one grant take over from another. Grants with alternating time windows
// could otherwise do so forever.
const maxHandovers = 64

// IsContinuous reports whether a workload's port is continuous, by its own setting or by that of its Segment or the Mesh.
func (ix *Index) IsContinuous(workload spec.Ref, p Port) bool {
	if p.Continuous || p.Protocol == TCP || p.AuthorizeOnce {
		return p.Continuous
	}
	return ix.mesh.settings.Continuous || slices.ContainsFunc(ix.segments.segmentsOf(workload), func(s *segment) bool { return s.settings.Continuous })
}

// DecideOpen evaluates a stream that is still open at r.Time. The request must have a Started time. If the stream is
// allowed, DecideOpen also returns when the grants stop allowing it, or the zero time if they never do.
func (ix *Index) DecideOpen(r Request) (d Decision, until time.Time) {
	d = ix.Decide(r)
	for next, n := d, 0; next.Allowed && n < maxHandovers; next, n = ix.Decide(r), n+1 {
		if until = ix.activeUntil(next.Grants, r.Time); until.IsZero() {
			break
		}
		r.Time = until
	}
	return d, until
}

// activeUntil returns when the last of some active grants becomes inactive, or the zero time if one never does.
func (ix *Index) activeUntil(grants []spec.Ref, now time.Time) (last time.Time) {
	for _, ref := range grants {
		g, ok := ix.grants.Get(key(ref))
		if !ok {
			return time.Time{}
		}
		end, ends := g.conditions.nextChange(now)
		if !ends {
			return time.Time{}
		}
		if end.After(last) {
			last = end
		}
	}
	return last
}

func (r *Request) isOpen() bool { return !r.Started.IsZero() }

// sentPath returns the request's path. For an open stream, it encodes the bytes that are not ASCII, because Envoy lets
// them through over HTTP/2.
func (r *Request) sentPath() string {
	if !r.isOpen() {
		return r.Path
	}
	var ascii []byte
	for _, c := range []byte(r.Path) {
		if c < utf8.RuneSelf {
			ascii = append(ascii, c)
		} else {
			ascii = fmt.Appendf(ascii, "%%%02X", c)
		}
	}
	return string(ascii)
}

// start returns when the request started.
func (r *Request) start() time.Time {
	if !r.isOpen() {
		return r.Time
	}
	return r.Started
}

// DependsOnStart reports whether the decisions on a workload's port may depend on Request.Started.
func (ix *Index) DependsOnStart(ref spec.Ref, port string) bool {
	return slices.ContainsFunc(ix.Rules(ref, port), func(r Rule) bool { return r.CEL != nil || r.Users != nil && r.Users.MaxAge > 0 })
}

// DependsOnSource reports whether the decisions about mesh callers on a workload's port may depend on Request.Source.
func (ix *Index) DependsOnSource(ref spec.Ref, port string) bool {
	return slices.ContainsFunc(ix.Rules(ref, port), func(r Rule) bool { return r.Sources != nil })
}

// BlockedBy returns the Block that denied a request, or false if the decision has another reason.
func (d Decision) BlockedBy() (string, bool) {
	if r := reason.Parse(d.Reason); r.Kind == reason.Block {
		return r.Name, true
	}
	return d.Reason, false
}

// Forwards reports whether a gateway's rule for a request lists the service and port in r, with any weight. Unlike Route, it takes
// the request as the callee receives it, which is after the rule's header changes. The original values of those headers are
// unknown, so a condition on them neither excludes the rule nor lets an earlier rule take the request. If r names no
// service, any backend and any rewrite count. A request that the gateway has rewritten must have the header with the client's path.
func (ix *Index) Forwards(gateway spec.Ref, r Request) bool {
	host, _ := hostAndPort(r.Authority)
	g, ok := ix.Gateway(gateway)
	if !ok {
		return false
	}
	received := r.sentPath()
	if sent, rewritten := r.header(logintoken.OriginalPathHeader); rewritten {
		sent, _, _ = strings.Cut(sent, "?") // the header may lack the query, which no rewrite changes
		path, _, _ := strings.Cut(r.Path, "?")
		r.Path = sent + r.Path[len(path):]
	}
	served := ix.routeOf(g.WithScheme(r.PlainHTTP), host)
	path, valid := served.readPath(r.sentPath())
	if !valid || served == nil {
		return false
	}
	leadsThere := func(b RouteBackend) bool {
		port, ok := ix.backendPort(b)
		return r.Service == spec.Ref{} || ok && b.Service == r.Service && port == r.Port
	}
	for i, rule := range served.rules {
		if !slices.ContainsFunc(served.listedBackends(i), leadsThere) || r.Service != (spec.Ref{}) && rule.Rewrite.apply(r.sentPath()) != received {
			continue
		}
		unknown := func(h HeaderValues) bool { return rule.RequestHeaders.changes(h.Name) }
		takes := func(earlier RouteRule) bool {
			return !slices.ContainsFunc(earlier.Headers, unknown) && earlier.matches(&r, path)
		}
		rule.Headers = slices.DeleteFunc(slices.Clone(rule.Headers), unknown)
		if rule.matches(&r, path) && !slices.ContainsFunc(served.rules[:i], takes) {
			return true
		}
	}
	return false
}

// changes reports whether the callee may see another value of a request header than the gateway's routes do.
func (c HeaderChanges) changes(name string) bool {
	_, set := c.Set[name]
	_, added := c.Add[name]
	return set || added || slices.Contains(c.Remove, name) ||
		name == "authorization" || name == "connection" || name == "upgrade" || name == "x-real-ip" || strings.HasPrefix(name, "x-forwarded-")
}
