package onboard

import (
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// A document may omit the port of a service that has only one. This file keeps such documents valid, and their meaning
// unchanged, when the service gains a port.

func isTCPPort(p *ztv1.Port) bool { return p.GetProtocol() == protocolTCP }

// members returns the Workloads that provide a service, which is a Service or a Workload.
func (g *generator) members(service spec.Ref) []spec.Ref {
	s := g.byKey[spec.Key{Kind: spec.KindService, Namespace: service.Namespace, Name: service.Name}]
	if s == nil {
		return []spec.Ref{service}
	}
	var refs []spec.Ref
	for _, name := range s.GetService().GetWorkloads() {
		ref, _ := spec.ParseRef(name, service.Namespace)
		refs = append(refs, ref)
	}
	return refs
}

// servicesOf returns a Workload and the Services that include it.
func (g *generator) servicesOf(workload spec.Ref) []spec.Ref {
	refs := []spec.Ref{workload}
	for _, d := range g.existing {
		if d.GetService() != nil && slices.Contains(g.members(d.Ref()), workload) {
			refs = append(refs, d.Ref())
		}
	}
	return refs
}

// existingPorts returns the ports that a service had before this run.
func (g *generator) existingPorts(service spec.Ref) (ports []*ztv1.Port) {
	for _, ref := range g.members(service) {
		if d := g.byKey[workloadKey(ref)]; d != nil {
			ports = append(ports, d.GetWorkload().GetServes()...)
		}
	}
	return ports
}

// namesWorkload reports whether a target in a namespace lists a Workload, or a Service that includes the Workload.
func (g *generator) namesWorkload(to *ztv1.Target, namespace string, workload spec.Ref) bool {
	return slices.ContainsFunc(to.GetServices(), func(name string) bool {
		service, _ := spec.ParseRef(name, namespace)
		return slices.Contains(g.members(service), workload)
	})
}

// selectsNamespace reports whether a target includes all services of a namespace.
func selectsNamespace(to *ztv1.Target, namespace string) bool {
	return to.GetAllServices() || slices.Contains(to.GetNamespaces(), namespace)
}

// limitsRequests reports whether a target covers only some of the requests to its ports.
func limitsRequests(to *ztv1.Target) bool {
	return len(to.GetMethods())+len(to.GetPaths())+len(to.GetUserPaths())+len(to.GetExcept())+len(to.GetUpgrades()) > 0
}

// covers reports whether an existing document is an enforced Grant for a port, in any of the ways to select a port.
func (g *generator) covers(d *spec.Document, t target) bool {
	to := d.GetGrant().GetTo()
	return d.GetGrant().GetMode() != "shadow" && (selectsNamespace(to, t.workload.Namespace) || g.namesWorkload(to, d.Ref().Namespace, t.workload)) &&
		slices.Contains(g.grantedPorts(d), t.port.Name)
}

// portNames returns the names of a service's ports before and after this run. It counts only the ports that usable
// accepts, or all ports if usable is nil.
func (g *generator) portNames(name, namespace string, usable func(*ztv1.Port) bool) (before, after []string) {
	service, _ := spec.ParseRef(name, namespace)
	members := g.members(service)
	if members == nil {
		return []string{spec.ExternalPort}, []string{spec.ExternalPort}
	}
	add := func(names []string, w *spec.Document) []string {
		if w != nil {
			for _, p := range w.GetWorkload().GetServes() {
				if usable == nil || usable(p) {
					names = append(names, p.Name)
				}
			}
		}
		return names
	}
	for _, ref := range members {
		key := workloadKey(ref)
		before, after = add(before, g.byKey[key]), add(add(after, g.byKey[key]), g.out[key])
	}
	return sortedSet(before), sortedSet(after)
}

// implicitPort returns the only port of a service that gains ports in this run. For any other service, it returns "".
func (g *generator) implicitPort(name, namespace string, usable func(*ztv1.Port) bool) string {
	if before, after := g.portNames(name, namespace, usable); len(before) == 1 && len(after) > 1 {
		return before[0]
	}
	return ""
}

// grantedPorts returns the names of the ports that an existing Grant covers.
func (g *generator) grantedPorts(d *spec.Document) []string {
	to := d.GetGrant().GetTo()
	if len(to.GetPorts()) > 0 {
		return to.GetPorts()
	}
	var names []string
	for _, service := range to.GetServices() {
		before, _ := g.portNames(service, d.Ref().Namespace, nil)
		names = append(names, before...)
	}
	return sortedSet(names)
}

// wouldBeGranted reports whether an existing Grant would cover a new port of a Workload. That happens if the Grant also
// targets another service, and that service has a port of the same name.
func (g *generator) wouldBeGranted(workload spec.Ref, port string) bool {
	return slices.ContainsFunc(g.existing, func(d *spec.Document) bool {
		return g.namesWorkload(d.GetGrant().GetTo(), d.Ref().Namespace, workload) && slices.Contains(g.grantedPorts(d), port)
	})
}

// nameImplicitPorts adds the port's name to each reference that a new port would make ambiguous. It changes only the
// namespaces that can be applied in the same way as those of the output.
func (g *generator) nameImplicitPorts() {
	namespaces, owners := map[string]bool{}, map[string]bool{}
	for key := range g.out {
		namespaces[key.Namespace], owners[g.owner(key.Namespace)] = true, true
	}
	for _, d := range g.existing {
		if !owners[g.owner(d.Ref().Namespace)] {
			continue
		}
		d = g.current(d)
		named := &spec.Document{Document: proto.CloneOf(d.Document)}
		if g.namePorts(named); !proto.Equal(named.Document, d.Document) {
			g.put(named)
			g.notes.add(Info, "make the same change in your files", "%s now names the port that it meant before, because its service has gained a port", d.Key())
			if ns := d.Ref().Namespace; !namespaces[ns] {
				g.notes.add(Warning, "if you may not change that namespace, ask its owners to make the change first, and run the command again", "the output changes %s in another namespace", d.Key())
			}
		}
	}
}

func (g *generator) namePorts(d *spec.Document) {
	namespace := d.Ref().Namespace
	qualify := func(service string, usable func(*ztv1.Port) bool) string {
		if port := g.implicitPort(service, namespace, usable); port != "" && !strings.Contains(service, ":") {
			return service + ":" + port
		}
		return service
	}
	if to := d.GetGrant().GetTo(); slices.ContainsFunc(to.GetServices(), func(s string) bool { return qualify(s, nil) != s }) {
		to.Ports = g.grantedPorts(d)
	}
	for _, call := range d.GetWorkload().GetTcpCalls() {
		call.Service = qualify(call.Service, isTCPPort)
	}
	for _, test := range d.GetAssertion().GetTests() {
		if words := strings.Split(test.Request, " "); len(words) > 1 {
			words[1] = qualify(words[1], nil)
			test.Request = strings.Join(words, " ")
		}
	}
	for _, s := range d.GetAssertion().GetAlways() {
		g.nameStatementPorts(s.GetTo(), namespace, func(*ztv1.Port) bool { return true })
	}
	// A "never" statement also protects new ports, unless its requests do not suit their protocol.
	for _, s := range d.GetAssertion().GetNever() {
		if to := s.GetTo(); limitsRequests(to) {
			grpc := len(to.Methods) > 0 && strings.Contains(to.Methods[0], "/")
			g.nameStatementPorts(to, namespace, func(p *ztv1.Port) bool {
				return isTCPPort(p) || grpc != (p.Protocol == protocolGRPC) || len(to.Upgrades) > len(p.Upgrades)
			})
		}
	}
	if r := d.GetServiceRoute(); r != nil && len(r.Ports) == 0 { // the route's rules and backends may not suit the new port
		if before, after := g.portNames(r.Service, namespace, func(p *ztv1.Port) bool { return !isTCPPort(p) }); len(after) > len(before) {
			r.Ports = before
		}
	}
	for _, rule := range d.GetEdgeRoute().GetRules() {
		for _, b := range rule.GetTo() {
			if b.Port == "" {
				b.Port = g.implicitPort(b.Service, namespace, func(p *ztv1.Port) bool { return !isTCPPort(p) })
			}
		}
	}
}

// nameStatementPorts limits a statement that covers all ports of its services to their existing ports, if one of the
// services gains a port that unsuitable accepts.
func (g *generator) nameStatementPorts(to *ztv1.Target, namespace string, unsuitable func(*ztv1.Port) bool) {
	var existing []string
	gains := false
	for _, service := range to.GetServices() {
		all, _ := g.portNames(service, namespace, nil)
		_, after := g.portNames(service, namespace, unsuitable)
		existing, gains = append(existing, all...), gains || slices.ContainsFunc(after, func(name string) bool { return !slices.Contains(all, name) })
	}
	if gains && len(to.Ports) == 0 {
		to.Ports = sortedSet(existing)
	}
}
