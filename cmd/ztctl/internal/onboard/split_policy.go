package onboard

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/pinnedtext"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// If a shared service account already has a Workload, the Workloads of the new accounts inherit its settings and its
// access. The existing documents stay unchanged, so that old and new pods can call each other, and so that the switch
// can be undone.

func mentionsName(d *spec.Document, ref spec.Ref) bool {
	return slices.Contains(spec.Mentions(d), spec.Mention{What: spec.MentionName, Name: ref.String()})
}

// policyObstacle explains why pods cannot leave their Workload: they would escape a restriction, or miss the calls that
// are addressed to the Workload instead of a Kubernetes Service.
func (g *generator) policyObstacle(o *Objects, m *move) (cause, hint string) {
	shared, w := m.shared.Ref(), m.shared.GetWorkload()
	if w == nil {
		return "the account belongs to " + m.shared.Key().String(), ""
	}
	for _, d := range slices.Concat(g.existing, g.Stored, o.related) {
		switch b := d.GetBlock(); {
		case b != nil && (b.Until == nil || b.Until.AsTime().After(g.Now)) && mentionsName(d, shared):
			return fmt.Sprintf("a new identity would escape %s", d.Key()), "run the command again when the Block has ended"
		case d.GetSegment() != nil && mentionsName(d, shared) && !slices.Contains(d.GetSegment().Namespaces, shared.Namespace):
			return fmt.Sprintf("a new identity would leave %s", d.Key()), "list the namespace in the Segment, and run the command again"
		}
	}
	hint = "to split it, first make its callers independent of the shared Workload's name"
	for _, served := range g.inheritedPorts(o, m) {
		if use := g.useOfName(o, m.shared); use != "" {
			return use, hint
		}
		for _, d := range g.existing {
			if t := (target{shared, served}); g.callsByName(d, t) {
				return fmt.Sprintf("the calls of %s reach %s by the Workload's name", d.Key(), t), hint
			}
		}
	}
	return "", ""
}

// callsByName reports whether a document shows that a port receives calls that no Kubernetes Service routes.
// It detects a caller on a VM only if a Grant lists that caller's Workload by name.
func (g *generator) callsByName(d *spec.Document, t target) bool {
	namespace := d.Ref().Namespace
	isTarget := func(service, port string) bool {
		ref, named, _ := spec.ParseServicePort(service, namespace)
		return ref == t.workload && cmp.Or(named, port, t.port.Name) == t.port.Name
	}
	for _, rule := range d.GetEdgeRoute().GetRules() {
		for _, b := range rule.GetTo() {
			if isTarget(b.Service, b.Port) && !isTCPPort(t.port) {
				return true
			}
		}
	}
	if r := d.GetServiceRoute(); r != nil { // a route for the Workload would no longer apply to the pods
		return isTarget(r.Service, "") && !isTCPPort(t.port) && (len(r.Ports) == 0 || slices.Contains(r.Ports, t.port.Name))
	}
	if from := d.GetGrant().GetFrom(); from != nil {
		return g.active(d) && g.covers(d, t) && (len(from.Gateways) > 0 || slices.ContainsFunc(from.Workloads, func(name string) bool {
			ref, _ := spec.ParseRef(name, namespace)
			caller := g.byKey[workloadKey(ref)]
			return caller != nil && caller.GetWorkload().GetAttest().GetKubernetes().GetCluster() != g.cluster
		}))
	}
	return d.GetService() != nil && mentionsName(d, t.workload) ||
		isTCPPort(t.port) && slices.ContainsFunc(d.GetWorkload().GetTcpCalls(), func(c *ztv1.TCPCall) bool { return isTarget(c.Service, "") })
}

// inheritedPorts returns the ports of the shared Workload that a controller declares, and those that no pod of the shared
// account declares, because any of the pods may listen there.
func (g *generator) inheritedPorts(o *Objects, m *move) (out []*ztv1.Port) {
	w := m.shared.GetWorkload()
	own, others := map[int]bool{}, map[int]bool{}
	for _, p := range o.pods {
		ns, account := p.Metadata.Namespace, p.account()
		if ns != m.namespace() || account != m.from && cmp.Or(g.moveTo(ns, account), &move{}).from != m.from &&
			g.preparedAccount(o, ns, splitMark(p.source, m.from)) == "" {
			continue
		}
		ports := podPorts{}
		o.addPorts(ports, p)
		for number := range ports {
			i := indexOfPort(w, number)
			own[i], others[i] = own[i] || p.source == m.source, true
		}
	}
	for i, served := range w.Serves {
		if own[i] || !others[i] {
			out = append(out, proto.CloneOf(served))
		}
	}
	return out
}

// successors holds the new Workloads that inherit from each shared Workload.
type successors map[spec.Ref][]*spec.Document

