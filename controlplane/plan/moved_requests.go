package plan

import (
	"fmt"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/policy"
)

// movedRequests returns the requests to a shared host that another EdgeRoute handles after a change.
func movedRequests(before, after version) (out []Reroute) {
	moves, skipped := after.Moves(before.Index)
	for _, m := range moves {
		out = append(out, Reroute{
			Called: fmt.Sprintf("%s on %s (%s)", strings.Join(m.Hosts, ", "), m.Gateway, inOneLine(m.Requests)),
			Before: fmt.Sprintf("rule %d of EdgeRoute %s", m.FromRule+1, m.From), After: fmt.Sprintf("rule %d of EdgeRoute %s", m.ToRule+1, m.To),
		})
	}
	for _, host := range skipped {
		out = append(out, Reroute{Called: host + " (possibly some requests; its routes are too large to compare)", Before: "their former route", After: "another route"})
	}
	return out
}

// inOneLine describes a set of HTTP requests.
func inOneLine(r policy.Requests) string {
	words, _ := Requests{Requests: r, Protocol: policy.HTTP}.ShortWords(maxMoveText)
	text := words.Requests
	if words.Conditions != nil {
		text += " if " + strings.Join(words.Conditions, " and ")
	}
	for _, x := range words.Exceptions {
		text += "; except " + x
	}
	return text
}

// maxMoveText limits the bytes of each list of values in the description of moved requests.
const maxMoveText = 1000

// sharedHosts returns the hosts that several routes share in either version, by gateway.
func sharedHosts(versions ...version) map[edgePart]bool {
	out := map[edgePart]bool{}
	for _, v := range versions {
		v.Gateways(func(g *policy.Gateway) bool {
			for _, host := range v.SharedHosts(g.Ref) {
				out[edgePart{gateway: g.Ref.String(), host: host}] = true
			}
			return true
		})
	}
	return out
}

// add records the settings of a route at a host. On a shared host, each setting names its route.
func (e edge) add(k edgePart, site *policy.Site, settings ...string) {
	for _, text := range settings {
		if e.shared[edgePart{gateway: k.gateway, host: k.host}] {
			text += " (EdgeRoute " + site.Route.String() + ")"
		}
		e.parts[k] = append(e.parts[k], text)
	}
}
