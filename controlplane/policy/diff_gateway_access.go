package policy

import "slices"

// The sets of a Diff omit the encoded slashes that a port does not generally allow, and the cross-site requests of the
// allowing spec. Both kinds can pass through a gateway under some grants. If a comparison does include them, this file
// refines the access sets, so that no request is reported as denied although it still passes.

// withSlashes returns a as an access set whose paths may contain encoded slashes, if it allows any.
func (a *access) withSlashes() *access {
	if a.slashes || !a.anyPath {
		return a
	}
	out := *a
	out.slashes, out.allowances = true, a.excluding([]Match{{{Field: FieldEncodedSlash}}}, dependsOnPath)
	return &out
}

// withoutLogin returns what a allows if the gateway removes the login from some requests. The parameter is nil or a result of
// routeSide.crossSite.
func (a *access) withoutLogin(crossSite []Match) *access {
	if crossSite == nil {
		return a
	}
	out := *a
	if !slices.ContainsFunc(a.allowances, func(al *allowance) bool { return !needsUser(al.Where) }) {
		out.denials = slices.Concat(a.denials, crossSite)
		return &out
	}
	out.allowances, out.denials = a.excluding(crossSite, needsUser), nil
	for _, m := range a.denials {
		if !needsUser(m) {
			out.denials = append(out.denials, m)
			continue
		}
		for _, keepsLogin := range neither(crossSite[0], crossSite[1]) { // a Block cannot know the user of the others
			out.denials = append(out.denials, m.and(keepsLogin))
		}
	}
	return &out
}

// neither returns the requests that match neither of two matches, which differ in exactly one clause.
func neither(a, b Match) (out []Match) {
	var differing Match
	for _, c := range a.and(b) {
		if has := func(o Clause) bool { return o.key() == c.key() }; slices.ContainsFunc(a, has) && slices.ContainsFunc(b, has) {
			out = append(out, Match{c.negated()})
		} else {
			differing = append(differing, c.negated())
		}
	}
	return append(out, differing)
}

// excluding returns the allowances of a. Those whose clauses the function selects get more exceptions.
func (a *access) excluding(more []Match, selected func(Match) bool) []*allowance {
	out := slices.Clone(a.allowances)
	for i, al := range out {
		if selected(al.Where) {
			r := al.and(Requests{Except: more})
			out[i] = &allowance{r, al.reason, r.key()}
		}
	}
	return out
}

func needsUser(m Match) bool { return slices.ContainsFunc(m, Clause.namesProviders) }

// dependsOnPath reports whether a rule's clauses depend on the path. Its exceptions with paths exclude encoded slashes anyway.
func dependsOnPath(m Match) bool {
	return slices.ContainsFunc(m, func(c Clause) bool {
		return c.Field == FieldCEL || c.Field == FieldPath && !some(c, func(p userPath) bool { return p.Path == Path{"/", Rest} })
	})
}

// A refinement is an outcome of one side, and whether a comparison includes encoded slashes.
type refinement struct {
	*outcome
	side    *routeSide
	slashes bool
	against *route // the outcome.route of the other side, on which the cross-site requests depend
}

// refine returns an outcome whose access sets are exact for a comparison. The last parameter is that of withoutLogin.
func (h *hostGroup) refine(r refinement, crossSite []Match) *outcome {
	slashes := r.slashes && r.side.route.ignoresPath()
	if r.each == nil || !slashes && crossSite == nil {
		return r.outcome
	}
	if h.refined[r] == nil {
		o := *r.outcome
		o.each, o.every = nil, nil
		for _, a := range r.each {
			if slashes {
				a = a.withSlashes()
			}
			o.each = append(o.each, a.withoutLogin(crossSite))
		}
		h.refined[r] = &o
	}
	return h.refined[r]
}
