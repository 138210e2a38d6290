package policy

import (
	"cmp"
	"fmt"
	"iter"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The paths of a "never" statement are those that the callee receives. If a route rewrites paths, the URLs of its clients have
// other paths, so this file adds those URLs to the statement's result.

// rewrittenURL searches for an allowed request that a rule rewrites, and describes it with both of its paths. The statement's
// paths select the request as the client sends it if asSent is true, and otherwise as the callee receives it. The result is
// empty if there is no such request.
func (t *routeTester) rewrittenURL(namespace string, st *ztv1.Statement, asSent bool, left *effort) (string, error) {
	if !isAboutGateways(st) || !t.rewritesPaths() {
		return "", nil
	}
	s, err := t.newStatement(namespace, st, true, left)
	if err != nil {
		return "", err
	}
	for _, gateway := range s.callers.Gateways {
		for _, at := range s.places {
			all, err := t.reaching(entry{gateway, servicePort{at.ref, at.port.Name}}, left)
			if err != nil {
				return "", err
			}
			rules := slices.DeleteFunc(slices.Clone(t.possibleRules(s, at)), func(r Rule) bool { return !slices.Contains(r.Callers.Gateways, gateway) })
			g, _ := t.Gateway(gateway)
			for _, reach := range all {
				if reach.Rewrite == nil {
					continue
				}
				if text, err := s.rewrittenBy(reach, t.exampleURL(g.WithScheme(reach.Plain), reach.Hosts[0]), at, rules, asSent); text != "" || err != nil {
					return text, err
				}
			}
		}
	}
	return "", nil
}

// rewritesPaths reports whether any route has a rewrite.
func (t *routeTester) rewritesPaths() bool {
	if t.rewrites == nil {
		t.rewrites = new(t.hasRewrites())
	}
	return *t.rewrites
}

// rewrittenBy is rewrittenURL for one rule of a route, and for the rules of the grants behind it. The URL is a result
// of exampleURL.
func (s *statement) rewrittenBy(reach Reach, public PublicRequest, at evaluatedPort, rules []Rule, asSent bool) (string, error) {
	for i := range rules {
		if reach.Plain && rules[i].Users != nil {
			continue
		}
		anyUser := rules[i].forAnyUser()
		for _, p := range s.parts {
			if !s.effort.spend(1) {
				return "", errEffort
			}
			asked, received, sent := Requests{Where: p.match()}, anyUser.requests(), reach.Requests
			if s.upgrade {
				asked.Where = asked.Where.with(Clause{Field: FieldUpgrade})
			}
			if asSent {
				sent = sent.and(asked)
			} else {
				received = received.and(asked)
			}
			undone, possible := undoClauses(received, reach.Rewrite.undoClause)
			if !possible || !undone.Where.mayOverlap(sent.Where) {
				continue
			}
			r, found, err := s.effort.outside(sent.and(undone), nil)
			if err != nil {
				return "", err
			}
			if path, forwarded := reach.Rewrite.forward(r.Path); found && forwarded {
				if public.Method, public.Path = r.Method, r.Path; r.Upgrade != "" {
					public.Method = "WS"
				}
				return fmt.Sprintf("rule %d of EdgeRoute %s rewrites %s to %s, which grant %s allows at %s:%s",
					reach.Rule+1, reach.Route, public, path, rules[i].Grant, at.ref, at.port.Name), nil
			}
		}
	}
	return "", nil
}

// followRewrites adds a hint with a URL to the failure of a "never" statement. For a statement that has passed, it returns a note if
// clients can use the statement's paths nevertheless.
func (run *testRun) followRewrites(namespace string, st *ztv1.Statement, failure *note) []note {
	return run.routeNotes(func() (notes []note, err error) {
		var text string
		switch failure.code {
		case spec.CodeNever:
			// The message identifies a known failure, so it must not depend on the routes or on the remaining effort.
			failure.hint, _ = run.rewrittenURL(namespace, st, false, run.leftForNotes)
		case "":
			if text, err = run.rewrittenURL(namespace, st, true, run.leftForNotes); text != "" {
				notes = []note{{spec.CodeRouteDiffers, "the statement holds for the paths that the service receives, but " + text, hintTestURL}}
			}
		}
		return notes, err
	})
}

// clientPaths returns the paths with which clients may make a port receive a path. The first one is the path itself.
func clientPaths(all []Reach, received string) []string {
	var out []string
	for _, r := range all {
		if r.Rewrite == nil {
			continue
		}
		matched := parsedOf[userPath](r.Where.of(FieldPath))
		var patterns []Path
		for _, p := range matched {
			patterns = append(patterns, p.Path)
		}
		out = append(out, r.Rewrite.sources(received, patterns)...)
	}
	return append([]string{received}, sortedSet(out)...)
}

// clientURLs returns a request for each combination of a path and a result of exampleURL. It reorders the latter.
func clientURLs(method string, hosts []PublicRequest, paths []string) iter.Seq[PublicRequest] {
	slices.SortFunc(hosts, func(a, b PublicRequest) int {
		return cmp.Or(strings.Compare(a.Host, b.Host), strings.Compare(spec.Scheme(b.Plain), spec.Scheme(a.Plain)))
	})
	hosts = slices.Compact(hosts)
	return func(yield func(PublicRequest) bool) {
		for _, path := range paths {
			for _, r := range hosts {
				if r.Method, r.Path = method, path; !yield(r) {
					return
				}
			}
		}
	}
}
