package policy

import (
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// This file translates sets of the requests that a backend receives into sets of the requests that clients send. A rewrite
// replaces only literal segments at the start of a path, so each pattern becomes a pattern again. The results are exact only
// among the requests that the rule matches.

// The undo method returns the requests that are in the given set once the rule has changed their headers and their path. It
// returns false if there are obviously none.
func (rule *RouteRule) undo(received Requests) (sent Requests, ok bool) {
	return undoChanges(rule.RequestHeaders, rule.Rewrite, received)
}

// undoChanges is like RouteRule.undo. The rewrite may be nil.
func undoChanges(headers HeaderChanges, w *Rewrite, received Requests) (sent Requests, ok bool) {
	if sent, ok = headers.undo(received); !ok || w == nil {
		return sent, ok
	}
	return undoClauses(sent, w.undoClause)
}

// celPath is the CEL variable for a request's path.
const celPath = "request.url_path"

// undoClause is like HeaderChanges.undoClause.
func (w *Rewrite) undoClause(received Clause) (sent Clause, fixed, matches bool) {
	switch received.Field {
	case FieldPath, FieldRoutePath, FieldCleanPath, FieldPathAnyCase:
		return w.undoPaths(received)
	case FieldOddPath, FieldEncodedSlash: // neither an old prefix nor a new one has such characters
		return received, w.Path != "", false
	case FieldCEL:
		e := received.parsed[0].(*spec.Expr)
		if !e.Reads(celPath) {
			break
		}
		if w.Path != "" {
			if matches, fixed = decideBy(e, celPath, w.Path); fixed {
				return sent, true, matches
			}
		}
		if received.rewrite = w; received.AfterRoute != "" {
			received.AfterRoute += " and "
		}
		received.AfterRoute += "rewrites " + w.String()
	}
	return received, false, false
}

// undoPaths is undoClause for a list of patterns.
func (w *Rewrite) undoPaths(received Clause) (sent Clause, fixed, matches bool) {
	anyCase := received.Field == FieldPathAnyCase
	sent = Clause{Field: received.Field, Side: received.Side}
	for _, v := range received.parsed {
		p, is := v.(userPath)
		if !is {
			p.Path = v.(Path)
		}
		for _, undone := range w.undoPattern(p, anyCase) {
			if undone.Path == (Path{"/", Rest}) && undone.fixed == nil {
				return sent, true, true
			}
			if v = undone; anyCase {
				v = undone.Path
			}
			sent.Values, sent.parsed = append(sent.Values, undone.String()), append(sent.parsed, v)
		}
	}
	return sent.sorted(), sent.Values == nil, false
}

// undoPattern returns the patterns of the paths that match a pattern once they are rewritten.
func (w *Rewrite) undoPattern(p userPath, anyCase bool) (out []userPath) {
	fold := func(s string) string { return s }
	if anyCase {
		fold = strings.ToLower
	}
	want, written := strings.Split(p.Path.String(), "/")[1:], strings.Split(fold(w.start()), "/")[1:]
	for i := 0; i < len(written) && (len(want) == 0 || want[0] != anyRest); i, want = i+1, want[1:] {
		if len(want) == 0 {
			return nil
		}
		if _, isClaim := placeholder(want[0]); isClaim && canBeClaim(written[i]) {
			p.fixed, p.claims = append(p.fixed, fixedClaim{p.claims[0], written[i]}), p.claims[1:]
		} else if !fits(want[0], written[i]) {
			return nil
		}
	}
	add := func(text string) {
		if p.Path = newPath(text); len(p.claims) > 0 {
			p.Path = Path{text, OfUser}
		}
		if text != "" {
			out = append(out, p)
		}
	}
	rest := strings.Join(append([]string{""}, want...), "/")
	if all := rest == "/"+anyRest; all && p.fixed == nil || w.Path != "" && (all || rest == "") {
		add("/" + anyRest)
		return out
	}
	for _, from := range w.From {
		if add(fold(from) + rest); rest == "/" && len(written) == 0 { // an empty result becomes "/"
			add(fold(from))
		}
	}
	return out
}

// A fixedClaim is a claim that a grant compares with a segment that a rewrite has written.
type fixedClaim struct {
	Claim
	value string
}

func (f fixedClaim) holds(t Token) bool { return owns(t, f.Claim, "/"+f.value, 0) }

// String returns p as it is written in a grant, followed by the claims that a rewrite has fixed.
func (p userPath) String() string {
	if p.fixed == nil {
		return p.Path.String()
	}
	return p.Path.String() + " (if " + strings.Join(stringsOf(p.fixed, func(f fixedClaim) string { return "{" + f.Name + "} is " + f.value }), " and ") + ")"
}

// matchesUser reports whether p matches a canonical path for the token's user.
func (p userPath) matchesUser(path string, t Token) bool {
	return p.matchesFor(path, p.claims, t) && !slices.ContainsFunc(p.fixed, func(f fixedClaim) bool { return !f.holds(t) })
}

// fixedValues returns the values of the fixed claims in path clauses.
func fixedValues(clauses []Clause) (out []string) {
	for _, p := range parsedOf[userPath](clauses) {
		out = append(out, stringsOf(p.fixed, func(f fixedClaim) string { return f.value })...)
	}
	return out
}

// adapt changes the parts of a backend's access set that are not allowances, so that they describe the requests that clients
// send. w may be nil.
func (w *Rewrite) adapt(a *access) {
	if w == nil {
		return
	}
	a.anyPath, a.slashes = false, a.slashes || w.Path != "" // the port never sees the client's encoded slashes
	if reserved, possible := undoClauses(Requests{Where: reservedPaths}, w.undoClause); possible {
		a.badToken = append(slices.Clip(a.badToken), reserved.Where)
	}
}

// received returns the requests of a Reach as the port receives them, apart from the changes to their headers. If the rule
// replaces whole paths, the result ignores the earlier rules that have paths.
func (r Reach) received() (out []Requests) {
	w := r.Rewrite
	if w == nil {
		return []Requests{r.Requests}
	}
	target := Requests{Where: Match{pathClause([]Path{newPath(w.Target())}, nil)}}
	if w.Path != "" {
		hasPaths := func(m Match) bool { return len(m.of(FieldPath))+len(m.of(FieldCleanPath)) > 0 }
		conditions := slices.DeleteFunc(slices.Clone(r.Where), func(c Clause) bool { return c.hasPatterns() })
		return []Requests{target.and(Requests{conditions, slices.DeleteFunc(slices.Clone(r.Except), hasPaths)})}
	}
	for _, from := range w.From {
		back := &Rewrite{Prefix: from + "/", From: []string{w.start()}}
		if set, possible := undoClauses(r.Requests, back.undoClause); possible {
			if from == "" { // no path is empty, so none becomes the bare prefix
				set.Except = append(set.Except, Match{pathClause([]Path{newPath(w.start())}, nil)})
			}
			out = append(out, target.and(set))
		}
	}
	return out
}