// inherit adds the Workloads that replace existing ones, with copies of the Grants and Exceptions. The rest of onboarding
// treats these documents as existing policy, and therefore does not widen them.
func (g *generator) inherit(o *Objects, apps []*application) error {
	known, all := slices.Clone(g.known()), successors{}
	g.known = func() spec.Problems { return known }
	// A copy has the problems of its original, which may refer to documents that the user cannot read.
	add := func(d, original *spec.Document) {
		g.inherited[d.Key()], g.byKey[d.Key()] = true, d
		g.editable(d)
		for _, p := range known {
			if p.Document == original.Key() {
				p.Document = d.Key()
				known = append(known, p)
			}
		}
	}
	for _, a := range apps {
		if m := a.move; m != nil && m.shared != nil && g.workloadOf(a) == nil {
			d, err := g.inheritWorkload(o, a)
			if err != nil {
				return err
			}
			add(d, m.shared)
			all[m.shared.Ref()] = append(all[m.shared.Ref()], d)
		}
	}
	for _, d := range g.existing {
		if !g.active(d) {
			continue
		}
		for _, c := range slices.Concat(g.copiesForCallees(d, all), g.copiesForCallers(d, all)) {
			c.Metadata.Name = g.freeDocumentName(c.GetKind(), c.Ref().Namespace, c.Ref().Name)
			add(c, d)
		}
	}
	for _, shared := range slices.SortedFunc(maps.Keys(all), spec.Ref.Compare) {
		g.noteInheritance(shared)
		g.warnUnreadCallers(o, shared, all[shared])
	}
	g.existing = slices.SortedFunc(maps.Values(g.byKey), func(a, b *spec.Document) int { return a.Key().Compare(b.Key()) })
	return nil
}

// inheritWorkload derives an application's Workload from the shared one. The ports keep their protocols, because a
// Service has pods of both Workloads during the switch.
func (g *generator) inheritWorkload(o *Objects, a *application) (*spec.Document, error) {
	shared := a.move.shared
	a.ref.Name = g.freeWorkloadName(a.ref)
	d := copyOf(shared, a.ref.Name)
	d.Metadata.Annotations[splitAnnotation] = splitMark(a.move.source, a.move.from)
	w := d.GetWorkload()
	w.Attest = &ztv1.Attest{Kubernetes: a.evidence(), NoJoinTokens: w.GetAttest().GetNoJoinTokens()}
	w.Serves, w.Aliases, w.Addresses = g.inheritedPorts(o, a.move), nil, nil
	if !slices.ContainsFunc(w.Serves, func(p *ztv1.Port) bool { return !isTCPPort(p) }) {
		w.ExternalAuthorizer = nil
	}
	for _, served := range w.Serves {
		have := protocolOfPort(served)
		for _, s := range g.Ports {
			if (s.Workload == a.ref.Name || s.Workload == a.ref.String()) && s.Port == served.Port && s.Protocol != have {
				return nil, errorf("set the protocol in another run after the switch", "port %d of %s must stay %s while pods of Workload %s serve it too", s.Port, a.ref, have, shared.Ref())
			}
		}
		if p := a.port(served.Port); p != nil && p.guess == "" && p.protocol != have {
			g.notes.add(Info, "after the switch, run ztctl onboard with "+a.setting(p, p.protocol), "%s:%d stays %s, as in Workload %s", a.ref, p.number, have, shared.Ref())
			p.protocol = have
		}
	}
	return d, nil
}

func copyOf(d *spec.Document, name string) *spec.Document {
	c := &spec.Document{Document: proto.CloneOf(d.Document)}
	m := c.Metadata
	m.Name, m.Labels, m.Annotations = name, withoutToolMarks(m.Labels), withoutToolMarks(m.Annotations)
	if d.IsTemporary() {
		m.Labels[spec.TemporaryLabel] = spec.TemporaryValue
	}
	return c
}

// makeTemporary lets "ztctl suggest" narrow or close a copy. A Grant with an expiration time stays as it is, because
// "ztctl suggest" would replace a temporary copy with a Grant that never expires. So does an Exception that a user wrote,
// because its replacement would last a year.
func (g *generator) makeTemporary(c *spec.Document) {
	switch grant, e := c.GetGrant(), c.GetException(); {
	case c.IsTemporary():
		return
	case e != nil && pinnedtext.IsNonMeshReason(e.Reason) && e.Until.AsTime().After(g.Until):
		e.Until, e.Reason = g.expiration(), pinnedtext.InheritedReason
	case grant != nil && grant.Until == nil && grant.Mode != "shadow":
		grant.Until, grant.Reason, grant.Learn = g.expiration(), pinnedtext.InheritedReason, true
	default:
		return
	}
	c.Metadata.Labels[spec.TemporaryLabel] = spec.TemporaryValue
}

