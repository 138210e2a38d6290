package spec

import "slices"

// Check validates the references and rules between documents. docs must be the whole spec as it would be
// after a change, that is, the stored documents together with the new documents. trustDomain is the cluster's
// trust domain. If it is empty, Check does not verify Mesh.trustDomain.
//
// Check ignores the parts of documents in which Parse reported problems. It also allows a Block that was
// created with `ztctl block` to refer to deleted documents. Such a Block does not come from a file, so the
// spec author could not fix the reference by editing a file.
func Check(docs []*Document, trustDomain string) Problems {
	c := newSetChecker(trustDomain)
	seen := make(map[Key]bool, len(docs))
	var unique []*Document
	for _, d := range docs {
		if seen[d.Key()] {
			c.add(d, d.newProblem(codeDuplicateDocument, "", "", "%s appears more than once", d.Key()))
			continue
		}
		seen[d.Key()] = true
		unique = append(unique, d)
		c.addToIndex(d)
	}
	c.segments.assign(c.workloads)
	for _, d := range unique {
		if c.problems.full() {
			break
		}
		c.checkDocument(d)
	}
	return c.problems.capped()
}

// CheckSubset is like Check, but validates only the documents in its first parameter. The second parameter
// supplies context: it must contain every document that the validated documents refer to (see Mentions).
// Problems are never reported for a context document. If one conflicts with a validated document, the problem
// is reported for the validated document.
func CheckSubset(docs, mentioned []*Document, trustDomain string) Problems {
	c := newSetChecker(trustDomain)
	c.mentioned = make(map[*Document]bool, len(mentioned))
	for _, d := range mentioned {
		c.mentioned[d] = true
		c.addToIndex(d)
	}
	for _, d := range docs {
		c.addToIndex(d)
	}
	c.segments.assign(c.workloads)
	for _, d := range docs {
		if c.problems.full() {
			break
		}
		c.checkDocument(d)
	}
	return c.problems.capped()
}

// setChecker checks documents against each other. It indexes the documents by name so that no check has to
// scan a list. The cost of Check is therefore linear in the number of documents.
type setChecker struct {
	trustDomain string             // the cluster's trust domain if known, otherwise Mesh.trustDomain; may be empty
	mentioned   map[*Document]bool // documents whose problems are not reported
	mesh        *Document
	aliases     map[string]bool
	federated   map[string]bool

	workloads  map[Ref]*Document
	services   map[Ref]*Document // only documents of kind Service
	gateways   map[Ref]*Document
	grants     map[Ref]bool
	namespaces map[string]bool // namespaces that contain a workload
	providers  map[string]*Document
	segments   *segmentIndex
	exceptions map[exceptionKey][]*Document

	credentials map[Ref]*Document

	listeners         map[Ref]Listeners
	destinations      map[Ref]*Destinations // filled on demand
	viaDestinations   map[Ref]*Destinations // the same, for egress.destinations
	gatewayNamespaces map[string]bool
	routes            map[gatewayShare][]*Document
	routeHosts        map[string][]*Document  // by routeHostName
	routeExcess       map[gatewayShare]string // the results of excessOf
	sharedHosts       map[gatewayShare]*sharedHosts

	serviceRoutes   map[Ref][]*Document    // by routedCalls.dialed
	namespaceRoutes map[string][]*Document // ServiceRoutes, by namespace
	namespaceExcess map[string]string      // the results of excessOfServiceRoutes

	issuers    map[string]*Document
	forwarded  map[string]*Document   // providers, by the header in which they forward a claim
	hosts      map[string][]*Document // owners of external hosts, address ranges and aliases, by "namespace/host"
	machines   map[string]*Document   // workloads, by the keys in machines.takes
	entries    map[string]*Document   // workloads that have a SPIRE entry, by entryName
	testCounts map[string]int         // number of tests and statements in each namespace

	resolved        map[Ref]*resolvedService
	namespaceTraits map[string]map[string][]portTraits // by namespace ("" for all) and port name
	problems        Problems
}

func newSetChecker(trustDomain string) *setChecker {
	return &setChecker{
		trustDomain: trustDomain, aliases: map[string]bool{}, federated: map[string]bool{},
		workloads: map[Ref]*Document{}, services: map[Ref]*Document{}, grants: map[Ref]bool{}, namespaces: map[string]bool{},
		providers: map[string]*Document{}, segments: newSegmentIndex(), exceptions: map[exceptionKey][]*Document{},
		issuers: map[string]*Document{}, forwarded: map[string]*Document{}, hosts: map[string][]*Document{}, machines: map[string]*Document{}, entries: map[string]*Document{},
		testCounts: map[string]int{}, credentials: map[Ref]*Document{},
		resolved:      map[Ref]*resolvedService{},
		serviceRoutes: map[Ref][]*Document{}, namespaceRoutes: map[string][]*Document{}, namespaceExcess: map[string]string{},
		gateways: map[Ref]*Document{}, listeners: map[Ref]Listeners{}, gatewayNamespaces: map[string]bool{},
		destinations: map[Ref]*Destinations{}, viaDestinations: map[Ref]*Destinations{},
		routes: map[gatewayShare][]*Document{}, routeHosts: map[string][]*Document{}, routeExcess: map[gatewayShare]string{},
		sharedHosts: map[gatewayShare]*sharedHosts{},
	}
}

// addToIndex adds d to the indexes. It skips documents of unknown kinds, which checkDocument reports.
func (c *setChecker) addToIndex(d *Document) {
	if k, ok := LookupKind(d.GetKind()); ok {
		k.rules.index(c, d)
	}
}

