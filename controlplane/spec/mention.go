package spec

import (
	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Mention is a reference from one document to another, such as the name of a service in a Grant. Mentions are
// used to find the documents that must be validated again when the referenced document changes.
type Mention struct {
	What MentionKind
	Name string // "namespace/name" for namespaced targets; otherwise only the name
}

// MentionKind identifies the type of target that a Mention refers to.
type MentionKind byte

// Values of MentionKind.
const (
	MentionName      MentionKind = 'n' // a workload or a service
	MentionGrant     MentionKind = 'g'
	MentionNamespace MentionKind = 's' // all workloads and gateways in a namespace
	MentionAll       MentionKind = 'a' // all workloads; Name is empty
	MentionHost      MentionKind = 'h' // an external host or alias, as "namespace/host"
	MentionMachines  MentionKind = 'm' // machines that a workload accepts
	MentionEntry     MentionKind = 'e' // a SPIRE registration entry; see entryName
	MentionRouteHost MentionKind = 'r' // a host of an EdgeGateway, as "namespace/gateway/host"
	MentionURL       MentionKind = 'u' // whatever serves a host of an EdgeGateway, named as for MentionRouteHost
)

// Mentions returns the references in d, in no particular order and possibly with duplicates. A Workload or
// Service also counts as a reference to itself. References to the Mesh, Segments, IdentityProviders and
// Exceptions are not tracked, because any document is assumed to depend on documents of those kinds.
func Mentions(d *Document) []Mention {
	m := &mentions{namespace: d.Ref().Namespace}
	if k, ok := KindOf(d); ok {
		k.rules.mentions(m, d)
	}
	return m.list
}

// MentionsOfTest returns the references in a test. namespace is the namespace of the test's Assertion.
func MentionsOfTest(namespace string, t *ztv1.Test) []Mention {
	m := &mentions{namespace: namespace}
	m.test(t)
	return m.list
}

// MentionsOfStatement returns the references in a statement. namespace is the namespace of the statement's
// Assertion.
func MentionsOfStatement(namespace string, s *ztv1.Statement) []Mention {
	m := &mentions{namespace: namespace}
	m.statement(s)
	return m.list
}

type mentions struct {
	namespace string
	list      []Mention
}

func (m *mentions) add(what MentionKind, name string) { m.list = append(m.list, Mention{what, name}) }

// The name method adds a reference to a workload or service. The reference may include a port. Invalid
// references are skipped because they are reported elsewhere.
func (m *mentions) name(s string) {
	if ref, _, err := ParseServicePort(s, m.namespace); err == nil {
		m.add(MentionName, ref.String())
	}
}

func (m *mentions) names(list []string) {
	for _, s := range list {
		m.name(s)
	}
}

func (m *mentions) hosts(list []string) {
	for _, h := range list {
		m.add(MentionHost, m.namespace+"/"+h)
	}
}

func (m *mentions) ids(list []string) {
	for _, id := range list {
		if _, path, err := parseID(id); err == nil {
			if ref, ok := workloadOf(path); ok {
				m.add(MentionName, ref.String())
			}
		}
	}
}

func (m *mentions) namespaces(list []string) {
	for _, ns := range list {
		m.add(MentionNamespace, ns)
	}
}

func (m *mentions) caller(c *ztv1.Caller) {
	m.names(c.GetWorkloads())
	m.names(c.GetGateways())
	m.ids(c.GetSpiffeIds())
	m.namespaces(c.GetNamespaces())
	if c.GetAnyWorkload() {
		m.add(MentionAll, "")
	}
}

func (m *mentions) target(t *ztv1.Target) {
	m.names(t.GetServices())
	m.namespaces(t.GetNamespaces())
	if t.GetAllServices() {
		m.add(MentionAll, "")
	}
}

func (m *mentions) statement(s *ztv1.Statement) {
	m.caller(s.GetFrom())
	m.target(s.GetTo())
}

func (m *mentions) test(t *ztv1.Test) {
	m.name(t.GetAs().GetWorkload())
	m.name(t.GetAs().GetGateway())
	if id := t.GetAs().GetSpiffeId(); id != "" {
		m.ids([]string{id})
	}
	if r, err := ParseRequest(t.GetRequest(), m.namespace); err == nil {
		m.add(MentionName, r.Service.String())
	} else if u, err := ParseURLRequest(t.GetRequest()); err == nil {
		gateway, _ := ParseRef(t.GetAs().GetGateway(), m.namespace) // an invalid name is reported elsewhere
		for name := range hostpattern.Covering(u.Host) {
			m.add(MentionURL, routeHostName(gateway, name))
		}
	}
	if ref, err := ParseRef(t.GetBy(), m.namespace); err == nil {
		m.add(MentionGrant, ref.String())
	}
}
