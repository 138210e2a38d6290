package learn

import (
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// assumption is a condition that a request record lacks the data to verify. It states that an attribute of
// the request has one of the given values.
type assumption struct {
	about  string // the attribute, for example "the header x-tenant"
	key    string // an extra identifier for assumptions that the attribute and values do not fully describe
	values []string
}

// implies reports whether b holds whenever a does.
func (a assumption) implies(b assumption) bool {
	return a.about == b.about && a.key == b.key && !slices.ContainsFunc(a.values, func(v string) bool { return !slices.Contains(b.values, v) })
}

// A way is one set of assumptions under which a request is allowed. All assumptions in the set must be true.
type way []assumption

func (w way) proves(a assumption) bool {
	return slices.ContainsFunc(w, func(have assumption) bool { return have.implies(a) })
}

// The ways type lists alternative sets of assumptions under which a request is allowed. An empty list means
// that the request is denied. If any set in the list is empty, the request is allowed unconditionally.
type ways []way

func (ws ways) always() bool { return slices.ContainsFunc(ws, func(w way) bool { return len(w) == 0 }) }

// imply reports whether ws implies the given alternatives. That is, every request that ws allows is also
// allowed by those alternatives.
func (ws ways) imply(others ways) bool {
	return !slices.ContainsFunc(ws, func(w way) bool { return !others.given(w).always() })
}

// The and method returns a copy of ws with the given assumptions added to each alternative.
func (ws ways) and(more way) ways {
	out := make(ways, len(ws))
	for i, w := range ws {
		out[i] = slices.Concat(w, more)
	}
	return out
}

// The given method returns ws without the assumptions that the known facts already prove.
func (ws ways) given(facts way) ways {
	if len(facts) == 0 {
		return ws
	}
	out := make(ways, len(ws))
	for i, w := range ws {
		out[i] = slices.DeleteFunc(slices.Clone(w), facts.proves)
	}
	return out
}

// topics returns the sorted request attributes that the assumptions in ws refer to.
func (ws ways) topics() []string {
	var out []string
	for _, a := range slices.Concat(ws...) {
		out = append(out, a.about)
	}
	return sortedSet(out)
}

func sortedSet(list []string) []string {
	slices.Sort(list)
	return slices.Compact(list)
}

// The unknown type indicates which request attributes are missing from a record. Headers are always missing,
// and so are all claims except "sub".
type unknown struct{ time, source, query, host, user bool }

var allUnknown = unknown{true, true, true, true, true}

func unknownOf(r *traffic.Request) unknown {
	return unknown{
		time: r.First.IsZero(), source: !r.Source.IsValid(), host: r.Host == "", user: r.Provider == "",
		query: !strings.Contains(r.Path, "?"), // many logs omit the query string
	}
}

// hides reports whether a CEL expression reads an attribute that is missing from the record.
func (u unknown) hides(e *spec.Expr) bool {
	return e.Headers() != nil || e.Reads("request.headers") ||
		u.time && e.Reads("request.time") || u.query && e.Reads("request.query") || u.host && e.Reads("request.host")
}

// The assumptions method returns the grant conditions in c that cannot be checked, because they depend on
// attributes that the request's record lacks. It must cover exactly the conditions that the relax method
// removes from grants.
func (u unknown) assumptions(c policy.Conditions) way {
	var w way
	add := func(about, key string, values ...string) { w = append(w, assumption{about, key, values}) }
	if c.Preflight {
		add("whether it is a CORS preflight", "")
	}
	if c.Users != nil {
		if u.user {
			add("its user", "", c.Users.Provider)
		}
		for _, claim := range c.Users.Claims {
			if u.user || claim.Name != "sub" {
				add("the claim "+claim.Name, "", claim.Values...)
			}
		}
		if c.Users.MaxAge > 0 {
			add("when its user logged in", c.Users.MaxAge.String())
		}
	}
	for _, h := range c.Headers {
		add("the header "+h.Name, "", h.Values...)
	}
	if u.time && c.Windows != nil {
		add("its time", "windows", stringsOf(c.Windows)...)
	}
	if u.time && !c.Until.IsZero() {
		add("its time", c.Until.Format(time.RFC3339Nano))
	}
	if u.source && c.Sources != nil {
		add("its source address", "", stringsOf(c.Sources)...)
	}
	if c.CEL != nil && u.hides(c.CEL) {
		add("the expression "+c.CELText, "")
	}
	return w
}

func stringsOf[T interface{ String() string }](list []T) []string {
	out := make([]string, len(list))
	for i, item := range list {
		out[i] = item.String()
	}
	return out
}

// relax returns a copy of d without the conditions that depend on unrecorded request attributes. It returns
// nil if d has no conditions.
func (u unknown) relax(d *spec.Document) *spec.Document {
	g := d.GetGrant()
	if g.GetWhen() == nil && g.GetUntil() == nil && g.GetFrom().GetUsers() == nil && d.GetSegment().GetRequireUser() == "" {
		return nil
	}
	relaxed := proto.CloneOf(d.Document)
	if g := relaxed.GetGrant(); g != nil {
		g.OnRequest = nil // see aboutApproval
		u.relaxUsers(g)
		u.relaxWhen(g)
	} else if u.user {
		relaxed.GetSegment().RequireUser = ""
	}
	return &spec.Document{Document: relaxed}
}

func (u unknown) relaxUsers(g *ztv1.Grant) {
	users, to := g.GetFrom().GetUsers(), g.GetTo()
	if users == nil || to == nil {
		return
	}
	if u.user {
		g.From.Anonymous = len(g.From.Gateways) > 0
		g.From.Users, to.Paths, to.UserPaths = nil, append(to.Paths, to.UserPaths...), nil // in paths, {name} is equivalent to *
		return
	}
	g.From.Users = &ztv1.Users{Provider: users.GetProvider(), Subjects: users.GetSubjects()}
	own := to.UserPaths
	to.UserPaths = nil
	for _, p := range own {
		segments := strings.Split(p, "/")
		for i, s := range segments {
			if strings.HasPrefix(s, "{") && s != "{sub}" {
				segments[i] = anySegment
			}
		}
		if p = strings.Join(segments, "/"); slices.Contains(segments, "{sub}") {
			to.UserPaths = append(to.UserPaths, p)
		} else {
			to.Paths = append(to.Paths, p)
		}
	}
}

func (u unknown) relaxWhen(g *ztv1.Grant) {
	if u.time {
		g.Until = nil
	}
	when := g.GetWhen()
	if when == nil {
		return
	}
	when.Headers = nil
	if u.time {
		when.Windows = nil
	}
	if u.source {
		when.SourceCidrs = nil
	}
	if when.Cel != "" {
		if e, err := spec.ParseCEL(when.Cel); err == nil && u.hides(e) {
			when.Cel = "true" // a grant with any expression allows no ambiguous path
		}
	}
}
