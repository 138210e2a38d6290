package reconcile

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"maps"
	"slices"
	"strings"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/formername"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/xds"
)

// A port that keeps its number and protocol has only been renamed. Its open connections still use the gates, filters and routes of
// the former name, so these follow the port's current policy for as long as gateHistory, which outlasts a draining listener.

// renamedTo returns the name that a port has in the next index, or "" if the port is gone.
func renamedTo(old, next *policy.Index, workload spec.Ref, port string) string {
	was, _ := old.Workload(workload)
	is, _ := next.Workload(workload)
	if was == nil || is == nil {
		return ""
	}
	for _, p := range was.Ports {
		if i := slices.IndexFunc(is.Ports, func(o policy.Port) bool { return o.Number == p.Number && o.Protocol == p.Protocol }); i >= 0 && p.Name == port {
			return is.Ports[i].Name
		}
	}
	return ""
}

func hasPort(ix *policy.Index, workload spec.Ref, name string) bool {
	w, ok := ix.Workload(workload)
	return ok && slices.ContainsFunc(w.Ports, func(p policy.Port) bool { return p.Name == name })
}

// followRenames updates the former names of the ports of the changed Workloads.
func (g gates) followRenames(old, next *policy.Index, changed []spec.Key, at time.Time) {
	for _, k := range changed {
		ref := spec.Ref{Namespace: k.Namespace, Name: k.Name}
		was, existed := old.Workload(ref)
		if k.Kind != spec.KindWorkload || !existed {
			continue
		}
		var list []closure
		for _, c := range g[ref.String()] {
			if c.renamedTo != "" {
				// A port that gets another number or protocol keeps its callers, whose old connections must stay revocable.
				if c.renamedTo = cmp.Or(renamedTo(old, next, ref, c.renamedTo), c.renamedTo); !hasPort(next, ref, c.renamedTo) || c.renamedTo == c.port {
					continue
				}
			}
			list = append(list, c)
		}
		for _, p := range was.Ports {
			if name := renamedTo(old, next, ref, p.Name); name != "" && name != p.Name {
				list = append(list, closure{closedGate: closedGate{since: at}, port: p.Name, renamedTo: name})
			}
		}
		g.set(ref.String(), list)
	}
}

// byAdmission separates the callers that may connect to a port from the others. Each list stays sorted.
func byAdmission(ix *policy.Index, s policy.PairSet, port string, now time.Time) (admitted, others []string) {
	for _, id := range s.SourceIDs {
		if ix.Admits(s.Service, port, id, now) {
			admitted = append(admitted, id)
		} else {
			others = append(others, id)
		}
	}
	return admitted, others
}

// closeFormer closes the gates that some callers had under the former names of a port. If another port has taken such a name, its
// own callers must be able to connect again, so their gates close only briefly.
func (g gates) closeFormer(next *policy.Index, s policy.PairSet, now time.Time) {
	for _, c := range g[s.Service.String()] {
		if former := s; c.renamedTo == s.Port {
			former.Port = c.port
			brief, lasting := byAdmission(next, s, c.port, now)
			g.close(former, brief, lasting, now)
		}
	}
}

// A formerName is an earlier name of a port.
type formerName struct{ name, port string }

// formerNames returns the former names of the ports of each workload that has any.
func (g gates) formerNames() map[spec.Ref][]formerName {
	out := map[spec.Ref][]formerName{}
	for workload, list := range g {
		for _, c := range list {
			if c.renamedTo != "" {
				ref, _ := spec.ParseRef(workload, "") // valid, because it comes from the index
				out[ref] = append(out[ref], formerName{c.port, c.renamedTo})
			}
		}
	}
	return out
}

// withFormerGates adds to some sets of a workload those for the former names of their ports.
func (s *servedState) withFormerGates(workload spec.Ref, sets []policy.PairSet) []policy.PairSet {
	out := slices.Clip(sets)
	for _, f := range s.former[workload] {
		for _, set := range sets {
			if set.Port == f.port {
				set.Port = f.name
				out = append(out, set)
			}
		}
	}
	return out
}