// callers returns the new Workloads that replace a Grant's callers. Each is a name or a SPIFFE ID, like the entry that it
// replaces.
func (all successors) callers(d *spec.Document) (workloads, ids []string) {
	from := d.GetGrant().GetFrom()
	for _, shared := range slices.SortedFunc(maps.Keys(all), spec.Ref.Compare) {
		for _, successor := range all[shared] {
			for _, name := range from.GetWorkloads() {
				if ref, _ := spec.ParseRef(name, d.Ref().Namespace); ref == shared {
					workloads = append(workloads, strings.TrimSuffix(name, shared.Name)+successor.Ref().Name)
				}
			}
			for _, id := range from.GetSpiffeIds() {
				if strings.HasSuffix(id, "/ns/"+shared.Namespace+"/sa/"+shared.Name) {
					ids = append(ids, strings.TrimSuffix(id, shared.Name)+successor.Ref().Name)
				}
			}
		}
	}
	return workloads, ids
}

// copiesForCallees copies a Grant or an Exception for each successor that serves one of the document's ports.
func (g *generator) copiesForCallees(d *spec.Document, all successors) (copies []*spec.Document) {
	for _, shared := range slices.SortedFunc(maps.Keys(all), spec.Ref.Compare) {
		for _, successor := range all[shared] {
			var ports []string
			for _, p := range successor.GetWorkload().Serves {
				if t := (target{shared, p}); t.grantedBy(d) || t.exceptedBy(d) {
					ports = append(ports, p.Name)
				}
			}
			if ports == nil {
				continue
			}
			name := successor.Ref().Name
			before, after, _ := strings.Cut(d.Ref().Name+"-", "-"+shared.Name+"-")
			c := copyOf(d, before+"-"+name+"-"+after)
			if grant := c.GetGrant(); grant != nil {
				workloads, ids := all.callers(d)
				grant.From.Workloads, grant.From.SpiffeIds = append(grant.From.Workloads, workloads...), append(grant.From.SpiffeIds, g.ownIDs(d, ids)...)
				grant.To.Services, grant.To.Ports = []string{name}, ports
			} else {
				c.GetException().Subject = name + ":" + ports[0]
			}
			g.makeTemporary(c)
			copies = append(copies, c)
		}
	}
	return copies
}

// ownIDs returns the SPIFFE IDs that are known to be in the mesh's own trust domain.
func (g *generator) ownIDs(d *spec.Document, ids []string) []string {
	if ids != nil && g.mesh.GetTrustDomain() == "" {
		g.notes.add(Warning, "log in, and run the command again", "%s is not copied for %s, because the mesh's trust domain is unknown", d.Key(), listAll(ids))
	}
	return slices.DeleteFunc(ids, func(id string) bool { return !strings.HasPrefix(id, "spiffe://"+g.mesh.GetTrustDomain()+"/") })
}

// copiesForCallers copies a Grant for the successors of its callers. It returns at most one copy.
func (g *generator) copiesForCallers(d *spec.Document, all successors) []*spec.Document {
	workloads, ids := all.callers(d)
	if ids = g.ownIDs(d, ids); len(workloads)+len(ids) == 0 {
		return nil
	}
	namespace, shared := d.Ref().Namespace, slices.Collect(maps.Keys(all))
	if !slices.ContainsFunc(shared, func(w spec.Ref) bool { return g.owner(w.Namespace) == g.owner(namespace) }) {
		g.notes.add(Warning, "after you apply the documents and before the switch, ask its owners to add "+listAll(slices.Concat(workloads, ids)),
			"%s has another owner, so the new Workloads do not get its access", d.Key())
		return nil
	}
	c := copyOf(d, d.Ref().Name+"-split")
	grant := c.GetGrant()
	grant.From.Workloads, grant.From.SpiffeIds = workloads, ids
	external := slices.ContainsFunc(grant.To.Services, func(name string) bool {
		service, _ := spec.ParseRef(name, namespace)
		return g.members(service) == nil
	})
	switch {
	case !slices.ContainsFunc(shared, func(w spec.Ref) bool { return w.Namespace == namespace }):
		g.notes.add(Warning, "if you may not change that namespace, ask its owners to apply the copy before the switch",
			"the output copies %s in another namespace for all new Workloads", d.Key())
	case external: // such Grants cannot use learning mode
		g.notes.add(Info, "remove the callers that do not need it", "the output copies %s for all new Workloads, and the copy is not temporary", d.Key())
	default:
		g.makeTemporary(c)
	}
	return []*spec.Document{c}
}

func (g *generator) noteInheritance(shared spec.Ref) {
	g.notes.add(Info, "after the switch, narrow the copies with \"ztctl suggest\", and exclude the old pods' calls with --since",
		"the new Workloads get the settings of Workload %s and copies of its Grants and Exceptions, but calls to its mesh name will not reach them", shared)
	if !g.Online {
		g.notes.add(Warning, "if other Grants or Blocks name it, log in, and run the command again",
			"without a login, only the documents in the input and in readable Kubernetes namespaces were searched for Workload %s", shared)
	}
	for _, d := range g.existing {
		if d.GetAssertion() != nil && mentionsName(d, shared) {
			g.notes.add(Warning, "add the new Workloads to it", "%s names Workload %s, and does not check the Workloads that replace it", d.Key(), shared)
		}
	}
}
