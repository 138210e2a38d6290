package policy

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// This file applies the rewrites of routes to single requests. It mirrors gateway_route_rewrite.go in package xds.
// diff_route_rewrite.go does the same for sets of requests.

// newRewrite returns the rewrite of a rule with the given paths, or the prefix of its redirect. The result may be nil.
func newRewrite(d *ztv1.RouteRule, paths []Path) *Rewrite {
	if path := d.GetRewrite().GetPath(); path != "" {
		return &Rewrite{Path: path}
	}
	w := &Rewrite{Prefix: cmp.Or(d.GetRewrite().GetPrefix(), d.GetRedirect().GetPrefix())}
	if w.Prefix == "" {
		return nil
	}
	for _, p := range anyPath(paths) {
		w.From = append(w.From, strings.TrimSuffix(p.Pattern, "/"))
	}
	return w
}

// start returns the text with which every new path starts.
func (w *Rewrite) start() string { return cmp.Or(w.Path, strings.TrimSuffix(w.Prefix, "/")) }

// Target returns the new paths as a pattern, such as "/v2/**". It returns "" if w is nil.
func (w *Rewrite) Target() string {
	if w == nil {
		return ""
	}
	return cmp.Or(w.Path, w.start()+"/"+anyRest)
}

// String returns a phrase that can follow "rewrites", such as "/api/** to /v2/**". It returns "" if w is nil.
func (w *Rewrite) String() string {
	switch {
	case w == nil:
		return ""
	case w.Path != "":
		return "the path to " + w.Path
	}
	return strings.Join(w.From, "/"+anyRest+", ") + "/" + anyRest + " to " + w.Target()
}

// apply returns the new form of a raw path with its query. Whatever follows the prefix keeps its encoding. The path is unchanged
// if w is nil, or if the path has none of the prefixes.
func (w *Rewrite) apply(raw string) string {
	if w == nil {
		return raw
	}
	rest, _, _ := strings.Cut(raw, "?")
	query := raw[len(rest):]
	if w.Path != "" {
		return w.Path + query
	}
	path, _, valid := readPath(raw)
	path = cleanPath(path) + "/" // a redirect also matches these spellings
	i := slices.IndexFunc(w.From, func(from string) bool { return strings.HasPrefix(path, from+"/") })
	if !valid || i < 0 {
		return raw
	}
	for left := strings.Count(w.From[i], "/"); left > 0; {
		var segment string
		if segment, rest = cutSegment(rest); segment != "" {
			if first, _, _ := next(segment); first != ';' {
				left--
			}
		}
	}
	return cmp.Or(w.start()+rest, "/") + query
}

// sources returns the paths that a rule turns into the given raw path, with one spelling of each prefix. If the rule replaces
// whole paths, they are examples. The rule's other conditions and the earlier rules may still exclude them.
func (w *Rewrite) sources(received string, matched []Path) (out []string) {
	path, _, _ := strings.Cut(received, "?")
	rest, ok := strings.CutPrefix(path, w.start())
	switch {
	case w.Path == path:
		for _, p := range anyPath(matched) {
			example, _ := commonPath(p, p)
			out = append(out, example+received[len(path):])
		}
	case w.Path == "" && ok && (rest == "" || rest[0] == '/'):
		for _, from := range w.From {
			if from+rest != "" {
				out = append(out, from+rest+received[len(path):])
			}
		}
	}
	return out
}

// reservedPaths matches the paths to which no rewrite may lead. A callee's proxy would answer one of them without a grant.
var reservedPaths = func() Match {
	c := pathClause(newPaths(stringsOf(logintoken.ReservedPaths(), func(p string) string { return p + "/" + anyRest })), nil)
	c.Field = FieldRoutePath
	return Match{c}
}()

// forward returns the raw path that the backends of a rule receive, and false if the gateway denies the request instead.
func (w *Rewrite) forward(raw string) (string, bool) {
	if w == nil {
		return raw, true
	}
	raw = w.apply(raw)
	path, _, _ := readPath(raw)
	return raw, !reservedPaths.holds(&probe{path: path})
}

// denyReserved returns the denial of a request that a rule would rewrite to the given reserved path.
func denyReserved(path string) Decision {
	return *deny(ReasonForm, fmt.Sprintf("the route would rewrite the path to %q, which is reserved for ztmesh", path), "use another URL")
}

// PathAtBackend returns the path with which a gateway would have forwarded a request to the service and port in r. It is
// meant for the records of a gateway's own denials, which have no headers and no query. If several rules could have matched, it
// prefers the rule that needs neither.
func (ix *Index) PathAtBackend(gateway spec.Ref, r Request) string {
	host, _ := hostAndPort(r.Authority)
	g, ok := ix.Gateway(gateway)
	if !ok {
		return r.Path
	}
	served := ix.routeOf(g.WithScheme(r.PlainHTTP), host)
	path, valid := served.readPath(r.Path)
	if !valid || served == nil {
		return r.Path
	}
	leadsThere := func(b RouteBackend) bool { return b.Service == r.Service && (b.Port == "" || b.Port == r.Port) }
	found := ""
	for _, rule := range served.rules {
		unconditional := rule.Headers == nil && rule.Query == nil
		if rule.Headers, rule.Query = nil, nil; !rule.matches(&r, path) {
			continue
		}
		if slices.ContainsFunc(rule.Backends, leadsThere) && (found == "" || unconditional) {
			found = rule.Rewrite.apply(r.Path)
		}
		if unconditional {
			break
		}
	}
	return cmp.Or(found, r.Path)
}

// entryPaths returns the paths of a rule as links should name them. A prefix that is removed gets a final slash, because the
// application's relative links would otherwise leave the prefix. w may be nil.
func (w *Rewrite) entryPaths(paths []Path) []Path {
	if w == nil || w.start() != "" {
		return paths
	}
	return newPaths(stringsOf(paths, func(p Path) string { return strings.TrimSuffix(p.String(), anyRest) }))
}

// sentPaths returns the patterns of the clients' paths that a rule turns into the paths of a grant. It omits the patterns that
// every path of the rule matches. w may be nil.
func (w *Rewrite) sentPaths(received []Path) (out []Path) {
	if w == nil {
		return received
	}
	for _, p := range received {
		for _, sent := range w.undoPattern(userPath{Path: p, claims: make([]Claim, len(p.ClaimSegments()))}, false) {
			if sent.Path != (Path{"/", Rest}) {
				out = append(out, sent.Path)
			}
		}
	}
	return out
}
