package learn

import (
	"maps"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

const (
	anySegment = "*"
	anyRest    = "**"
)

// The everything variable is the path pattern of a grant that does not restrict paths.
var everything = policy.Path{Pattern: "/", Kind: policy.Rest}

// withoutIDs returns path with each ID segment replaced by "*".
func withoutIDs(path string) string {
	segments := strings.Split(path, "/")
	for i, s := range segments {
		if isID(s) {
			segments[i] = anySegment
		}
	}
	return strings.Join(segments, "/")
}

// narrow converts a canonical path to a pattern by replacing each ID with "*", and returns the pattern's
// segments. The new pattern matches only paths that the existing pattern in the "within" parameter also
// matches. The Boolean result is true if a wildcard was needed because a grant cannot express the path
// literally.
func narrow(within policy.Path, path string) (pattern []string, forced bool) {
	limits := strings.Split(within.String()[1:], "/")
	segments := strings.Split(path[1:], "/")
	pattern = make([]string, 0, len(segments))
	for i, s := range segments {
		switch limit, last := limits[min(i, len(limits)-1)], i == len(segments)-1; {
		case strings.Contains(s, "%2F") || strings.Contains(s, "%5C"): // the original pattern also matches the path after these escapes are decoded
			return append(pattern, limits[min(i, len(limits)-1):]...), true
		case limit != anySegment && limit != anyRest:
			s = limit // limit is either the same literal segment or a claim placeholder
		case limit == anyRest && (s == "" && !last || strings.HasPrefix(s, ";") || i >= spec.MaxSegments-1 && !last):
			return append(pattern, anyRest), true // "*" does not match an empty segment or a segment that starts with ";"
		case isID(s) && (i == 0 || !isServiceName(segments[i-1])):
			s = anySegment
		case strings.ContainsAny(s, "%;*"):
			s, forced = anySegment, true
		}
		pattern = append(pattern, s)
	}
	return pattern, forced
}

// withoutCovered sorts patterns and removes each pattern that another pattern includes.
func withoutCovered(patterns []string) []string {
	patterns = sortedSet(patterns)
	wild := slices.DeleteFunc(slices.Clone(patterns), func(p string) bool { return !strings.Contains(p, anySegment) })
	return slices.DeleteFunc(patterns, func(p string) bool {
		return slices.ContainsFunc(wild, func(w string) bool { return w != p && includes(w, p) })
	})
}

// includes reports whether the first pattern matches every path that the second pattern matches.
func includes(wide, narrow string) bool {
	a, b := strings.Split(wide, "/"), strings.Split(narrow, "/")
	for i, s := range a {
		switch {
		case s == anyRest:
			return true
		case i == len(b), s != b[i] && (s != anySegment || b[i] == "" || b[i] == anyRest):
			return false
		}
	}
	return len(a) == len(b)
}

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
