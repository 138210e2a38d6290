package warnings

import (
	"cmp"
	"fmt"

	"github.com/ztmesh/ztmesh/controlplane/internal/reported"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The capabilities that a spec can need. Their rows determine which proxies lack them, and describe the effect.
var (
	transparent     = reported.Named("transparent")
	terminatesTLS   = reported.Named("terminates_tls")
	portRanges      = reported.Named("port_ranges")
	reachesTargets  = reported.Named("reaches_targets")
	leasesResponses = reported.Named("leases_responses")
)

// lacking returns the names of the connected instances that lack a capability, by workload. It considers only the
// instances for which the capability matters.
func (s *Snapshot) lacking(c reported.Capability, matters func(*ztv1.Proxy) bool) map[spec.Ref][]string {
	out := map[spec.Ref][]string{}
	for _, p := range s.Proxies {
		if p.Connected && matters(p) && !c.In(p) {
			ref, _ := spec.ParseRef(p.Workload, "") // the API enrolls only valid workload names
			out[ref] = append(out[ref], cmp.Or(p.Pod, p.Instance))
		}
	}
	return out
}

func anyInstance(*ztv1.Proxy) bool  { return true }
func hasEnvoy(p *ztv1.Proxy) bool   { return !p.Proxyless }
func intercepts(p *ztv1.Proxy) bool { return hasEnvoy(p) && (p.Intercepts || p.Pod != "") }

const warnNoInstanceCA = "instance-ca-missing"

// terminationWarnings returns a warning for each workload that sets instanceCA and has instances without a CA.
func terminationWarnings(s *Snapshot) (out []*ztv1.Warning) {
	for ref, instances := range s.lacking(terminatesTLS, hasEnvoy) {
		if w, declared := s.View.Index.Workload(ref); declared && w.InstanceCA != nil {
			out = append(out, about(&ztv1.Warning{
				Code: warnNoInstanceCA, Subject: ref.String(),
				Message: fmt.Sprintf("Workload %s sets instanceCA, but these instances %s: %s", ref, terminatesTLS.Without, phrase.List(instances, 3)),
				Hint:    "recreate the pods that existed before the setting, and run other proxies with a current ztagent",
			}, ref.String()))
		}
	}
	return out
}

const warnNoPortRanges = "port-ranges-unsupported"

// portRangeWarnings returns a warning for each workload that may call an external service with port ranges, and that has
// instances whose agents do not intercept those ports.
func portRangeWarnings(s *Snapshot) (out []*ztv1.Warning) {
	for ref, instances := range s.lacking(portRanges, intercepts) {
		for _, e := range s.View.Index.Externals(ref) {
			if e.PortRanges == nil {
				continue
			}
			out = append(out, about(&ztv1.Warning{
				Code: warnNoPortRanges, Subject: ref.String(),
				Message: fmt.Sprintf("Workload %s may call the port ranges of %s, but the agents of these instances are too old, and %s: %s",
					ref, e.Service, portRanges.Without, phrase.List(instances, 3)),
				Hint: "upgrade the agents or recreate the pods",
			}, ref.String(), e.Service.String()))
			break
		}
	}
	return out
}

const warnNoTargets = "destinations-unsupported"

// targetWarnings returns a warning for each gateway to which grants open external services, and that has instances that
// deny all access to them.
func targetWarnings(s *Snapshot) (out []*ztv1.Warning) {
	for ref, instances := range s.lacking(reachesTargets, anyInstance) {
		if services := names(s.View.Index.Targets(ref)); services != nil {
			out = append(out, about(&ztv1.Warning{
				Code: warnNoTargets, Subject: ref.String(),
				Message: fmt.Sprintf("Grants open %s to the clients of %s, but these instances have no agent or an old agent, and %s: %s",
					phrase.List(services, 3), ref, reachesTargets.Without, phrase.List(instances, 3)),
				Hint: "run each instance's proxy with the current version of ztagent",
			}, ref.String(), services...))
		}
	}
	return out
}
