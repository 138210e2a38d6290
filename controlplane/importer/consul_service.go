package importer

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/manual"
)

// Consul's pod annotations, plus one Service label (serviceIgnore).
const (
	connectInject     = consulGroup + "/connect-inject"
	connectService    = consulGroup + "/connect-service"
	kubernetesService = consulGroup + "/kubernetes-service"
	gatewayKind       = consulGroup + "/gateway-kind"
	serviceIgnore     = consulGroup + "/service-ignore"
)

func (c *consul) addWorkloads() {
	c.groupPods()
	for _, p := range c.pods {
		p.identity = c.serviceOf(p)
		c.optIn = c.optIn || isTrue(p.annotations[connectInject])
	}
	c.index = newPodIndex(c.pods)    // the identities have changed
	for _, i := range c.intentions { // infer destinations first, because their custom resources identify their namespace
		c.inferService(i.to, i.at, i.home)
	}
	for _, i := range c.intentions {
		c.inferService(i.from, i.at, i.home)
	}
	c.inferSighted()
	for _, i := range c.intentions {
		for _, side := range []spec.Ref{i.to, i.from} {
			if side.Name == wildcard && (c.namespaced && side.Namespace != wildcard || len(c.pods) == 0) {
				c.inferPlaceholder(i.at, c.homeOf(side, i.home), side == i.to)
			}
		}
	}
	for _, p := range c.pods {
		w := p.workload
		w.called = w.called || c.ports[p.identity] != 0 || c.defaults[p.identity] != nil ||
			slices.ContainsFunc(c.inbound(p), func(i *intention) bool { return i.to == p.identity || i.verdict != never })
	}
	c.completePorts(c.portsOf)
	c.noteAssumptions()
}

// serviceSighting is a reference to a service outside the intentions.
type serviceSighting struct {
	at       place
	home     string // the Kubernetes namespace of the custom resource
	service  spec.Ref
	evidence evidence
}

// evidence describes what a serviceSighting shows about a service.
type evidence int

const (
	registered evidence = iota // the service exists, but may be outside the mesh
	mentioned                  // a service-defaults entry or an upstream has the service's name
	proxied                    // the service has a proxy
)

// readService reads a service definition.
func (c *consul) readService(e consulEntry) {
	own := c.about(e)
	see := func(n *node, name string, how evidence) {
		c.sightings = append(c.sightings, serviceSighting{at: n.place(), service: spec.Ref{Namespace: own.Namespace, Name: name}, evidence: how})
	}
	proxy := e.body.get("connect", "sidecarService", "proxy")
	switch kind := e.body.get("kind").text(); {
	case kind == "connect-proxy":
		proxy = e.body.get("proxy")
		see(e.body, proxy.get("destinationServiceName").text(), proxied)
	case kind != "":
		c.ignored["definition of a Consul "+kind]++
	case e.body.get("connect") != nil:
		c.ports[own] = e.body.get("port").port()
		see(e.body, own.Name, proxied)
	default:
		c.ports[own] = e.body.get("port").port()
		see(e.body, own.Name, registered)
	}
	for _, u := range proxy.get("upstreams").list() {
		elsewhere := []string{"destinationNamespace", "destinationPartition", "destinationPeer"}
		if cmp.Or(u.get("destinationType").text(), "service") == "service" && !slices.ContainsFunc(elsewhere, func(f string) bool { return u.get(f) != nil }) {
			see(u, u.get("destinationName").text(), mentioned)
		}
	}
}

// inferSighted adds the services that no intention names, because a wildcard or the default policy can cover them.
func (c *consul) inferSighted() {
	wide := c.DefaultAllow || slices.ContainsFunc(c.intentions, func(i *intention) bool { return i.to.Name == wildcard || i.from.Name == wildcard })
	for _, s := range c.sightings {
		if s.service.Name != "" && (s.evidence == proxied || s.evidence == mentioned && wide) {
			c.inferService(s.service, s.at, s.home)
		}
	}
	for _, s := range c.sightings {
		if s.evidence == registered && !c.isKnown(s.service) {
			c.note(s.at, LeftOut, "calls to and from the service "+c.nameOf(s.service), "no intention names the service, and its definition has no connect block",
				"if the service is in the mesh, add its proxy's definition to the input files; otherwise, write its Workload and grants manually")
		}
	}
}

// hasIdentity returns the condition that a caller is in the mesh.
func (c *consul) hasIdentity(from *pod) *cond {
	if c.isMember(from) {
		return always
	}
	return noSidecar(from)
}

// isMember reports whether a pod is in the mesh.
func (c *consul) isMember(p *pod) bool {
	inject := p.annotations[connectInject]
	return p.owner == spec.Key{} || p.hasProxy || p.annotations[gatewayKind] != "" || isTrue(inject) || inject == "" && !c.optIn
}

