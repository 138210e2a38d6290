package xds

import (
	"maps"
	"slices"
	"strconv"
	"strings"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	typev3 "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// This file builds the routes and clusters with which a caller applies a ServiceRoute.

// callRoutes is like destinationRoutes, but applies the destination's ServiceRoute, unless the requests are addressed to one
// instance.
func (b *builder) callRoutes(d *Destination, action *routev3.RouteAction) (out []*routev3.Route) {
	route := d.route()
	if route == nil || action.GetCluster() == d.peerCluster() {
		return b.destinationRoutes(d, action)
	}
	budgeted := *d
	for i := range route.Rules {
		budgeted.RetryBudget = lowestBudget(budgeted.RetryBudget, route.Rules[i].Retry)
	}
	for _, rule := range route.Rules {
		rule = rule.canonical()
		shares := rule.shares(route.Cluster)
		routes, _ := rule.statusRoutes()
		for _, r := range routes {
			r.Name, r.ResponseHeadersToAdd, r.ResponseHeadersToRemove = action.GetCluster(), rule.ResponseHeaders.options(), rule.ResponseHeaders.Remove
		}
		for _, r := range b.applyTimeoutAndRetry(b.destinationRoutes(&budgeted, proto.CloneOf(action)), &budgeted, rule.Timeout, rule.Retry) {
			r.ResponseHeadersToAdd, r.ResponseHeadersToRemove = rule.ResponseHeaders.options(), rule.ResponseHeaders.Remove
			routes = append(routes, split(r, d, shares, rule.splitTotal())...)
		}
		for _, group := range b.matchRule(&rule, routes) {
			out = append(out, group.routes...)
		}
	}
	return out
}

// A share is a backend with the name of its cluster. The name is empty if the backend has the cluster of the original route.
type share struct {
	Backend
	cluster string
	idle    bool // see SiteRule.Idle
}

// shares returns the backends of a rule in canonical order, including the idle ones.
func (r *SiteRule) shares(cluster func(Backend) string) (out []share) {
	for i, to := range slices.Concat(r.Backends, r.Idle) {
		out = append(out, share{to, cluster(to), i >= len(r.Backends)})
	}
	slices.SortStableFunc(out, func(a, b share) int { return compareBackends(a.Backend, b.Backend) })
	return out
}

func (s share) isActive() bool { return s.Weight > 0 && !s.idle }

// A splitRange holds the random numbers or hashes that select a share. It starts where the previous range ends.
type splitRange struct {
	share
	end uint64
}

// splitRanges divides the numbers below splitTotal among the active shares. Each range of an idle share is divided again, so that
// only the sessions of that share move.
func splitRanges(shares []share, splitTotal uint64) (out []splitRange) {
	var total, active, sum uint64
	for _, s := range shares {
		if total += uint64(s.Weight); s.isActive() {
			active += uint64(s.Weight)
		}
	}
	add := func(s share, end uint64) {
		if n := len(out); n > 0 && out[n-1].share == s {
			out[n-1].end = end
		} else {
			out = append(out, splitRange{s, end})
		}
	}
	for _, s := range shares {
		if s.Weight == 0 {
			continue
		}
		start := sum * splitTotal / total
		sum += uint64(s.Weight)
		end, given := sum*splitTotal/total, uint64(0)
		if s.isActive() {
			add(s, end)
			continue
		}
		for _, other := range shares {
			if other.isActive() {
				given += uint64(other.Weight)
				add(other, start+(end-start)*given/active)
			}
		}
	}
	return out
}

// key identifies a backend among those of a rule.
func (s share) key() string { return version([]byte(s.Service + " " + s.Subset))[:8] }

// splitTotal returns the sum of the weights in a rule's split. It does not depend on the rule's weights, so that a growing
// backend keeps the sessions that it has.
//
// Envoy selects a status and a cluster with remainders of the same random number. If both divisors were a million, the
// statuses would take all of their requests from the first clusters.
// A rule's first status therefore changes the sum, which can move the sessions of header affinity. So does removing its last.
func (r *SiteRule) splitTotal() uint64 {
	if len(r.Statuses) > 0 {
		return 1_000_001
	}
	return 1_000_000
}

// split returns copies of a route that divide its requests among the shares, which must be in canonical order. A session of
// the destination's affinity stays with one share:
//
//   - Header: the hash of the header selects the share.
//   - Cookie: a further cookie names the share. A hash would not do, because the first request has no cookie.
//   - Caller: the caller's rank selects the share (see WithCallerRank).
func split(route *routev3.Route, d *Destination, shares []share, splitTotal uint64) (out []*routev3.Route) {
	listed, all := d.Cluster(), splitRanges(shares, splitTotal)
	for _, s := range shares {
		listed += " " + s.key()
	}
	if all == nil { // the rule's statuses take all requests
		return nil
	}
	// Sessions also get the cookie while the other backends have the weight 0, so that the next step does not move them.
	cookie, sticky := "ztmesh-split-"+version([]byte(listed))[:8], d.Affinity.Cookie != "" && len(shares) > 1
	// Envoy drains a cluster that changes, so the weights belong only in the route. It hashes a key modulo their sum.
	weighted := &routev3.WeightedCluster{}
	var start uint64
	for i, s := range all {
		only := proto.CloneOf(route)
		if s.cluster != "" {
			only.GetRoute().ClusterSpecifier = &routev3.RouteAction_Cluster{Cluster: s.cluster}
		}
		entry := &routev3.WeightedCluster_ClusterWeight{Name: only.GetRoute().GetCluster(), Weight: wrapperspb.UInt32(uint32(s.end - start))}
		weighted.Clusters, start = append(weighted.Clusters, entry), s.end
		switch pair := cookie + "=" + s.key(); {
		case sticky:
			only.Match.Headers = append(only.Match.Headers, headerMatches("cookie", `(?:\C*[;, ])?`+pair+`(?:[;, ]\C*)?`))
			entry.ResponseHeadersToAdd = HeaderChanges{Add: map[string]string{"set-cookie": pair + "; Path=/; HttpOnly"}}.options()
			if !slices.ContainsFunc(all[:i], func(earlier splitRange) bool { return earlier.share == s.share }) {
				out = append(out, only)
			}
		case d.Affinity.Caller && i < len(all)-1:
			only.Match.RuntimeFraction = firstCallers(float64(s.end) / float64(splitTotal))
			out = append(out, only)
		case d.Affinity.Caller, len(all) == 1:
			return append(out, only)
		}
	}
	route = proto.CloneOf(route)
	action := route.GetRoute()
	action.ClusterSpecifier = &routev3.RouteAction_WeightedClusters{WeightedClusters: weighted}
	if a := d.Affinity; a.Header != "" {
		action.HashPolicy = []*routev3.RouteAction_HashPolicy{hashHeader(a.Header)}
	} else if a.Cookie != "" { // for a client that returns only the application's cookie
		action.HashPolicy = []*routev3.RouteAction_HashPolicy{hashCookie(&routev3.RouteAction_HashPolicy_Cookie{Name: a.Cookie})}
	}
	if action.HashPolicy != nil {
		weighted.RandomValueSpecifier = &routev3.WeightedCluster_UseHashPolicy{UseHashPolicy: wrapperspb.Bool(true)}
	}
	return append(out, route)
}

// callerRanks is the number of different ranks that callers have.
const callerRanks = 100

// rankKey returns the runtime key that is 100 for the proxies whose rank is below n, and 0 for the others.
func rankKey(n int) string { return "zt_rank.below_" + strconv.Itoa(n) }

// firstCallers matches the requests of a fraction of the callers. A proxy that has no rank matches that fraction of its requests.
func firstCallers(fraction float64) *corev3.RuntimeFractionalPercent {
	n := min(max(int(fraction*callerRanks+0.5), 1), callerRanks-1)
	return &corev3.RuntimeFractionalPercent{RuntimeKey: rankKey(n), DefaultValue: &typev3.FractionalPercent{Numerator: uint32(n)}}
}

// plannedBackend holds the settings in which a backend's cluster differs from that of its destination.
type plannedBackend struct {
	service   string // the service under which the requests are counted
	loadsWith string // see OnDemandGroup
}

// backendClusters returns the clusters for the backends of the route of a planned cluster's destination.
func (p plannedCluster) backendClusters() (out []plannedCluster) {
	route := p.to.route()
	if route == nil {
		return nil
	}
	byName := map[string]plannedCluster{}
	for i := range route.Rules {
		for _, to := range slices.Concat(route.Rules[i].Backends, route.Rules[i].Idle) {
			name := route.Cluster(to)
			if name == "" {
				continue
			}
			if _, planned := byName[name]; !planned {
				byName[name] = p.backendCluster(name, route, to)
			}
			d := byName[name].to
			d.RetryBudget = lowestBudget(d.RetryBudget, route.Rules[i].Retry)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(byName)) {
		out = append(out, byName[name])
	}
	return out
}

func (p plannedCluster) backendCluster(name string, route *ServiceRoute, to Backend) plannedCluster {
	d, backend := *p.to, &plannedBackend{p.to.Service, p.name}
	if !route.Narrows(to) {
		d.ID, d.IDs, d.Subset, backend.service = "", nil, to.Subset, to.Service
		for _, w := range route.Workloads {
			if to.Service == route.Service || to.Service == w.Name {
				d.IDs = append(d.IDs, w.ID)
			}
		}
		slices.Sort(d.IDs)
	}
	return plannedCluster{name: name, to: &d, host: p.host, backend: backend}
}

// describe completes the metadata of a backend's cluster.
func (p *plannedBackend) describe(c *clusterv3.Cluster, d *Destination) {
	if counted := c.GetMetadata().GetFilterMetadata()[countMetadata]; counted != nil {
		counted.Fields["service"] = structpb.NewStringValue(strings.Replace(counted.Fields["service"].GetStringValue(), d.Service, p.service, 1))
	}
	if mark := c.GetMetadata().GetFilterMetadata()[onDemandMetadata]; mark != nil {
		mark.Fields[groupKey] = structpb.NewStringValue(p.loadsWith)
	}
}
