package plan

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// portChanges returns the connections that the "to" spec allows on ports that an external service lacks in the "from" spec,
// for the changed TCP services that have port ranges in either spec. A grant covers all ports of a service, so
// policy.DiffWithRoutes does not tell them apart. The result is instead the comparison with a spec that lacks the services.
func portChanges(from, to *policy.Index, changed []spec.Key, now time.Time, ended func() error) ([]policy.Change, error) {
	var services []spec.Key
	added := map[spec.Ref][]string{} // the ranges of each service
	for _, k := range changed {
		ref := spec.Ref{Namespace: k.Namespace, Name: k.Name}
		was, existed := from.External(ref)
		is, exists := to.External(ref)
		if k.Kind != spec.KindService || !existed || !exists || was.Protocol != is.Protocol || was.PortRanges == nil && is.PortRanges == nil {
			continue
		}
		if added[ref] = is.AllPorts().Without(was.AllPorts()).Strings(); added[ref] != nil {
			services = append(services, k)
		}
	}
	if services == nil {
		return nil, nil
	}
	changes, err := policy.DiffWithRoutes(to.With(nil, services), to, services, now, ended)
	changes = slices.DeleteFunc(changes, func(c policy.Change) bool { return !c.Allowed || added[c.Service] == nil })
	for i := range changes {
		c, ports := &changes[i], added[changes[i].Service]
		c.Where = append(slices.Clip(c.Where), policy.Clause{Field: policy.FieldPort, Values: ports})
		c.Witness.Port, _, _ = strings.Cut(ports[0], "-")
	}
	return changes, err
}

// addPortChanges adds the access that callers gain and lose because the port ranges of external services change.
func (p *Plan) addPortChanges(before, after *census, changed []spec.Key, fixedTime bool, ended func() error) error {
	gained, err := portChanges(before.Index, after.Index, changed, p.At, ended)
	if err != nil {
		return err
	}
	lost, err := portChanges(after.Index, before.Index, changed, p.At, ended)
	if err != nil {
		return err
	}
	for _, c := range lost {
		c.Allowed, c.Before, c.After = false, c.After, c.Before
		gained = append(gained, c)
	}
	if len(gained) == 0 {
		return nil
	}
	uncalled := p.Uncalled // the other changes have already listed the services that lose their last caller
	p.addRequests(gained, before, after, fixedTime)
	p.Uncalled = uncalled
	for _, sets := range [][]Requests{p.Allowed, p.Denied} {
		slices.SortStableFunc(sets, func(a, b Requests) int { return cmp.Compare(a.Service, b.Service) })
	}
	return nil
}

// movedRanges describes the ports of external hosts that belong to another service after the change, if either service
// has port ranges. It ignores the services with ExplicitOnly, which can share a host and port with another service.
func movedRanges(before, after []policy.External) (was, is map[string]string) {
	was, is = map[string]string{}, map[string]string{}
	byHost := map[string][]*policy.External{}
	for i := range after {
		if o := &after[i]; !o.ExplicitOnly {
			for _, host := range o.Hosts {
				byHost[host] = append(byHost[host], o)
			}
		}
	}
	for i := range before {
		e := &before[i]
		for _, host := range e.Hosts {
			for _, o := range byHost[host] {
				if e.ExplicitOnly || e.PortRanges == nil && o.PortRanges == nil || e.Service == o.Service {
					continue
				}
				if moved := e.AllPorts().Intersect(o.AllPorts()); moved != nil {
					called := host + ":" + strings.Join(moved.Strings(), ",")
					was[called], is[called] = e.Service.String(), o.Service.String()
				}
			}
		}
	}
	return was, is
}
