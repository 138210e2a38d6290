package xds

import (
	"slices"
	"strings"
)

// This file declares the sites whose hosts several routes share.

// SiteRoute is one of the routes that share the hosts of a Site. Its fields are those of the Site that it would have alone.
type SiteRoute struct {
	Route             string     `yaml:"route"`
	Rules             []SiteRule `yaml:"rules"`
	RequestsPerMinute uint32     `yaml:"requestsPerMinute,omitempty"`
	CORS              *CORS      `yaml:"cors,omitempty"`
}

// MergedRule holds the fields that only the rules of a Site with Routes have. Such a rule has at most one path. If it has
// neither backends nor a redirect, the gateway responds with the CORS policy of the rule's route, or with 404 if that has none.
type MergedRule struct {
	Route int `yaml:"route"` // the position in Site.Routes
	Rule  int `yaml:"rule"`  // the position of the written rule in that route
	// Partial is true if the rule has only some of the requests for its path of the written rule.
	Partial bool `yaml:"partial,omitempty"`
	// Within is a second path that a request must match, or nil. WithinClean is its Redirect.MatchesCleanPath.
	Within      *Path `yaml:"within,omitempty"`
	WithinClean bool  `yaml:"withinClean,omitempty"`
	Preflight   bool  `yaml:"preflight,omitempty"` // the rule matches only CORS preflights
}

// routeOf returns the route that one of a site's rules belongs to.
func (s *Site) routeOf(rule *SiteRule) SiteRoute {
	if rule.Merged == nil {
		return SiteRoute{s.Route, s.Rules, s.RequestsPerMinute, s.CORS}
	}
	return s.Routes[rule.Merged.Route]
}

// firstHost tells apart the sites that have the same Route.
func (s *Site) firstHost() string {
	if len(s.Routes) == 0 || len(s.Hosts) == 0 {
		return ""
	}
	return slices.MinFunc(s.Hosts, func(a, b PublicHost) int { return strings.Compare(a.key(), b.key()) }).key()
}

func (v *validation) mergedRule(s *Site, m *MergedRule) {
	v.check((m != nil) == (s.Routes != nil), "a rule must be merged exactly if its site has routes")
	if m != nil {
		v.check(m.Route >= 0 && m.Route < len(s.Routes) && m.Rule >= 0 && m.Rule < len(s.Routes[m.Route].Rules), "a rule must belong to one of the site's routes")
		v.check(m.Within == nil || m.Within.valid(), "the second path of a rule must be canonical")
	}
}
