package onboard

import (
	"maps"
	"net/netip"
	"regexp"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// addCalls keeps the calls from a namespace to namespaces that joined the mesh earlier working. Today those calls use
// the callees' Exceptions, but an Exception does not admit a pod with a sidecar. The calls therefore need Grants in the
// callees' namespaces. Such a Grant covers only a port that the pods can already reach.
//
// Calls to namespaces and hosts outside the mesh need no document, because sidecars let them pass by default.
func (g *generator) addCalls(o *Objects, namespace string, joining []string) error {
	from := spec.PodsBelongTo(g.mesh, g.cluster, namespace)
	addresses := o.podAddresses(namespace)
	reachable, unlikely := map[string][]target{}, map[string][]target{} // by namespace
	for _, d := range g.existing {
		e, ns := d.GetException(), d.Ref().Namespace
		if e.GetFinding() != spec.FindingPlaintext || !g.active(d) || ns == from || slices.Contains(joining, ns) {
			continue
		}
		switch t, ok := g.subjectOf(d); {
		case !ok || g.openTo(from, t) || slices.Contains(reachable[ns], t):
		case g.admitsPods(e, addresses):
			reachable[ns] = append(reachable[ns], t)
		case addresses == nil:
			unlikely[ns] = append(unlikely[ns], t)
		}
	}
	for _, ns := range g.Calls {
		if !slices.Contains(joining, ns) && !slices.ContainsFunc(g.existing, func(d *spec.Document) bool { return d.Ref().Namespace == ns }) {
			return errorf("remove it from --calls; calls to namespaces outside the mesh keep working", "namespace %s has no documents that you can read", ns)
		}
	}
	joined := g.learned[from] && g.Reopen != ReopenAll && !slices.ContainsFunc(o.pods, func(p *pod) bool {
		return p.Metadata.Namespace == namespace && p.isRunning() && !p.hasSidecar() && g.canJoin(p)
	})
	var others []string
	texts := o.configuration(namespace)
	for _, ns := range slices.Sorted(maps.Keys(reachable)) {
		switch {
		case g.Reopen != ReopenAll && g.owner(ns) == g.owner(from) && g.keepCalls(from, reachable[ns], !joined || slices.Contains(g.Calls, ns)):
		case !slices.Contains(g.Calls, ns) && joined:
		case !slices.Contains(g.Calls, ns) && !mentions(texts, anyName, ns):
			others = append(others, ns)
		case g.owner(ns) != g.owner(from):
			g.notes.add(Warning, "ask its owners for Grants before you restart the pods", "namespace %s calls namespace %s, whose documents have another owner", namespace, ns)
		default:
			g.grantCalls(namespace, from, reachable[ns], func(t target) bool {
				return addresses != nil || slices.Contains(g.Calls, ns) || g.isMentioned(texts, t.workload) || g.isSelected(o, texts, t.workload)
			})
		}
	}
	for _, ns := range slices.Sorted(maps.Keys(unlikely)) {
		if slices.Contains(g.Calls, ns) || !joined && mentions(texts, anyName, ns) {
			g.warnOmitted(slices.DeleteFunc(unlikely[ns], func(t target) bool { return slices.Contains(reachable[ns], t) }),
				"if the pods do reach them, run the command against the cluster, or list the pod network with --peers",
				"the Exceptions of these ports do not seem to admit the pods in namespace "+namespace)
		}
	}
	if others != nil {
		g.notes.add(Warning, "name those that it calls with --calls", "pods in namespace %s can reach %s in the mesh through Exceptions, which stop admitting a pod once it has a sidecar",
			namespace, phrase.List(others, maxListed))
	}
	return nil
}

// grantCalls adds temporary Grants for the calls from a Kubernetes namespace, which belongs to the mesh namespace from, to
// the selected ports of one other namespace.
func (g *generator) grantCalls(namespace, from string, ports []target, selected func(target) bool) {
	callee := ports[0].workload.Namespace
	var omitted []target
	for _, t := range ports {
		switch {
		case g.Reopen != ReopenAll && g.callGrants(from, t) != nil:
		case selected(t):
			g.addGrants(t, from+"-to", &ztv1.Caller{Namespaces: []string{from}})
		default:
			omitted = append(omitted, t)
		}
	}
	if len(omitted) < len(ports) {
		g.notes.add(Info, "run \"ztctl suggest -n "+callee+"\" too before they expire", "the output has temporary Grants in namespace %s, because namespace %s calls it", callee, namespace)
	}
	g.warnOmitted(omitted, "if the pods call them, run the command against the cluster, or add --calls "+callee+" to grant them all",
		"the input has no pod addresses, and the configuration in namespace "+namespace+" does not name their services")
}

// warnOmitted lists the ports of another namespace that get no Grant, if there are any.
func (g *generator) warnOmitted(ports []target, hint, cause string) {
	var names []string
	for _, t := range ports {
		names = append(names, t.String())
	}
	if slices.Sort(names); names != nil {
		g.notes.add(Warning, hint, "the output has no Grants for %s, because %s", strings.Join(slices.Compact(names), ", "), cause)
	}
}

// callGrants returns the temporary Grants that an earlier run created for the calls from a namespace to a port.
func (g *generator) callGrants(from string, t target) []*spec.Document {
	return slices.DeleteFunc(g.policyOf(t).temporary, func(d *spec.Document) bool {
		return d.GetGrant() == nil || !strings.HasPrefix(d.Ref().Name, from+"-to-")
	})
}

// keepCalls keeps the temporary Grants for the calls from a namespace to the given ports of another namespace. It
// reports whether permanent Grants already define which of these calls are allowed.
func (g *generator) keepCalls(from string, ports []target, explain bool) (learned bool) {
	callee := ports[0].workload.Namespace
	learned = slices.ContainsFunc(g.existing, func(d *spec.Document) bool {
		callers := d.GetGrant().GetFrom()
		return d.Ref().Namespace == callee && !d.IsTemporary() && (slices.Contains(callers.GetNamespaces(), from) ||
			slices.ContainsFunc(callers.GetWorkloads(), func(name string) bool { return strings.HasPrefix(name, from+"/") }))
	})
	for _, t := range ports {
		if g.keep(g.callGrants(from, t), learned) && !g.Renew {
			g.expired = append(g.expired, t.String())
		}
	}
	if learned && explain {
		g.notes.add(Warning, "check that they cover its calls, or add --reopen all", "left namespace %s unchanged, because it already has Grants for namespace %s", callee, from)
	}
	return learned
}

// podAddresses returns the addresses of a namespace's pods, or nil if the input has none.
func (o *Objects) podAddresses(namespace string) (addresses []netip.Addr) {
	for _, p := range o.pods {
		for _, ip := range p.Status.PodIPs {
			if a, err := netip.ParseAddr(ip.IP); err == nil && p.Metadata.Namespace == namespace && !p.Spec.HostNetwork {
				addresses = append(addresses, a)
			}
		}
	}
	return addresses
}

// minPodRangeBits is the number of host bits in the smallest range from which a node assigns pod addresses.
const minPodRangeBits = 4

// admitsPods reports whether an Exception admits any of the given pod addresses. Without addresses, it reports whether the
// Exception has a range that could be part of the pod network.
func (g *generator) admitsPods(e *ztv1.Exception, addresses []netip.Addr) bool {
	if addresses != nil {
		return slices.ContainsFunc(addresses, func(a netip.Addr) bool { return covers(e.GetPeers(), a) })
	}
	networks := slices.Concat(g.peers, g.Peers, []string{"fc00::/7"})
	return slices.ContainsFunc(e.GetPeers(), func(text string) bool {
		peers, err := netip.ParsePrefix(text)
		return err == nil && peers.Addr().BitLen()-peers.Bits() >= minPodRangeBits && slices.ContainsFunc(networks, func(text string) bool {
			network, err := netip.ParsePrefix(text)
			return err == nil && network.Overlaps(peers)
		})
	})
}

// anyName is the expression with which mentions finds any service of a namespace.
const anyName = `[\w-]*[a-z0-9]`

// mentions reports whether any text contains a host name in a namespace, such as "db.data" or
// "db.data.svc.cluster.local". The name is a regular expression for the service's label.
func mentions(texts []string, name, namespace string) bool {
	host := regexp.MustCompile(`(^|[^\w-])` + name + `\.` + regexp.QuoteMeta(namespace) + `(\.svc\b|\.mesh\b|[^a-zA-Z0-9._-]|$)`)
	return slices.ContainsFunc(texts, host.MatchString)
}

// isMentioned reports whether any text contains the host name of a workload, or of a Service that includes the workload.
func (g *generator) isMentioned(texts []string, workload spec.Ref) bool {
	names := []string{workload.Name}
	for _, d := range g.existing {
		members := d.GetService().GetWorkloads()
		if d.Ref().Namespace == workload.Namespace && (slices.Contains(members, workload.Name) || slices.Contains(members, workload.String())) {
			names = append(names, d.Ref().Name)
		}
	}
	return slices.ContainsFunc(names, func(name string) bool { return mentions(texts, regexp.QuoteMeta(name), workload.Namespace) })
}

// isSelected reports whether any text contains the host name of a Kubernetes Service that selects a workload's pods. The
// input must have both the Service and the pods.
func (g *generator) isSelected(o *Objects, texts []string, workload spec.Ref) bool {
	d := g.byKey[spec.Key{Kind: spec.KindWorkload, Namespace: workload.Namespace, Name: workload.Name}]
	if d == nil {
		return false
	}
	account, inPods := d.ServiceAccount()
	return inPods && slices.ContainsFunc(o.pods, func(p *pod) bool {
		return account == spec.ServiceAccount{Cluster: g.cluster, Namespace: p.Metadata.Namespace, Name: p.account()} &&
			slices.ContainsFunc(o.services, func(s *service) bool {
				return s.selects(p) && mentions(texts, regexp.QuoteMeta(s.Metadata.Name), s.Metadata.Namespace)
			})
	})
}

// configuration returns the texts in a namespace that may contain host names. It does not read Secrets.
func (o *Objects) configuration(namespace string) (texts []string) {
	for _, p := range o.pods {
		if p.Metadata.Namespace == namespace {
			for _, c := range slices.Concat(p.Spec.InitContainers, p.Spec.Containers) {
				texts = append(texts, c.settings()...)
			}
		}
	}
	for _, c := range o.configMaps {
		if c.Metadata.Namespace == namespace {
			texts = slices.AppendSeq(texts, maps.Values(c.Data))
		}
	}
	for _, s := range o.services {
		if s.Metadata.Namespace == namespace {
			texts = append(texts, s.Spec.ExternalName)
		}
	}
	return texts
}

// openTo reports whether an existing Grant already lets every workload of a namespace send any request to the port. The
// Grants of an earlier run do not count, because addGrants repeats or renews them.
func (g *generator) openTo(namespace string, t target) bool {
	return slices.ContainsFunc(g.existing, func(d *spec.Document) bool {
		from, to := d.GetGrant().GetFrom(), d.GetGrant().GetTo()
		return t.grantedBy(d) && g.active(d) && !limitsRequests(to) && from.GetUsers() == nil && d.GetGrant().GetWhen() == nil &&
			(from.GetAnyWorkload() || slices.Contains(from.GetNamespaces(), namespace) && !d.IsTemporary())
	})
}
