package logins

import (
	"context"
	"iter"
	"maps"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
)

const (
	// maxListedServices limits the hosts of routes in a ServiceList, and again its TCP ports.
	maxListedServices = 250
	// maxListedGrants limits the Grants that are offered for one service or one denial.
	maxListedGrants = 10
)

// withSession returns a token that has all claims of its session, which may be nil. Do not sign the result.
func withSession(t *Token, session map[string]any) *Token {
	all := *t
	all.Claims = maps.Clone(t.Claims)
	maps.Copy(all.Claims, session)
	return &all
}

// listServices returns the services that the user of a token can use or request, and whose hosts contain a text.
func (v *visit) listServices(ctx context.Context, t *Token, session map[string]any, search string) *edgev1.ServiceList {
	if ctx.Err() != nil || !v.chargeList(t.UserKey) {
		return &edgev1.ServiceList{Busy: true}
	}
	list := &edgev1.ServiceList{Partial: session == nil && len(v.provider.Claims) > 0}
	collect := func(all iter.Seq[policy.Reachable]) (out []*edgev1.ListedService) {
		for r := range all {
			if ctx.Err() != nil { // nobody reads the list
				break
			}
			if !strings.Contains(r.Host, search) {
				continue
			}
			if len(out) == maxListedServices {
				list.Truncated = true
				break
			}
			if hostpattern.Is(r.Host) {
				r.Path = "" // no page can link to it
			}
			out = append(out, &edgev1.ListedService{
				Host: r.Host, Port: r.Port, Path: r.Path, Admitted: r.Admitted, StepUp: r.StepUp != nil, Grants: grantNames(r.Requestable),
			})
		}
		return out
	}
	user := v.request(withSession(t, session))
	list.Sites, list.Tunnels = collect(v.view.Index.ReachableSites(v.ref, user)), collect(v.view.Index.ReachableTunnels(v.ref, user))
	return list
}

func grantNames(grants []spec.Ref) (names []string) {
	for _, g := range grants[:min(len(grants), maxListedGrants)] {
		names = append(names, g.String())
	}
	return names
}
