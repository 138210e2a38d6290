package meter

import (
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The gate of an HTTP port denies a caller by closing its connections, for example during the first minute of a Block.
// The caller's proxy then counts failed requests, and the callee's proxy counts denied connections, which include health
// checks. Only a server can tell that these counts describe the same denials.

// withGateDenials returns the samples of a report such that each request that a gate has denied counts as one denial.
// It also omits the connections that an egress gateway counts.
func (m *Meter) withGateDenials(ix *policy.Index, who Reporter, r report, now time.Time) []*ztv1.TrafficSample {
	reporter, err := spec.ParseRef(who.Workload, "")
	if err != nil {
		return r.samples
	}
	out := make([]*ztv1.TrafficSample, 0, len(r.samples))
	for _, s := range r.samples {
		switch {
		case !s.Outbound && s.Reason == trafficstats.ReasonLeftToCaller && m.AdmittedRecently(ix, reporter, s.Port, s.Peer, now), leftToGateway(ix, s):
			continue
		case s.Outbound && s.Failed && !s.Tcp && r.age <= specMemory && isBlocked(ix, reporter, s, now):
			k := trafficstats.KeyOf(s)
			k.Failed, k.Denied = false, true
			denied := k.Sample()
			s, denied.Count = denied, s.Count
		}
		out = append(out, s)
	}
	return out
}

// AdmittedRecently reports whether a caller has had access to a port within the last two minutes. Only then is it
// credible that a denied connection is a health check, or that the caller's proxy counts its requests.
func (m *Meter) AdmittedRecently(current *policy.Index, callee spec.Ref, port, callerID string, now time.Time) bool {
	return slices.ContainsFunc(m.specs.update(current, now), func(ix *policy.Index) bool {
		return ix.Admits(callee, port, callerID, now) || ix.Admits(callee, port, callerID, now.Add(-specMemory))
	})
}

// isBlocked reports whether a Block denies all of a caller's requests to the destination of an outbound sample.
func isBlocked(ix *policy.Index, caller spec.Ref, s *ztv1.TrafficSample, now time.Time) bool {
	service, err := spec.ParseRef(s.Peer, "")
	if err != nil {
		return false
	}
	id := policy.ID(ix.TrustDomain(), caller)
	unblocked := func(member spec.Ref) bool {
		if ix.Admits(member, s.Port, id, now) { // much cheaper than Decide
			return true
		}
		d := ix.Decide(policy.Request{CallerID: id, Service: member, Port: s.Port, Method: "GET", Path: "/", Time: now})
		return !strings.HasPrefix(d.Reason, "block:")
	}
	return slices.ContainsFunc(ix.Backends(service), func(b policy.Backend) bool {
		return b.Port == s.Port && len(b.Workloads) > 0 && !slices.ContainsFunc(b.Workloads, unblocked)
	})
}
