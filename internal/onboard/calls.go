package onboard

import (
	"maps"
	"net/netip"
	"regexp"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// addCalls keeps the calls from a namespace to namespaces that joined the mesh earlier working. Today those calls use
// the callees' Exceptions, but an Exception does not admit a pod with a sidecar. The calls therefore need Grants in the
// callees' namespaces. Such a Grant covers only a port that the pods can already reach.
//
// Calls to namespaces and hosts outside the mesh need no document, because sidecars let them pass by default.
func (g *generator) addCalls(o *Objects, namespace string, joining []string) error {
	from := spec.PodsBelongTo(g.mesh, g.cluster, namespace)
	reachable := map[string][]target{} // by namespace
	for _, d := range g.existing {
		e, ns := d.GetException(), d.Ref().Namespace
		if e.GetFinding() != spec.FindingPlaintext || !g.active(d) || ns == from || slices.Contains(joining, ns) || !o.mayUse(e, namespace) {
			continue
		}
		if t, ok := g.subjectOf(d); ok && !g.openTo(from, t) && !slices.Contains(reachable[ns], t) {
			reachable[ns] = append(reachable[ns], t)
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
	for _, ns := range slices.Sorted(maps.Keys(reachable)) {
		switch {
		case g.Reopen != ReopenAll && g.owner(ns) == g.owner(from) && g.keepCalls(from, reachable[ns], !joined || slices.Contains(g.Calls, ns)):
		case !slices.Contains(g.Calls, ns) && joined:
		case !slices.Contains(g.Calls, ns) && !o.mentions(namespace, ns):
			others = append(others, ns)
		case g.owner(ns) != g.owner(from):
			g.notes.add(Warning, "ask its owners for Grants before you restart the pods", "namespace %s calls namespace %s, whose documents have another owner", namespace, ns)
		default:
			for _, t := range reachable[ns] {
				if g.Reopen == ReopenAll || g.callGrants(from, t) == nil {
					g.addGrants(t, from+"-to", &ztv1.Caller{Namespaces: []string{from}})
				}
			}
			g.notes.add(Info, "run \"ztctl suggest -n "+ns+"\" too before they expire", "the output has temporary Grants in namespace %s, because namespace %s calls it", ns, namespace)
		}
	}
	if others != nil {
		g.notes.add(Warning, "name those that it calls with --calls", "pods in namespace %s can reach %s in the mesh through Exceptions, which stop admitting a pod once it has a sidecar",
			namespace, phrase.List(others, maxListed))
	}
	return nil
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

// mayUse reports whether an Exception may admit pods of the namespace. Without pod addresses, every Exception may.
func (o *Objects) mayUse(e *ztv1.Exception, namespace string) bool {
	known := false
	for _, p := range o.pods {
		for _, ip := range p.Status.PodIPs {
			if a, err := netip.ParseAddr(ip.IP); err == nil && p.Metadata.Namespace == namespace && !p.Spec.HostNetwork {
				if known = true; covers(e.GetPeers(), a) {
					return true
				}
			}
		}
	}
	return !known
}

// mentions reports whether the configuration in one namespace contains a host name in another, such as "db.data" or
// "db.data.svc.cluster.local". It does not read Secrets.
func (o *Objects) mentions(namespace, other string) bool {
	host := regexp.MustCompile(`[a-z0-9]\.` + regexp.QuoteMeta(other) + `(\.svc\b|\.mesh\b|[^a-zA-Z0-9._-]|$)`)
	var texts []string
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
	return slices.ContainsFunc(texts, host.MatchString)
}

// openTo reports whether an existing Grant already lets every workload of a namespace send any request to the port. The
// Grants of an earlier run do not count, because addGrants repeats or renews them.
func (g *generator) openTo(namespace string, t target) bool {
	return slices.ContainsFunc(g.existing, func(d *spec.Document) bool {
		from, to := d.GetGrant().GetFrom(), d.GetGrant().GetTo()
		limits := len(to.GetMethods()) + len(to.GetPaths()) + len(to.GetUserPaths()) + len(to.GetExcept()) + len(to.GetUpgrades())
		return t.grantedBy(d) && g.active(d) && limits == 0 && from.GetUsers() == nil && d.GetGrant().GetWhen() == nil &&
			(from.GetAnyWorkload() || slices.Contains(from.GetNamespaces(), namespace) && !d.IsTemporary())
	})
}