// requireUnique records in map m that document d uses the given name. It reports a problem if another
// document already uses that name.
func (c *setChecker) requireUnique(m map[string]*Document, name string, d *Document, code, path, what string) {
	other := m[name]
	if other == nil || other == d {
		m[name] = d
		return
	}
	change, keep := c.resolveClash(d, other)
	m[name] = keep
	c.add(change, change.newProblem(code, path, "", "%s %s is already used by %s", what, quote(name), keep.Key()))
}

// resolveClash decides which of two conflicting documents must change. If one document comes from a file and
// the other is already stored, the document from the file must change. Otherwise, the document whose key
// sorts later must change.
func resolveClash(a, b *Document) (change, keep *Document) {
	if (a.positions == nil) != (b.positions == nil) {
		if a.positions == nil {
			return b, a
		}
		return a, b
	}
	if a.Key().Compare(b.Key()) < 0 {
		return b, a
	}
	return a, b
}

// resolveClash decides which of two conflicting documents must change. If CheckSubset is validating one
// document and uses the other only to resolve references, the document being validated must change. In all
// other cases, the package-level resolveClash function decides.
func (c *setChecker) resolveClash(a, b *Document) (change, keep *Document) {
	switch {
	case c.mentioned[a] == c.mentioned[b]:
		return resolveClash(a, b)
	case c.mentioned[a]:
		return b, a
	}
	return a, b
}

// add records problem p for document d. It drops the problem if d is present only so that references to it
// resolve (see CheckSubset). It also drops the problem if Parse already reported a problem in the same field,
// because p is then only a consequence of that problem.
func (c *setChecker) add(d *Document, p Problem) {
	if !c.mentioned[d] && !d.hasProblemNear(p.Path) {
		c.problems = append(c.problems, p)
	}
}

// report reports a problem in d at path.
func (c *setChecker) report(d *Document, code, path, hint, format string, args ...any) {
	if !c.problems.full() {
		c.add(d, d.newProblem(code, path, hint, format, args...))
	}
}

// checkDocument reports the problems of d that depend on other documents.
func (c *setChecker) checkDocument(d *Document) {
	if k, ok := KindOf(d); ok {
		k.rules.check(c, d)
	} else if _, known := LookupKind(d.GetKind()); !known {
		// An unknown kind can come from a newer server's API, even though Parse and Decode reject unknown
		// kinds.
		c.report(d, codeUnknownKind, "kind", "", "this version does not support the kind %s", quote(d.GetKind()))
	}
}

// ownTrustDomain returns the mesh's trust domain, or "" if it is unknown.
func (c *setChecker) ownTrustDomain() string {
	if c.trustDomain != "" {
		return c.trustDomain
	}
	if c.mesh != nil {
		return c.mesh.GetMesh().GetTrustDomain()
	}
	return ""
}

// checkWorkloadRef reports a reference to a workload that does not exist.
func (c *setChecker) checkWorkloadRef(d *Document, path, s string) {
	ref, err := ParseRef(s, d.Ref().Namespace)
	if err != nil || c.workloads[ref] != nil {
		return
	}
	c.report(d, codeNoWorkload, path, c.similarName(ref, c.workloads), "workload %s does not exist", ref)
}

// checkMemberNamespaces is like checkNamespaces for a Segment or a Block, which also applies to gateways.
func (c *setChecker) checkMemberNamespaces(d *Document, path string, list []string) {
	for i, ns := range list {
		if isLabel(ns) && !c.namespaces[ns] && !c.gatewayNamespaces[ns] {
			c.report(d, codeNoNamespace, itemPath(path, i), "", "namespace %s contains no workloads", ns)
		}
	}
}

func (c *setChecker) checkNamespaces(d *Document, path string, list []string) {
	for i, ns := range list {
		if isLabel(ns) && !c.namespaces[ns] {
			c.report(d, codeNoNamespace, itemPath(path, i), "", "namespace %s contains no workloads", ns)
		}
	}
}

// checkID reports a problem if the mesh would never accept a certificate with the given SPIFFE ID. If the ID
// names a workload in the mesh's trust domain, checkID returns a reference to that workload, even if the
// workload does not exist.
func (c *setChecker) checkID(d *Document, path, id string) (ref Ref, ok bool) {
	td, rest, err := parseID(id)
	own := c.ownTrustDomain()
	if err != nil || own == "" {
		return Ref{}, false
	}
	ref, ok = workloadOf(rest)
	switch {
	case td == own && !ok:
		c.report(d, codeSPIFFEID, path, "Use spiffe://"+own+"/ns/<namespace>/sa/<workload>.", "%s is not a workload's SPIFFE ID", quote(id))
	case td == own:
		return ref, true
	case c.aliases[td]:
		c.report(d, codeAliasID, path, "Use spiffe://"+own+rest+".", "%s is a former name of the mesh's trust domain", td)
	case !c.federated[td]:
		c.report(d, codeNoTrustDomain, path, didYouMean(td, sortedKeys(c.federated)), "unknown trust domain %s", td)
	}
	return Ref{}, false
}

// similarName returns a hint that suggests an existing name similar to ref. The search compares ref with
// every name in the given maps, which is slow, so only the first few problems get a hint.
func (c *setChecker) similarName(ref Ref, sets ...map[Ref]*Document) string {
	const enough = 20
	if len(c.problems) >= enough {
		return ""
	}
	if hint := c.gatewayHint(ref); hint != "" {
		return hint
	}
	var here, elsewhere []string
	for _, all := range sets {
		for other := range all {
			switch {
			case other.Namespace == ref.Namespace:
				here = append(here, other.Name)
			case other.Name == ref.Name:
				elsewhere = append(elsewhere, other.String())
			}
		}
	}
	slices.Sort(here)
	slices.Sort(elsewhere)
	if len(elsewhere) > 0 {
		return "Did you mean \"" + elsewhere[0] + "\"?"
	}
	return didYouMean(ref.Name, here)
}
