package learn

import (
	"maps"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// Wildcard describes a path pattern of a suggested grant that also matches paths that no recorded request used.
type Wildcard struct {
	Grant    string `json:"grant"` // namespace/name
	Pattern  string `json:"pattern"`
	Replaces string `json:"replaces"` // one of the constants below
}

// The values of Wildcard.Replaces, from the most to the least certain.
const (
	ReplacesIDs   = "IDs"
	ReplacesNames = "names"
	ReplacesPaths = "whole paths"
)

// generalize replaces the names that are values with wildcards. Call it after all requests have been added.
func (l *Learner) generalize() {
	type port struct {
		service spec.Ref
		name    string
		isNew   bool // requests without a grant must not influence existing grants
	}
	sets := map[port][]*pathSet{}
	for _, routes := range l.seen {
		for at, c := range routes {
			for _, set := range c.paths {
				if at.protocol != policy.GRPC {
					p := port{at.service, at.port, set.isNew}
					sets[p] = append(sets[p], set)
				}
			}
		}
	}
	for _, list := range sets {
		inferValues(list)
	}
}

type grantedService struct{ grant, service spec.Ref }

// callsByService indexes l.seen, in which one wide grant can have the routes of the whole mesh.
func (l *Learner) callsByService() map[grantedService][]*calls {
	out := map[grantedService][]*calls{}
	for grant, routes := range l.seen {
		for at, c := range routes {
			k := grantedService{grant, at.service}
			out[k] = append(out[k], c)
		}
	}
	return out
}

// explainPatterns lists the wildcards of a change's grants. It also adds notes about the patterns that rest on a guess.
func explainPatterns(c *Change, recorded map[grantedService][]*calls) {
	var guessed, doubtful []string
	for _, d := range c.Grants {
		to := d.GetGrant().GetTo()
		keys := keysOf(c.Replaces, d, recorded)
		for _, pattern := range slices.Concat(to.GetPaths(), to.GetUserPaths()) {
			w := Wildcard{Grant: d.Ref().String(), Pattern: pattern, Replaces: ReplacesIDs}
			merged := strings.Join(slices.Collect(maps.Keys(keys[pattern])), "")
			switch {
			case strings.Contains(pattern, anyRest):
				w.Replaces = ReplacesPaths
			case strings.Contains(merged, anyName):
				w.Replaces = ReplacesNames
			}
			if strings.Contains(pattern, anySegment) {
				c.Wildcards = append(c.Wildcards, w)
			}
			if strings.ContainsAny(merged, anyName+anyFile) {
				guessed = append(guessed, pattern)
			}
			if keys[pattern][merged] == 1 && mayHoldValue(pattern) {
				doubtful = append(doubtful, pattern)
			}
		}
	}
	const shown = 5
	if guessed != nil {
		c.Notes = append(c.Notes, "wildcards replace names that look like values, so these patterns also match paths that were not used: "+
			phrase.List(sortedSet(guessed), shown))
	}
	if doubtful != nil {
		c.Notes = append(c.Notes, "these paths were requested only once and are listed literally; if a segment is a value, replace it with *: "+
			phrase.List(sortedSet(doubtful), shown))
	}
}

// keysOf returns the keys of the pathSets that are behind each pattern of a suggested grant, with their numbers of
// requests. The first parameter is the grant that d replaces.
func keysOf(old spec.Ref, d *spec.Document, recorded map[grantedService][]*calls) map[string]map[string]uint64 {
	to, keys := d.GetGrant().GetTo(), map[string]map[string]uint64{}
	var own []*calls
	for _, name := range to.GetServices() {
		own = append(own, recorded[grantedService{old, spec.Ref{Namespace: d.Ref().Namespace, Name: name}}]...)
	}
	for _, c := range own {
		for from, set := range c.paths {
			if len(to.GetMethods()) > 0 && !slices.Contains(to.GetMethods(), from.method) {
				continue
			}
			for key, t := range set.patterns {
				pattern := written(key)
				if keys[pattern] == nil {
					keys[pattern] = map[string]uint64{}
				}
				keys[pattern][key] += t.requests
			}
		}
	}
	return keys
}

// mayHoldValue reports whether a pattern has a literal segment at a position that usually holds a value.
func mayHoldValue(pattern string) bool {
	segments := strings.Split(pattern[1:], "/")
	for i, s := range segments[1:] {
		if s != "" && s[0] != '{' && !isWildcard(s) && !isRouteName(s) && isCollection(segments[i]) {
			return true
		}
	}
	return false
}
