package view

import (
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// allKinds is the table of document kinds, sorted by name.
var allKinds = func() (all []spec.Kind) {
	for _, name := range spec.Kinds() {
		k, _ := spec.LookupKind(name)
		all = append(all, k)
	}
	return all
}()

// The problems method validates docs with spec.CheckSubset. The "written" map holds documents as they were
// parsed from files. Where that map has a version of a document, the method validates that version, so that
// problems include file positions. If the "everything" parameter is true, references are resolved against the
// whole view. Otherwise, only the documents that docs depend on are loaded.
func (v *View) problems(docs []*spec.Document, written map[spec.Key]*spec.Document, everything bool) spec.Problems {
	if len(docs) == 0 {
		return nil
	}
	asked := make([]*spec.Document, len(docs))
	for i, d := range docs {
		if asked[i] = d; written[d.Key()] != nil {
			asked[i] = written[d.Key()]
		}
	}
	return spec.CheckSubset(asked, v.dependencies(asked, everything), v.Index.TrustDomain())
}

// Dependencies returns the other documents that spec.CheckSubset needs in order to validate d, in no particular
// order.
func (v *View) Dependencies(d *spec.Document) []*spec.Document {
	return v.dependencies([]*spec.Document{d}, false)
}

func (v *View) dependencies(asked []*spec.Document, everything bool) []*spec.Document {
	s := &dependencies{
		view: v, asked: make(map[spec.Key]bool, len(asked)), beside: map[spec.Key]*spec.Document{}, kinds: map[spec.Key]bool{}, followed: mentionSet{},
	}
	for _, d := range asked {
		s.asked[d.Key()] = true
	}
	if everything {
		for d := range v.all() {
			s.add(d)
		}
	} else {
		s.addOfAll(asked)
	}
	beside := make([]*spec.Document, 0, len(s.beside))
	for _, d := range s.beside {
		beside = append(beside, d)
	}
	return beside
}

// dependencies collects the other documents that spec.Check needs in order to validate a set of documents.
type dependencies struct {
	view       *View
	asked      map[spec.Key]bool
	beside     map[spec.Key]*spec.Document
	namespaces map[string]bool   // namespaces whose workloads have all been collected; "" means all namespaces
	kinds      map[spec.Key]bool // the arguments with which addKind was called
	followed   mentionSet
}

func (s *dependencies) add(d *spec.Document) {
	if k := d.Key(); !s.asked[k] {
		s.beside[k] = d
	}
}

// addOfAll adds the documents that docs mention, plus the mesh-wide documents.
func (s *dependencies) addOfAll(docs []*spec.Document) {
	for _, d := range docs {
		s.addOf(d)
	}
	for _, kind := range allKinds {
		if kind.MeshWide {
			for d := range s.view.OfKind(kind.Name) {
				s.add(d)
			}
		}
	}
}

// addOf adds the documents that d mentions.
func (s *dependencies) addOf(d *spec.Document) {
	for _, m := range spec.Mentions(d) {
		if !s.followed.add(m) {
			continue
		}
		switch m.What {
		case spec.MentionName:
			s.name(m.Name, true)
		case spec.MentionNamespace:
			s.workloads(m.Name)
			s.addKind(spec.KindEdgeGateway, m.Name)
		case spec.MentionAll:
			s.workloads("")
		case spec.MentionHost, spec.MentionMachines, spec.MentionEntry, spec.MentionRouteHost:
			for other := range s.view.mentioned(m) {
				s.add(other)
			}
		default:
			s.addMentioned(m)
		}
	}
	if d.GetAssertion() != nil || d.GetEdgeRoute() != nil { // size limits apply to all of them in a namespace combined
		s.addKind(d.GetKind(), d.Ref().Namespace)
	}
	if d.GetServiceRoute() != nil {
		s.addServiceRoutes(d.Ref().Namespace)
	}
	if kind, _ := spec.LookupKind(d.GetKind()); kind.NeedsExceptions {
		for e := range s.view.mentioned(spec.Mention{What: spec.MentionName, Name: d.Ref().String()}) {
			if e.GetException() != nil {
				s.add(e)
			}
		}
	}
}

// addKind adds the documents of one kind in a namespace.
func (s *dependencies) addKind(kind, namespace string) {
	if k := (spec.Key{Kind: kind, Namespace: namespace}); !s.kinds[k] {
		s.kinds[k] = true
		for d := range s.view.of(kind, namespace) {
			s.add(d)
		}
	}
}

// addServiceRoutes adds the ServiceRoutes of a namespace and their services, whose ports count toward the namespace's limits.
func (s *dependencies) addServiceRoutes(namespace string) {
	if s.kinds[spec.Key{Kind: spec.KindServiceRoute, Namespace: namespace}] {
		return
	}
	s.addKind(spec.KindServiceRoute, namespace)
	for d := range s.view.of(spec.KindServiceRoute, namespace) {
		for _, m := range spec.Mentions(d) {
			s.name(m.Name, true)
		}
	}
}

// addMentioned adds the documents that m refers to by "namespace/name".
func (s *dependencies) addMentioned(m spec.Mention) {
	ref, err := spec.ParseRef(m.Name, "")
	if err != nil {
		return
	}
	for _, kind := range allKinds {
		if kind.MentionedAs == m.What {
			s.get(spec.Key{Kind: kind.Name, Namespace: ref.Namespace, Name: ref.Name})
		}
	}
}

// workloads adds the workloads in a namespace, or all workloads if namespace is "".
func (s *dependencies) workloads(namespace string) {
	if s.namespaces[""] || s.namespaces[namespace] {
		return
	}
	if s.namespaces == nil {
		s.namespaces = map[string]bool{}
	}
	s.namespaces[namespace] = true
	workloads := s.view.OfKind(spec.KindWorkload)
	if namespace != "" {
		workloads = s.view.of(spec.KindWorkload, namespace)
	}
	for w := range workloads {
		s.add(w)
	}
}

// The name method adds the documents with the given name to the set of dependencies. If the members
// parameter is true, it also adds the workloads that belong to the Service.
func (s *dependencies) name(name string, members bool) {
	ref, err := spec.ParseRef(name, "")
	if err != nil {
		return
	}
	s.get(spec.Key{Kind: spec.KindWorkload, Namespace: ref.Namespace, Name: ref.Name})
	s.get(spec.Key{Kind: spec.KindCredential, Namespace: ref.Namespace, Name: ref.Name})
	s.get(spec.Key{Kind: spec.KindEdgeGateway, Namespace: ref.Namespace, Name: ref.Name})
	service := s.get(spec.Key{Kind: spec.KindService, Namespace: ref.Namespace, Name: ref.Name})
	if service == nil || !members {
		return
	}
	for _, m := range spec.Mentions(service) {
		if m.What == spec.MentionName && m.Name != name {
			s.name(m.Name, false)
		}
	}
}

func (s *dependencies) get(k spec.Key) *spec.Document {
	d, ok := s.view.Document(k)
	if !ok {
		return nil
	}
	s.add(d)
	return d
}
