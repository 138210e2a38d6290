package api

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/apply"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// maxDelays is the number of proxies whose delay RolloutIn explains.
const maxDelays = 3

// RolloutIn is like ProgressIn, but the function also explains what the remaining proxies lack. The text is meant for
// everyone who can read the namespace's Kubernetes objects, so it only counts the proxies of other namespaces.
func (s *Server) RolloutIn(revision uint64, namespace string) (func() (confirmed, affected int, delays []string), error) {
	e, err := s.applier.EffectIn(s.cfg.Log.State(), revision, namespace)
	if err != nil {
		return nil, err
	}
	return func() (int, int, []string) {
		confirmed, open := s.proxyReceipts(e, true)
		open = slices.DeleteFunc(open, (*ztv1.ProxyReceipt).GetOptional)
		return len(confirmed), len(confirmed) + len(open), describeDelays(open, namespace)
	}, nil
}

// describeDelays returns one clause for each of the first proxies in a namespace whose delay has a known cause, and one for
// all proxies in other namespaces. It sorts the list.
func describeDelays(open []*ztv1.ProxyReceipt, namespace string) (out []string) {
	slices.SortFunc(open, func(a, b *ztv1.ProxyReceipt) int {
		return cmp.Or(cmp.Compare(len(b.Differs), len(a.Differs)), cmp.Compare(a.Instance, b.Instance))
	})
	others := 0
	for _, p := range open {
		switch {
		case namespaceOf(p.Workload) != namespace:
			others++
		case len(out) == maxDelays:
		case p.State == stateNacked:
			out = append(out, fmt.Sprintf("%s %s rejects %s", p.Workload, p.Instance, cmp.Or(p.Nacks[0].Resource, "its configuration")))
		case len(p.Differs) > 0:
			out = append(out, fmt.Sprintf("%s %s is waiting for %s", p.Workload, p.Instance, strings.Join(p.Differs, ", ")))
		case p.Server == "":
			out = append(out, fmt.Sprintf("%s %s is not connected", p.Workload, p.Instance))
		}
	}
	if others > 0 {
		out = append(out, phrase.Count(others, "remaining proxy is in another namespace", "remaining proxies are in other namespaces"))
	}
	return out
}

// ConnectedProxies returns the connected proxies of some workloads in two groups: those that enforce a namespace's documents
// as of a revision, and those that do not. Unlike a receipt, it needs neither the history nor a search for affected proxies.
func (s *Server) ConnectedProxies(revision uint64, namespace string, workloads []spec.Ref) (confirmed, lagging []*ztv1.ProxyReceipt) {
	e := &apply.Effect{Revision: &logv1.Revision{Revision: revision, Changes: []*logv1.Change{{Key: &logv1.Key{Namespace: namespace}}}}}
	for _, workload := range workloads {
		for i := range s.cfg.Log.State().InstancesOf(workload.String()) {
			e.Affected = append(e.Affected, &ztv1.InstanceRef{Instance: i.Id})
		}
	}
	confirmed, lagging = s.proxyReceipts(e, true)
	return confirmed, slices.DeleteFunc(lagging, func(p *ztv1.ProxyReceipt) bool { return p.Server == "" })
}
