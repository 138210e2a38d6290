package why

import (
	"fmt"
	"maps"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// The machine from which a call leaves resolves the external host. A host that the servers cannot resolve is therefore a
// problem only for the instances that have not reported a result of their own.

// A serviceHost is an exact host of an external service.
type serviceHost struct {
	service spec.Ref
	host    string
}

func (h serviceHost) document() string {
	return spec.Key{Kind: spec.KindService, Namespace: h.service.Namespace, Name: h.service.Name}.String()
}

// lookupsOf counts the running instances that resolve a host themselves, and reports whether no other instance needs the
// servers' addresses. Otherwise, it returns an addition to the servers' reason, which may be empty.
func lookupsOf(h serviceHost, instances []*Instance) (resolving int, all bool, detail string) {
	var lacking []*Instance
	for _, i := range withoutAway(instances) {
		at := slices.IndexFunc(i.Hosts, func(l *ztv1.HostLookup) bool { return l.Host == h.host && l.Service == h.service.String() })
		switch {
		case !i.Connected || i.Proxyless:
		case at >= 0 && i.Hosts[at].Problem == "":
			resolving++
		default:
			if lacking = append(lacking, i); at >= 0 && detail == "" {
				detail = fmt.Sprintf("; instance %s of %s cannot resolve it either: %s", i.Instance, i.Workload, i.Hosts[at].Problem)
			}
		}
	}
	if resolving > 0 && lacking != nil && detail == "" {
		detail = fmt.Sprintf("; instance %s of %s depends on the servers' result, because it has no agent or an old one", lacking[0].Instance, lacking[0].Workload)
	}
	return resolving, resolving > 0 && lacking == nil, detail
}

// UnresolvedHosts returns c.Unresolved without the hosts that every connecting instance resolves itself. The instances are
// keyed by workload.
func UnresolvedHosts(c *Call, instances map[string][]*Instance) (out []*ztv1.UnresolvedHost) {
	connecting := connectingInstances(c, instances)
	for _, u := range c.Unresolved {
		rest := &ztv1.UnresolvedHost{Host: u.Host, Reason: u.Reason, Hint: u.Hint}
		for _, document := range u.NamedBy {
			if of := connecting[[2]string{document, u.Host}]; of != nil {
				_, all, detail := lookupsOf(of.serviceHost, of.instances)
				if all {
					continue
				}
				if rest.Reason == u.Reason {
					rest.Reason += detail
				}
			}
			rest.NamedBy = append(rest.NamedBy, document)
		}
		if rest.NamedBy != nil {
			out = append(out, rest)
		}
	}
	return out
}

// connectors lists the instances whose proxies connect to a host.
type connectors struct {
	serviceHost
	instances []*Instance
}

// connectingInstances returns the connectors by document and host, or nil if they cannot affect c.Unresolved.
func connectingInstances(c *Call, instances map[string][]*Instance) map[[2]string]*connectors {
	reports := false
	for _, all := range instances {
		reports = reports || slices.ContainsFunc(all, func(i *Instance) bool { return len(i.Hosts) > 0 })
	}
	if !reports || len(c.Unresolved) == 0 {
		return nil
	}
	out := map[[2]string]*connectors{}
	index, _ := c.Index.WithoutExpired(c.Now)
	for _, workload := range slices.Sorted(maps.Keys(instances)) {
		add := func(service spec.Ref, hosts []string) {
			for _, host := range hosts {
				h := serviceHost{service, host}
				key := [2]string{h.document(), host}
				if out[key] == nil {
					out[key] = &connectors{serviceHost: h}
				}
				out[key].instances = append(out[key].instances, instances[workload]...)
			}
		}
		ref := instances[workload][0].workload()
		for _, e := range index.Externals(ref) {
			if e.Via == (spec.Ref{}) {
				add(e.Service, e.Hosts)
			}
		}
		for _, f := range index.GatewayServices(ref) {
			add(f.Service, f.Hosts)
		}
	}
	return out
}

// leavesFrom returns the workload or gateway whose proxies connect to the external service, and its instances.
func (w *trace) leavesFrom() (spec.Ref, []*Instance) {
	if w.external.Via != (spec.Ref{}) {
		return w.gateway()
	}
	return w.caller, w.callers
}

// callsHost reports whether the call may go to a host of the external service. It ignores the hosts that the caller's
// proxy does not route to the service.
func (w *trace) callsHost(host string) bool {
	dialed := w.target.service == "" && w.external.Covers(w.target.dial())
	return slices.Contains(w.hosts(), host) && (!dialed || host == w.target.host)
}

// checkResolved reports whether the hosts of an external service have addresses where the call leaves.
func (w *trace) checkResolved() bool {
	_, instances := w.leavesFrom()
	for _, u := range w.Unresolved {
		h := serviceHost{w.service, u.Host}
		if !slices.Contains(u.NamedBy, h.document()) || !w.callsHost(u.Host) {
			continue
		}
		switch resolving, all, detail := lookupsOf(h, instances); {
		case all:
			continue
		case resolving > 0:
			w.add("route", partly, u.Hint, "some proxies have no address for %s: %s%s", u.Host, u.Reason, detail)
		default:
			w.add("route", wrong, u.Hint, "the proxies have no address for %s: %s%s", u.Host, u.Reason, detail)
		}
		return false
	}
	return true
}

// maxShownLookups limits the results that showLookups reports.
const maxShownLookups = 5

// showLookups reports which addresses the proxies use for the external service's hosts, and where they come from.
func (w *trace) showLookups() {
	if w.external == nil {
		return
	}
	ref, instances := w.leavesFrom()
	shown := map[[3]string]bool{}
	for _, i := range instances {
		for _, l := range w.clusterOf(i, xds.HostLookupsReading(w.service.String())).GetLookups() {
			key := [3]string{l.Host, l.Source, l.Problem}
			if shown[key] || len(shown) == maxShownLookups || len(l.Addresses) == 0 || !w.callsHost(l.Host) {
				continue
			}
			state, hint := ok, ""
			if shown[key] = true; l.Problem != "" {
				state, hint = note, "to use this machine's own result, check the hosts file and the DNS servers of "+i.Address
			}
			w.add("route", state, hint, "the proxy of %s (instance %s) reaches %s at %s", ref, i.Instance, l.Host, xds.DescribeHostAddresses(l.Addresses, l.Source, l.Problem))
		}
	}
}
