package plan

import (
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
)

// addExclusions records, for each wildcard of a gateway's routes, the more specific names that it does not serve.
func (e edge) addExclusions(gateway string, in *policy.Ingress) {
	if in.Boundaries == nil {
		return
	}
	type holder struct{ route, wildcard string }
	holders := map[string]holder{} // by address
	for i := range in.Sites {
		for _, h := range in.Sites[i].Hosts {
			if _, shared := holders[h.Address()]; !shared {
				holders[h.Address()] = holder{in.Sites[i].Route.String(), h.Wildcard}
			}
		}
	}
	for _, name := range in.Boundaries {
		parent := hostpattern.Parent(name, func(s string) bool {
			_, found := slices.BinarySearch(in.Boundaries, s)
			return found || holders[s].route != "" || holders[policy.PlainPrefix+s].route != ""
		})
		for _, scheme := range []string{"", policy.PlainPrefix} {
			outer, own := holders[scheme+parent], holders[scheme+name]
			if outer.route == "" || outer == own {
				continue
			}
			text, k := name, edgePart{gateway, scheme + parent, PartExclusions}
			if own.route != "" {
				text += " (EdgeRoute " + own.route + ")"
			}
			e.parts[k] = append(e.parts[k], text)
		}
	}
}

// exclusionLine describes a change to PartExclusions.
func exclusionLine(c EdgeChange, host, gateway string, list func([]string) string) string {
	var parts []string
	if c.After != nil {
		parts = append(parts, "now excludes "+list(c.After))
	}
	if c.Before != nil {
		parts = append(parts, "no longer excludes "+list(c.Before))
	}
	return fmt.Sprintf("The wildcard %s on %s %s.", host, gateway, strings.Join(parts, ", and "))
}

// splitScheme moves the scheme of a plain HTTP host to its own field.
func (c EdgeChange) splitScheme() EdgeChange {
	if host, plain := strings.CutPrefix(c.Host, policy.PlainPrefix); plain {
		c.Host, c.Scheme = host, "http"
	}
	return c
}

// address is the inverse of splitScheme.
func (c EdgeChange) address() string {
	return policy.PublicHost{Host: c.Host, Plain: c.Scheme != ""}.Address()
}