// withFormerNames returns the resources of an instance's proxy with the former names of the ports that it serves or calls.
func (r *Reconciler) withFormerNames(s *servedState, i *logv1.Instance, p *proxy, c *xds.Config, resources *xds.Resources) *xds.Resources {
	if len(s.former) == 0 {
		return resources
	}
	workload, host, targets := p.workload, instanceOf(i, p.features).HostFeatures(), s.formerTargets(c)
	if s.former[workload] == nil && len(targets) == 0 {
		return resources
	}
	out := maps.Clone(*resources)
	out[formername.Type] = map[string]*xds.Resource{}
	if len(targets) > 0 {
		out[xds.RouteType] = maps.Clone(out[xds.RouteType])
		for name, routes := range out[xds.RouteType] {
			type key struct{ version string }
			out[xds.RouteType][name], _ = s.backends(key{routes.Version}, func() any { return withTargets(routes, targets) }).(*xds.Resource)
		}
	}
	if s.former[workload] != nil {
		out[xds.ClusterType], out[xds.ListenerType] = maps.Clone(out[xds.ClusterType]), maps.Clone(out[xds.ListenerType])
	}
	for _, f := range s.former[workload] {
		if l := resources.Get(xds.ListenerType, xds.InboundListener(f.port)); l != nil {
			out[xds.ListenerType][l.Name] = withWarming(l)
		}
		type key struct {
			config *xds.Config
			host   xds.HostFeatures
			formerName
		}
		built, _ := s.backends(key{c, host, f}, func() any { return r.buildFormer(c, host, f) }).([]*xds.Resource)
		for _, resource := range built {
			if resource.Type == xds.ClusterType {
				out[xds.ClusterType][resource.Name] = resource
			} else {
				out[formername.Type][resource.Name] = resource
			}
		}
	}
	return &out
}

// underFormerName returns a configuration whose only served port has a former name, or nil if that name is not served.
func underFormerName(c *xds.Config, f formerName) *xds.Config {
	named := func(name string) int {
		return slices.IndexFunc(c.Inbound, func(in xds.Inbound) bool { return in.Name == name })
	}
	if named(f.port) < 0 || named(f.name) >= 0 { // another port may have taken the name
		return nil
	}
	former, in := *c, c.Inbound[named(f.port)]
	in.Name, in.Gate, in.Hosts = f.name, slices.Clone(in.Gate), slices.Clip(in.Hosts)
	for i, g := range in.Gate {
		in.Gate[i].Key = xds.GateKey(c.Workload, f.name, g.ID)
	}
	for _, name := range in.Hosts { // a caller may still send the host with the former name
		if rest, ok := strings.CutPrefix(name, f.port+"."); ok && strings.Count(rest, ".") == 2 {
			in.Hosts = append(in.Hosts, f.name+"."+rest)
		}
	}
	former.Inbound = []xds.Inbound{in}
	return &former
}

// buildFormer returns the clusters, routes and extensions that a served port would have under a former name. Renamed copies of
// the current ones would not do, because Envoy keeps a resource's old version if only the version changes.
func (r *Reconciler) buildFormer(c *xds.Config, host xds.HostFeatures, f formerName) (out []*xds.Resource) {
	former := underFormerName(c, f)
	if former == nil {
		return nil
	}
	prepared, err := r.pool.cache.Prepare(former, host)
	if err != nil {
		r.cfg.Logger.Error("the connections from before a port was renamed get no more requests", "workload", c.Workload, "port", f.port, "error", err)
		return nil
	}
	for _, resource := range prepared.WithListeners(nil).All() {
		if isOfPort(resource, c.Workload, f.name) {
			out = append(out, resource)
		}
	}
	return out
}

