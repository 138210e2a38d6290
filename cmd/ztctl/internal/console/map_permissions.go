package console

import (
	"cmp"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// The IDs of the nodes that are not in the spec. See Node.kind in console.proto.
const (
	plaintextNode = "plaintext"
	unknownNode   = "unknown"
	meshNode      = "*"
	spiffePrefix  = "spiffe://"
)

// pair identifies an edge by the IDs of its nodes.
type pair struct{ caller, service string }

func (p pair) compare(o pair) int {
	return cmp.Or(strings.Compare(p.caller, o.caller), strings.Compare(p.service, o.service))
}

// access is the part of the map that depends only on the spec.
type access struct {
	// protocols has an entry for each workload and external service.
	protocols map[string][]string
	external  map[string]bool
	// gateways has an entry for each EdgeGateway, which is true if the gateway has listeners.
	gateways map[string]bool
	// edges lists the grants of each edge, or the Exceptions if the caller is plaintextNode.
	edges map[pair][]string
	// reaches lists the services to which each grant applies. A grant to a group applies only to those members that
	// have a matching port.
	reaches map[grantTo]bool
	// ports lists the ports to which each grant and Exception applies.
	ports map[documentAt]bool
	// blocks has the Blocks in effect at each service, and at the services that grants to each group reach. Services
	// with equal Blocks share one list. The map is empty if the spec has no Blocks.
	blocks map[string][][]policy.Block
	// effects has the distinct elements of all lists in blocks.
	effects []policy.Block
	// foreign lists the SPIFFE IDs that the grants of an edge from another trust domain name.
	foreign map[pair][]string
}

type grantTo struct{ grant, service string }

type documentAt struct {
	document
	service, port string
}

func newAccess(s *snapshot, now time.Time) *access {
	a := &access{
		protocols: map[string][]string{}, external: map[string]bool{}, gateways: map[string]bool{}, edges: map[pair][]string{}, reaches: map[grantTo]bool{},
		ports: map[documentAt]bool{}, blocks: map[string][][]policy.Block{}, foreign: map[pair][]string{},
	}
	s.index.Gateways(func(g *policy.Gateway) bool {
		a.gateways[g.Ref.String()] = g.HasListeners()
		return true
	})
	drawn := map[grantTo]bool{} // like reaches, but the service can be a group
	hasBlocks := slices.ContainsFunc(s.docs, func(d *spec.Document) bool { return d.GetBlock() != nil })
	addPort := func(service spec.Ref, port, protocol string) {
		id := service.String()
		if !slices.Contains(a.protocols[id], protocol) {
			a.protocols[id] = append(a.protocols[id], protocol)
		}
		blocks, closed := s.index.Overrides(service, now)
		if hasBlocks {
			a.addBlocks(id, blocks)
		}
		if closed != "" {
			return
		}
		for _, rule := range s.rulesAt(service, port, now) {
			grant := rule.Grant.String()
			a.reaches[grantTo{grant, id}], a.ports[documentAt{document{spec.KindGrant, grant}, id, port}] = true, true
			target := grantTo{grant, s.targetNode(grant, service)}
			if hasBlocks && target.service != id {
				a.addBlocks(target.service, blocks)
			}
			if drawn[target] {
				continue
			}
			drawn[target] = true
			for _, caller := range s.callerNodes(rule.Callers) {
				a.add(pair{caller, target.service}, grant)
			}
			for _, caller := range rule.Callers.IDs {
				p := pair{s.nodeOfCaller(caller), target.service}
				a.foreign[p] = append(a.foreign[p], caller)
			}
		}
	}
	s.index.WorkloadsAndGateways(func(w *policy.Workload) bool {
		if s.index.NetworkOfGateway(w.Ref) != nil { // no Grant involves it
			return true
		}
		a.protocols[w.Ref.String()] = nil
		for _, p := range w.Ports {
			addPort(w.Ref, p.Name, p.Protocol)
		}
		return true
	})
	for _, d := range s.docs {
		if e, ok := s.index.External(d.Ref()); ok && d.GetService() != nil {
			a.external[d.Ref().String()] = true
			addPort(d.Ref(), spec.ExternalPort, e.Protocol)
		}
	}
	for _, p := range s.index.PlaintextPorts(now) {
		for _, e := range p.Exceptions {
			a.add(pair{plaintextNode, p.Workload.String()}, e.Exception.String())
			a.ports[documentAt{document{spec.KindException, e.Exception.String()}, p.Workload.String(), p.Port}] = true
		}
	}
	return a
}

// rulesAt returns the unexpired rules of a port, including those that users can request.
func (s *snapshot) rulesAt(service spec.Ref, port string, now time.Time) []policy.Rule {
	return slices.DeleteFunc(slices.Concat(s.index.Rules(service, port), s.index.RequestableRules(service, port)), func(r policy.Rule) bool {
		return !r.Until.IsZero() && !now.Before(r.Until)
	})
}

// needsApproval reports whether a grant has onRequest or is an approved copy of such a grant.
func needsApproval(d *spec.Document) bool {
	return d != nil && (d.GetGrant().GetOnRequest() != nil || d.IsApproval())
}

func (a *access) add(p pair, name string) {
	if i, found := slices.BinarySearch(a.edges[p], name); !found {
		a.edges[p] = slices.Insert(a.edges[p], i, name)
	}
}

// targetNode returns the node at which a grant's edges to a service end.
func (s *snapshot) targetNode(grant string, service spec.Ref) string {
	switch to := s.document(spec.KindGrant, grant).GetGrant().GetTo(); {
	case to.GetAllServices():
		return meshNode
	case slices.Contains(to.GetNamespaces(), service.Namespace):
		return namespaceNode(service.Namespace)
	}
	return service.String()
}

// callerNodes returns the nodes at which a grant's edges start.
func (s *snapshot) callerNodes(c policy.Callers) (ids []string) {
	if c.Any {
		return []string{meshNode}
	}
	for _, namespace := range c.Namespaces {
		ids = append(ids, namespaceNode(namespace))
	}
	for _, ref := range slices.Concat(c.Workloads, c.Gateways) {
		if _, declared := s.index.Workload(ref); declared {
			ids = append(ids, ref.String())
		}
	}
	for _, id := range c.IDs {
		ids = append(ids, s.nodeOfCaller(id))
	}
	return ids
}

// nodeOfCaller returns the node for a caller as a denial or a decision record names it: by its SPIFFE ID, or by its
// address if it has no identity.
func (s *snapshot) nodeOfCaller(caller string) string {
	if _, err := netip.ParseAddr(caller); err == nil || caller == "" {
		return plaintextNode
	}
	if ref, ok := s.index.WorkloadOf(caller); ok {
		if _, declared := s.index.Workload(ref); declared {
			return ref.String()
		}
	}
	domain, _, _ := strings.Cut(strings.TrimPrefix(caller, spiffePrefix), "/")
	if slices.Contains(s.index.Trust().Federated, domain) {
		return spiffePrefix + domain
	}
	return unknownNode
}

// nodesOfService returns the nodes that receive the calls to a service. A Service document has a node for each of
// its workloads.
func (s *snapshot) nodesOfService(service string) (ids []string) {
	if _, ok := s.access.protocols[service]; ok {
		return []string{service}
	}
	ref, _ := spec.ParseRef(service, "")
	for _, member := range s.index.Resolve(ref) {
		ids = append(ids, member.String())
	}
	if ids == nil {
		return []string{unknownNode}
	}
	return ids
}

func namespaceNode(namespace string) string { return namespace + "/*" }

func isGroup(id string) bool { return strings.HasSuffix(id, meshNode) }

// namespaceOf returns a node's namespace, or "" if it has none.
func namespaceOf(id string) string {
	if namespace, _, ok := strings.Cut(id, "/"); ok && !strings.HasPrefix(id, spiffePrefix) {
		return namespace
	}
	return ""
}

// withGroups returns a node and the groups that contain it. No group contains a gateway.
func (a *access) withGroups(id string) []string {
	_, isGateway := a.gateways[id]
	if namespace := namespaceOf(id); namespace != "" && !isGroup(id) && !isGateway {
		return []string{id, namespaceNode(namespace), meshNode}
	}
	return []string{id}
}

// covering calls f with each edge of the spec that includes the calls between two nodes, and with each of that
// edge's grants that applies to a port of the service. An empty port means any port.
func (a *access) covering(p pair, port string, f func(edge pair, grant string)) {
	services := a.withGroups(p.service)
	for _, caller := range a.withGroups(p.caller) {
		for _, service := range services {
			edge := pair{caller, service}
			for _, grant := range a.edges[edge] {
				if isGroup(p.service) && service == p.service || a.applies(document{kindOf(p), grant}, p.service, port) {
					f(edge, grant)
				}
			}
		}
	}
}

// applies reports whether a grant or an Exception applies to a port of a service. An empty port means any port.
func (a *access) applies(d document, service, port string) bool {
	if port == "" || a.external[service] { // an external service has only one port
		return d.kind == spec.KindException || a.reaches[grantTo{d.name, service}]
	}
	return a.ports[documentAt{d, service, port}]
}
