package spec

import (
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"github.com/ztmesh/ztmesh/identity/names"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Issuers of workload certificates, which are the values of Mesh.identity and Workload.identity.
const (
	IssuerZtmesh = "ztmesh"
	IssuerSPIRE  = "spire"
)

// anyBelow is the suffix of a parent pattern that matches all SPIFFE IDs under a prefix.
const anyBelow = "/*"

// MayUseParent reports whether the Mesh's SPIRE settings let workloads in a namespace use the given parent ID
// in their registration entries. The parent ID determines which SPIRE agents can obtain a workload's
// identity. If any namespace could use any parent ID, a spec author could name another team's agents, and
// SPIRE would issue one team's identities to the other team.
func MayUseParent(s *ztv1.SPIRE, namespace, parent string) bool {
	return slices.ContainsFunc(s.GetParents(), func(p *ztv1.SPIREParents) bool {
		return p.GetNamespace() == namespace && slices.ContainsFunc(p.GetParents(), func(allowed string) bool {
			above, below := strings.CutSuffix(allowed, anyBelow)
			return parent == allowed || below && strings.HasPrefix(parent, above+"/")
		})
	})
}

// checkSPIRE checks the Mesh's SPIRE settings.
func (r *documentChecker) checkSPIRE(m *ztv1.Mesh) {
	s := m.GetSpire()
	if s == nil {
		if m.GetIdentity() == IssuerSPIRE {
			r.report(codeNoSPIRE, "spec.identity", "", "the Mesh does not configure a SPIRE server")
		}
		return
	}
	if !isHostPort(s.GetServer()) {
		r.report(codeBadValue, "spec.spire.server", "Use the form host:port, such as spire.corp.example:8081.", "%s is not a valid host and port", quote(s.GetServer()))
	}
	for i, p := range s.GetParents() {
		for j, id := range p.GetParents() {
			path := itemPath(itemPath("spec.spire.parents", i)+".parents", j)
			r.checkParent(path, strings.TrimSuffix(id, anyBelow))
			if td, _, err := parseID(strings.TrimSuffix(id, anyBelow)); err == nil && td != m.GetTrustDomain() {
				r.report(codeSPIREParentForm, path, "", "%s is not in trust domain %s", quote(id), m.GetTrustDomain())
			}
		}
	}
}

func isHostPort(s string) bool {
	if a, err := netip.ParseAddrPort(s); err == nil {
		return a.Port() > 0
	}
	host, port, _ := strings.Cut(s, ":")
	n, err := strconv.ParseUint(port, 10, 16)
	return err == nil && n > 0 && names.Host(host)
}

// checkParent reports a problem unless id is a valid SPIFFE ID for a SPIRE agent or a node alias.
func (r *documentChecker) checkParent(path, id string) {
	_, rest, err := parseID(id)
	_, workload := workloadOf(rest)
	switch {
	case err != nil:
		r.report(codeSPIREParentForm, path, "", "%v", err)
	case workload:
		r.report(codeSPIREParentForm, path, "", "%s identifies a workload, not a SPIRE agent or a node alias", quote(id))
	}
}

// checkSPIREEvidence checks the parent and selectors of a workload's SPIRE registration entry.
// Selectors that tell a host's Envoys apart include unix:user, unix:path, and systemd:id from SPIRE's systemd plugin.
func (r *documentChecker) checkSPIREEvidence(e *ztv1.SPIREEvidence) {
	if e == nil {
		return
	}
	r.checkParent("spec.attest.spire.parent", e.GetParent())
	for i, s := range e.GetSelectors() {
		kind, value, _ := strings.Cut(s, ":")
		if kind == "" || value == "" {
			r.report(codeSPIRESelector, itemPath("spec.attest.spire.selectors", i), "", "%s is not a valid SPIRE selector", quote(s))
		}
	}
}

// entryName returns a key for a workload's SPIRE registration entry, built from the namespace, the parent and
// the sorted selectors. It returns "" if the workload does not set attest.spire. The namespace is included
// because the Mesh may allow several namespaces to use one parent.
func entryName(d *Document) string {
	e := d.AsWorkload().GetAttest().GetSpire()
	if e == nil {
		return ""
	}
	return strings.Join(append([]string{d.Ref().Namespace, e.GetParent()}, slices.Compact(slices.Sorted(slices.Values(e.GetSelectors())))...), "\n")
}

// addEntry indexes a workload's SPIRE registration entry, and reports a conflict if another workload in its
// namespace has the same entry.
func (c *setChecker) addEntry(d *Document) {
	name := entryName(d)
	other := c.entries[name]
	if name == "" || other == nil || other == d {
		c.entries[name] = d
		return
	}
	change, keep := c.resolveClash(d, other)
	c.entries[name] = keep
	c.add(change, change.newProblem(codeSPIRETwice, "spec.attest.spire", "", "%s has the same SPIRE parent and selectors", keep.Key()))
}

// checkWorkloadSPIRE checks a workload against the Mesh's SPIRE settings.
func (c *setChecker) checkWorkloadSPIRE(d *Document, w *ztv1.Workload) {
	mesh, e := c.mesh.mesh(), w.GetAttest().GetSpire()
	issuer, from := w.GetIdentity(), "spec.identity"
	if issuer == "" {
		issuer, from = mesh.GetIdentity(), ""
	}
	switch {
	case mesh.GetSpire() == nil && e != nil:
		c.report(d, codeNoSPIRE, "spec.attest.spire", "", "the Mesh does not configure a SPIRE server")
	case mesh.GetSpire() == nil && issuer == IssuerSPIRE && from != "":
		c.report(d, codeNoSPIRE, from, "", "the Mesh does not configure a SPIRE server")
	case mesh.GetSpire() == nil:
	case e == nil && issuer == IssuerSPIRE:
		c.report(d, codeNoSPIREEntry, from, "", "workload %s gets its certificates from SPIRE, but does not set attest.spire", d.Ref())
	case e != nil && !MayUseParent(mesh.GetSpire(), d.Ref().Namespace, e.GetParent()):
		c.report(d, codeSPIREParent, "spec.attest.spire.parent", "", "namespace %s is not allowed to use the SPIRE parent %s", d.Ref().Namespace, quote(e.GetParent()))
	}
}

// mesh returns the Mesh spec in d. It returns nil if d is nil or is not a Mesh.
func (d *Document) mesh() *ztv1.Mesh {
	if d == nil {
		return nil
	}
	return d.GetMesh()
}