// isOfPort reports whether a cluster, a route configuration or an extension belongs to a served port.
func isOfPort(r *xds.Resource, workload, port string) bool {
	kind, _, _ := strings.Cut(r.Name, "/")
	name := kind + "/" + workload + "/" + port
	switch r.Type {
	case xds.ClusterType:
		name = xds.AppCluster(port)
	case xds.RouteType:
		name = xds.InboundListener(port)
	}
	return r.Name == name || strings.HasPrefix(r.Name, name+"/")
}

// formerTargets maps the target of each renamed destination to its former targets. An application's connection keeps the target
// that it got when it was intercepted, and the routes select a virtual host by that target (see xds/outbound_original_dst.go).
func (s *servedState) formerTargets(c *xds.Config) map[string][]string {
	out := map[string][]string{}
	for workload, names := range s.former {
		for _, ref := range append(s.index.ServicesOf(workload), workload) {
			service := ref.String()
			for _, f := range names {
				if slices.ContainsFunc(c.Destinations, func(d xds.Destination) bool { return d.Service == service && d.Port == f.port }) {
					for _, kind := range []string{"http/svc/", "http/peer/"} {
						target := kind + service + "/" + f.port
						out[target] = append(out[target], kind+service+"/"+f.name)
					}
				}
			}
		}
	}
	return out
}

// maxRetargeted is the size in bytes of the largest route configuration that withTargets decodes.
const maxRetargeted = 1 << 20

// withTargets returns a route configuration whose virtual hosts also match the former targets of their domains.
func withTargets(r *xds.Resource, targets map[string][]string) *xds.Resource {
	var routes routev3.RouteConfiguration
	if r.Size() > maxRetargeted || r.Any().UnmarshalTo(&routes) != nil || routes.VhostHeader == "" {
		return r
	}
	taken := map[string]bool{} // Envoy rejects a repeated domain
	for _, host := range routes.VirtualHosts {
		for _, domain := range host.Domains {
			target, _, _ := strings.Cut(domain, "|")
			taken[target] = true
		}
	}
	for _, host := range routes.VirtualHosts {
		for _, domain := range host.Domains {
			target, rest, _ := strings.Cut(domain, "|")
			for _, former := range slices.Sorted(slices.Values(targets[target])) {
				if added := former + "|" + rest; !taken[former] && !taken[added] {
					host.Domains, taken[added] = append(host.Domains, added), true
				}
			}
		}
	}
	return withContent(r, &routes)
}

// withWarming returns a listener that accepts no connection until its filters have arrived. A listener normally denies everything
// in the meantime, but that of a renamed port inherits a socket with traffic. It drains with the first change after the former name is forgotten.
func withWarming(r *xds.Resource) *xds.Resource {
	var l listenerv3.Listener
	if r.Any().UnmarshalTo(&l) != nil {
		return r
	}
	wait := func(source *corev3.ExtensionConfigSource) {
		if source != nil {
			source.ApplyDefaultConfigWithoutWarming = false
		}
	}
	for _, f := range l.ListenerFilters {
		wait(f.GetConfigDiscovery())
	}
	for _, chain := range l.FilterChains {
		for _, f := range chain.Filters {
			wait(f.GetConfigDiscovery())
			var manager hcmv3.HttpConnectionManager
			if f.GetTypedConfig().UnmarshalTo(&manager) != nil {
				continue
			}
			for _, h := range manager.HttpFilters {
				wait(h.GetConfigDiscovery())
			}
			if anypb.MarshalFrom(f.GetTypedConfig(), &manager, proto.MarshalOptions{Deterministic: true}) != nil {
				return r
			}
		}
	}
	return withContent(r, &l)
}

// withContent returns a new version of a resource, or the resource itself if the content cannot be encoded.
func withContent(r *xds.Resource, content proto.Message) *xds.Resource {
	value, err := proto.MarshalOptions{Deterministic: true}.Marshal(content)
	if err != nil {
		return r
	}
	sum := sha256.Sum256(value)
	return &xds.Resource{Type: r.Type, Name: r.Name, Version: hex.EncodeToString(sum[:16]), Body: &anypb.Any{TypeUrl: r.Type, Value: value}}
}
