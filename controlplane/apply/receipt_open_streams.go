package apply

import (
	"reflect"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/net/egressaddr"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The values of ztv1.OpenStreams.Cause.
const (
	openNotContinuous = "not-continuous"
	openWaiting       = "waiting"
	openTCP           = "tcp"
	openProxy         = "proxy"
)

// lostStreams describes a port or an external service whose streams may lose their access while their callers stay
// connected. No gate ends such streams.
type lostStreams struct {
	workload, port, external string
	cause                    string   // why they stay open even with current agents, or ""
	holders                  []string // the workloads and gateways whose agents must end them
}

// OpenStreams returns the ports and external services on which the revision does not end the streams that lose their
// access. The outdated function reports whether a workload or a gateway has a proxy without the current leases.
func (e *Effect) OpenStreams(outdated func(workload string) bool) (out []*ztv1.OpenStreams) {
	if e.lost == nil {
		return nil
	}
	known := map[string]bool{}
	isOutdated := func(workload string) bool {
		if _, ok := known[workload]; !ok {
			known[workload] = outdated(workload)
		}
		return known[workload]
	}
	for _, l := range e.lost() {
		if (l.cause == "" || l.cause == openWaiting) && slices.ContainsFunc(l.holders, isOutdated) {
			l.cause = openProxy
		}
		if l.cause != "" {
			out = append(out, &ztv1.OpenStreams{Workload: l.workload, Port: l.port, ExternalService: l.external, Cause: l.cause})
		}
	}
	return out
}

// findLostStreams compares the policies of the affected workloads. It errs on the side of listing a port.
func (e *Effect) findLostStreams() (out []lostStreams) {
	var workloads []string
	for _, i := range e.Affected {
		workloads = append(workloads, i.Workload)
	}
	slices.Sort(workloads)
	for _, name := range slices.Compact(workloads) {
		ref, _ := spec.ParseRef(name, "") // an instance's workload is always valid
		out = append(out, slices.Concat(e.lostAtPorts(ref), e.lostAtExternals(ref), e.lostAtTargets(ref))...)
	}
	return out
}

// lostAtPorts compares the ports of a workload. A removed port closes its gate.
func (e *Effect) lostAtPorts(ref spec.Ref) (out []lostStreams) {
	before, after := e.scope.before.Inbound(ref), e.scope.at.Inbound(ref)
	if before == nil || after == nil {
		return nil
	}
	for i := range before.Ports {
		was := &before.Ports[i]
		j := slices.IndexFunc(after.Ports, func(p policy.InboundPort) bool { return p.Number == was.Number })
		if j < 0 {
			continue
		}
		is := &after.Ports[j]
		l, verified, workloads := lostStreams{workload: ref.String(), port: is.Name}, was.Continuous && is.Continuous, false
		for _, id := range e.narrowedCallers(ref, was, is) {
			if gateway, ok := e.scope.before.GatewayCaller(id); ok {
				l.holders = append(l.holders, gateway.String())
			} else {
				workloads = true
			}
		}
		switch {
		case !workloads && l.holders == nil:
			continue
		case verified:
			l.holders = append(l.holders, l.workload)
		case workloads && is.Protocol == policy.TCP:
			l.cause = openTCP
		case workloads:
			l.cause = openNotContinuous
		case is.Protocol != policy.TCP && is.Protocol != policy.GRPC:
			l.cause = openWaiting
		}
		out = append(out, l)
	}
	return out
}

// narrowedCallers returns the identities that may lose some requests to a port, but that its gate still admits.
func (e *Effect) narrowedCallers(ref spec.Ref, was, is *policy.InboundPort) []string {
	before, at, when := e.scope.before, e.scope.at, e.Revision.When.AsTime()
	blocksUsers := func(old, next []policy.Block) bool {
		return slices.ContainsFunc(next, func(b policy.Block) bool {
			return b.Users != nil && !slices.ContainsFunc(old, func(o policy.Block) bool {
				return o.Users != nil && o.Users.Provider == b.Users.Provider && isSubset(b.Users.Subjects, o.Users.Subjects) && !hasExpired(o.Until, when)
			})
		})
	}
	var ids []string
	if blocksUsers(was.Blocks, is.Blocks) {
		ids = before.Callers(was.Rules)
	}
	if blocksUsers(was.TunnelBlocks, is.TunnelBlocks) {
		ids = append(ids, before.Callers(was.TunnelRules)...)
	}
	rules := slices.Concat(is.Rules, is.TunnelRules)
	for _, old := range slices.Concat(was.Rules, was.TunnelRules) {
		if wider := covering(rules, old, when); !slices.ContainsFunc(wider, func(r policy.Rule) bool { return reflect.DeepEqual(r.Callers, old.Callers) }) {
			ids = append(ids, without(before.Callers([]policy.Rule{old}), at.Callers(wider))...)
		}
	}
	slices.Sort(ids)
	ids = slices.Compact(ids)
	for _, closed := range e.ClosedAt(ref) {
		if closed.Port == was.Name {
			ids = without(ids, closed.SourceIDs)
		}
	}
	return ids
}

// lostAtExternals compares the external services that a workload may call.
func (e *Effect) lostAtExternals(ref spec.Ref) (out []lostStreams) {
	after, when := e.scope.at.Externals(ref), e.Revision.When.AsTime()
	for _, was := range e.scope.before.Externals(ref) {
		i := slices.IndexFunc(after, func(x policy.External) bool { return x.Service == was.Service })
		closed := i < 0 || len(after[i].Blocks) > len(was.Blocks)
		if closed && was.Via != (spec.Ref{}) { // the gateway's gate closes
			continue
		}
		if closed || losesServers(&was, &after[i]) || slices.ContainsFunc(was.Rules, func(old policy.Rule) bool { return covering(after[i].Rules, old, when) == nil }) {
			out = append(out, lostStreams{workload: ref.String(), external: was.Service.String(), holders: []string{ref.String()}})
		}
	}
	return out
}

// lostAtTargets compares the external services to which a gateway connects its clients.
func (e *Effect) lostAtTargets(gateway spec.Ref) (out []lostStreams) {
	for _, service := range e.scope.before.Targets(gateway) {
		was, _ := e.scope.before.Target(gateway, service)
		is, kept := e.scope.at.Target(gateway, service)
		if kept && !losesServers(&was.External, &is.External) && len(e.narrowedCallers(service, &was.Access, &is.Access)) == 0 {
			continue
		}
		l := lostStreams{workload: gateway.String(), external: service.String(), holders: []string{gateway.String()}}
		if was.Protocol != policy.TCP && was.Protocol != policy.GRPC {
			l.cause = openWaiting
		}
		out = append(out, l)
	}
	return out
}

func losesServers(was, is *policy.External) bool {
	return !isSubset(was.Hosts, is.Hosts) || !isSubset(was.Ports, is.Ports) || len(was.PortRanges.Without(is.PortRanges)) > 0 ||
		len(egressaddr.Subtract(was.Addresses, is.Addresses))+len(egressaddr.Subtract(was.AllowedAddresses, is.AllowedAddresses)) > 0
}

// covering returns the rules that allow every request that an old rule allows, apart from its callers. It recognizes
// only the simple ways to widen a rule.
func covering(rules []policy.Rule, old policy.Rule, now time.Time) (out []policy.Rule) {
	if hasExpired(old.Until, now) { // it allows nothing
		return []policy.Rule{old}
	}
	for _, r := range rules {
		if (r.Until.IsZero() || !old.Until.IsZero() && !r.Until.Before(old.Until)) && allows(r.Methods, old.Methods) && allows(r.Paths, old.Paths) && isSubset(r.Except, old.Except) &&
			slices.Equal(r.Upgrades, old.Upgrades) && allows(r.Windows, old.Windows) && allows(r.Sources, old.Sources) && isSubset(r.Headers, old.Headers) &&
			(r.CELText == "" || r.CELText == old.CELText) && (r.Users == nil || reflect.DeepEqual(r.Users, old.Users)) && (!r.Preflight || old.Preflight) {
			out = append(out, r)
		}
	}
	return out
}

// allows reports whether a list of alternatives includes another. A nil list allows everything.
func allows[E any](list, other []E) bool { return list == nil || other != nil && isSubset(other, list) }

func hasExpired(until, now time.Time) bool { return !until.IsZero() && !now.Before(until) }

// without removes the elements of a sorted list from ids.
func without(ids, sorted []string) []string {
	return slices.DeleteFunc(ids, func(id string) bool {
		_, found := slices.BinarySearch(sorted, id)
		return found
	})
}