// serviceOf returns the Consul service under which a pod is registered.
func (c *consul) serviceOf(p *pod) spec.Ref {
	ref := spec.Ref{Namespace: consulDefault}
	if c.namespaced {
		ref.Namespace = p.namespace
	}
	named, _, _ := strings.Cut(p.annotations[connectService], ",")
	if ref.Name = cmp.Or(named, p.annotations[kubernetesService]); ref.Name != "" {
		return ref
	}
	services := filter(c.servicesOf(p), func(s *service) bool { return s.selects(p) == yes && !isTrue(s.labels[serviceIgnore]) })
	// If several Services select the pod, prefer the one that is named after the pod's service account,
	// because Consul requires the two names to match when ACLs are enabled.
	if own := filter(services, func(s *service) bool { return s.ref.Name == p.identity.Name }); own != nil {
		services = own
	}
	if ref.Name = p.workload.ref.Name; services != nil {
		ref.Name = services[0].ref.Name
	}
	if len(services) != 1 && p.owner != (spec.Key{}) {
		c.note(p.at, Assumed, fmt.Sprintf("the pods of %s are registered as the Consul service %s", p.owner, ref.Name),
			fmt.Sprintf("%d Services in the input select the pods, but the import needs exactly one to determine the name", len(services)),
			"add the pods' Service to the input files, or set the service name with the annotation "+connectService)
	}
	return ref
}

// homeOf returns the ztmesh namespace for a service. The home parameter is the Kubernetes namespace, if any, of the
// custom resource that refers to the service.
func (c *consul) homeOf(service spec.Ref, home string) string {
	if c.namespaced && service.Namespace != wildcard {
		return service.Namespace
	}
	return cmp.Or(home, c.Namespace)
}

func (c *consul) isKnown(service spec.Ref) bool {
	return slices.ContainsFunc(c.index.named[service.Name], func(p *pod) bool { return p.identity == service })
}

func (c *consul) inferService(service spec.Ref, at place, home string) {
	if service.Name != wildcard && !c.isKnown(service) {
		w := c.addWorkload(at, c.homeOf(service, home), service.Name)
		c.addUnseenPod(w, service, nil)
		if w.ref.Name != service.Name {
			c.note(at, Differs, fmt.Sprintf("the service %q is named %s in the spec", service.Name, w.ref), "its name is taken or is not valid in ztmesh",
				"use the new name in callers and in join tokens")
		}
	}
}

// protocolOf returns the protocol that the input declares for a service, or "" if it declares none.
func (c *consul) protocolOf(service spec.Ref) string {
	switch protocol := strings.ToLower(cmp.Or(c.defaults[service].get("protocol").text(), c.protocol)); protocol {
	case "", protocolHTTP, protocolHTTP2, protocolGRPC:
		return protocol
	}
	return protocolTCP
}

// portsOf returns the pod's only port that receives calls through Consul, or nil if the input does not
// specify the port.
func (c *consul) portsOf(p *pod) []port {
	out := port{number: c.ports[p.identity], protocol: c.protocolOf(p.identity)}
	p.workload.want(out)
	if text, _, _ := strings.Cut(p.annotations[connectService+"-port"], ","); text != "" {
		out.number = servicePort{target: text}.targetIn(p)
	} else if out.number == 0 && len(p.ports) > 0 && !p.workload.given {
		out.number = p.ports[0].number
	}
	if out.number == 0 {
		return nil
	}
	c.ports[p.identity] = out.number
	return []port{out}
}

// isServicePort reports whether intentions apply to the given port of a pod. A Consul service has only one
// port.
func (c *consul) isServicePort(to *pod, p port) bool {
	number, known := c.ports[to.identity]
	if !known && len(to.workload.ports) > 1 {
		c.note(to.at, LeftOut, "calls to "+to.workload.ref.String(), "the workload has several ports but a Consul service has only one",
			"add the workload's Consul service definition to the input files")
		return false
	}
	return number == 0 || number == p.number
}

func (c *consul) noteAssumptions() {
	first := c.policies[0].root.place()
	if !c.DefaultAllow {
		c.note(first, Assumed, "calls that no intention allows are denied",
			"Consul's default policy is set in its agent configuration, which the import does not read",
			"if Consul allows calls by default, write grants for the other callers or import with --default-allow")
	}
	for _, i := range c.intentions {
		if i.to.Name == wildcard && i.verdict != never {
			c.note(i.at, Assumed, "the input names every service that this intention allows calls to", "grants list the existing services instead of a wildcard",
				"add the definitions or pods of the other services to the input files; \"consul catalog services\" lists all services")
		}
		if !c.namespaced && i.home != "" && (i.home != c.intentions[0].home || len(c.index.inNamespace[i.home]) < len(c.pods)) {
			c.note(first, Assumed, fmt.Sprintf("Consul namespaces are not in use, so %q matches the services in all Kubernetes namespaces", wildcard),
				"no entry specifies a Consul namespace",
				"if Consul mirrors the Kubernetes namespaces, import with --consul-namespaces")
		}
	}
	if i := slices.IndexFunc(c.pods, func(p *pod) bool { return p.owner != spec.Key{} && !p.hasProxy }); i >= 0 && !c.optIn {
		c.note(c.pods[i].at, Assumed, "all pods that do not opt out are in the mesh", "no pod opts in with the annotation "+connectInject,
			"remove the pods that are not in the mesh from the input files")
	}
	if i := slices.IndexFunc(c.pods, func(p *pod) bool { return p.owner == spec.Key{} && !p.workload.given }); i >= 0 {
		c.note(c.pods[i].at, Differs, "Workloads that have no pods in the input can enroll only with join tokens", "intentions do not specify who may run a service",
			"add `attest` to those Workloads; see "+manual.URL("docs/guides/proxies.md#enroll-machines-without-join-tokens"))
	}
}
