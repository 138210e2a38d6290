package spec

import (
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/identity/names"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// blockKind implements kindRules for Block documents.
type blockKind struct{}

func (blockKind) validate(r *documentChecker, d *Document) { r.checkBlock(d.GetBlock()) }

func (blockKind) index(*setChecker, *Document) {}

func (blockKind) check(c *setChecker, d *Document) { c.checkBlock(d, d.GetBlock()) }

func (blockKind) mentions(m *mentions, d *Document) {
	b := d.GetBlock()
	m.names(b.GetWorkloads())
	m.names(b.GetServices())
	m.ids(b.GetSpiffeIds())
	m.namespaces(b.GetNamespaces())
}

func (blockKind) dependents(Key, *Document, *Document) ([]Mention, []Key) { return nil, nil }

func (blockKind) canonicalize(*ztv1.Document) {}

func (blockKind) summary(d *Document, now time.Time) string {
	b := d.GetBlock()
	words := append([]string{DescribeBlock(b, d.Ref().Namespace)}, expiryWords(b.GetUntil(), now)...)
	text := strings.Join(words, " ") + ": " + b.GetReason()
	if d.ByOperator() {
		text += " (by ztctl block)"
	}
	return text
}

func (blockKind) trustChanges(_, _ *Document) []string { return nil }

func (r *documentChecker) checkBlock(b *ztv1.Block) {
	callers := []field{
		{"workloads", len(b.GetWorkloads()) > 0},
		{"namespaces", len(b.GetNamespaces()) > 0},
		{"trustDomains", len(b.GetTrustDomains()) > 0},
		{"spiffeIDs", len(b.GetSpiffeIds()) > 0},
		{"users", b.GetUsers() != nil},
		{"instances", len(b.GetInstances()) > 0},
	}
	r.requireOne(codeBlockOne, "spec", len(b.GetServices()) > 0, callers...)
	r.checkRefs("spec.workloads", b.GetWorkloads())
	r.checkLabels("spec.namespaces", b.GetNamespaces())
	for i, td := range b.GetTrustDomains() {
		if !names.TrustDomain(td) {
			r.report(codeBadName, itemPath("spec.trustDomains", i), trustDomainHint, "%s is not a valid trust domain", quote(td))
		}
	}
	r.checkIDs("spec.spiffeIDs", b.GetSpiffeIds())
	r.checkRefs("spec.services", b.GetServices())
	if u := b.GetUsers(); u != nil {
		r.checkLabel("spec.users.provider", u.GetProvider())
		r.rejectEmpty("spec.users.subjects", u.GetSubjects())
	}
	if len(b.GetInstances()) > 0 {
		r.checkBlockedInstances(b)
	} else if r.namespace != MeshNamespace {
		r.checkBlockNamespace(b)
	}
}

// checkBlockedInstances checks the instances of a Block. Their workloads need not exist, so that removing one lifts no Block.
func (r *documentChecker) checkBlockedInstances(b *ztv1.Block) {
	if len(b.GetServices()) > 0 {
		r.report(codeBlockOne, "spec.services", "Remove services, or list the instance's workload in workloads instead.", "a Block on instances applies to all services")
	}
	for n, i := range b.GetInstances() {
		path := itemPath("spec.instances", n) + ".workload"
		if i.GetWorkload() == "" {
			continue // the schema reports it
		}
		r.checkRef(path, i.GetWorkload())
		if ref, err := ParseRef(i.GetWorkload(), r.namespace); err == nil && r.namespace != MeshNamespace && ref.Namespace != r.namespace {
			r.report(codeForeignBlock, path, "", "to block an instance of %s, the Block must be in namespace %s or %s", ref, quote(ref.Namespace), quote(MeshNamespace))
		}
	}
}

// checkBlockNamespace checks that a Block is limited to its own namespace: either all of its services or all
// of its callers must be in that namespace.
func (r *documentChecker) checkBlockNamespace(b *ztv1.Block) {
	foreign := func(s string) bool {
		ref, err := ParseRef(s, r.namespace)
		return err == nil && ref.Namespace != r.namespace
	}
	if len(b.GetServices()) > 0 && !slices.ContainsFunc(b.GetServices(), foreign) {
		return
	}
	found := false
	outside := func(path, what string) {
		found = true
		r.report(codeForeignBlock, path, "", "to block %s, the Block must be limited to services in its own namespace %s", what, quote(r.namespace))
	}
	for i, s := range b.GetWorkloads() {
		if foreign(s) {
			outside(itemPath("spec.workloads", i), "workload "+quote(s))
		}
	}
	for i, ns := range b.GetNamespaces() {
		if ns != r.namespace {
			outside(itemPath("spec.namespaces", i), "namespace "+quote(ns))
		}
	}
	for i, id := range b.GetSpiffeIds() {
		_, path, err := parseID(id)
		if ref, ok := workloadOf(path); err == nil && (!ok || ref.Namespace != r.namespace) {
			outside(itemPath("spec.spiffeIDs", i), quote(id))
		}
	}
	switch {
	case len(b.GetTrustDomains()) > 0:
		outside("spec.trustDomains", "trust domains")
	case b.GetUsers() != nil:
		outside("spec.users", "users")
	case !found && len(b.GetWorkloads()) == 0 && len(b.GetNamespaces()) == 0 && len(b.GetSpiffeIds()) == 0:
		for i, s := range b.GetServices() {
			if foreign(s) {
				r.report(codeForeignBlock, itemPath("spec.services", i), "", "to block calls to service %s, the Block must be limited to callers in its own namespace %s", quote(s), quote(r.namespace))
			}
		}
	}
}

// checkBlock reports references in a Block that do not resolve. It skips Blocks created with `ztctl block`,
// because such a Block remains stored even after the documents that it refers to are deleted.
func (c *setChecker) checkBlock(d *Document, b *ztv1.Block) {
	namespace := d.Ref().Namespace
	if namespace != MeshNamespace && len(b.GetServices()) == 0 {
		for i, id := range b.GetSpiffeIds() {
			if td, _, err := parseID(id); err == nil && c.ownTrustDomain() != "" && td != c.ownTrustDomain() {
				c.report(d, codeForeignBlock, itemPath("spec.spiffeIDs", i), "", "a Block cannot select %s from namespace %s, because that SPIFFE ID belongs to another trust domain", quote(id), namespace)
			}
		}
	}
	if d.ByOperator() {
		return
	}
	for i, s := range b.GetWorkloads() {
		if ref, _ := ParseRef(s, namespace); c.gateways[ref] == nil && !c.isNetworkGateway(ref) { // a Block can stop a gateway
			c.checkWorkloadRef(d, itemPath("spec.workloads", i), s)
		}
	}
	c.checkMemberNamespaces(d, "spec.namespaces", b.GetNamespaces())
	for i, td := range b.GetTrustDomains() {
		if c.ownTrustDomain() != "" && names.TrustDomain(td) && td != c.ownTrustDomain() && !c.aliases[td] && !c.federated[td] {
			c.report(d, codeNoTrustDomain, itemPath("spec.trustDomains", i), didYouMean(td, sortedKeys(c.federated)), "unknown trust domain %s", td)
		}
	}
	for i, id := range b.GetSpiffeIds() {
		c.checkID(d, itemPath("spec.spiffeIDs", i), id)
	}
	for i, s := range b.GetServices() {
		if ref, err := ParseRef(s, namespace); err == nil {
			c.findService(d, itemPath("spec.services", i), ref)
		}
	}
	if b.GetUsers() != nil {
		c.findProvider(d, "spec.users.provider", b.GetUsers().GetProvider())
	}
}

// DescribeBlock describes the calls that a Block in the given namespace denies. Blocks that name the same
// callers and services have the same description, regardless of list order or abbreviated references.
func DescribeBlock(b *ztv1.Block, namespace string) string {
	var callers []string
	for _, i := range b.GetInstances() {
		callers = append(callers, "instance "+i.GetId()+" of "+fullNames([]string{i.GetWorkload()}, namespace)[0])
	}
	if slices.Sort(callers); callers != nil {
		return strings.Join(callers, " and ") + " may neither call nor be called"
	}
	add := func(prefix string, names []string) {
		for _, s := range slices.Sorted(slices.Values(names)) {
			callers = append(callers, prefix+s)
		}
	}
	add("", fullNames(b.GetWorkloads(), namespace))
	add("every workload of namespace ", b.GetNamespaces())
	add("every workload of trust domain ", b.GetTrustDomains())
	add("", b.GetSpiffeIds())
	add("user "+b.GetUsers().GetProvider()+":", b.GetUsers().GetSubjects())
	services := strings.Join(slices.Sorted(slices.Values(fullNames(b.GetServices(), namespace))), " and ")
	switch {
	case len(callers) == 0:
		return "nobody may call " + services
	case services == "":
		return strings.Join(callers, " and ") + " may call nothing"
	}
	return strings.Join(callers, " and ") + " may not call " + services
}

// fullNames returns a copy of refs in which every valid reference has the form "namespace/name".
func fullNames(refs []string, namespace string) []string {
	full := slices.Clone(refs)
	for i, s := range refs {
		if ref, err := ParseRef(s, namespace); err == nil {
			full[i] = ref.String()
		}
	}
	return full
}
