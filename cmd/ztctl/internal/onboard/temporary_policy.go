package onboard

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/pinnedtext"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// target is one port of a Workload.
type target struct {
	workload spec.Ref
	port     *ztv1.Port
}

func (t target) String() string { return t.workload.String() + ":" + t.port.Name }

// grantedBy reports whether d is an enforced Grant that names the port.
func (t target) grantedBy(d *spec.Document) bool {
	to := d.GetGrant().GetTo()
	return d.Ref().Namespace == t.workload.Namespace && d.GetGrant().GetMode() != "shadow" &&
		(slices.Contains(to.GetServices(), t.workload.Name) || slices.Contains(to.GetServices(), t.workload.String())) &&
		(len(to.GetPorts()) == 0 || slices.Contains(to.GetPorts(), t.port.Name))
}

// exceptedBy reports whether d is a plaintext Exception for the port.
func (t target) exceptedBy(d *spec.Document) bool {
	ref, port, err := spec.ParseServicePort(d.GetException().GetSubject(), d.Ref().Namespace)
	return err == nil && d.GetException().GetFinding() == spec.FindingPlaintext && ref == t.workload && port == t.port.Name
}

// subjectOf returns the port to which an Exception applies.
func (g *generator) subjectOf(d *spec.Document) (target, bool) {
	ref, _, _ := spec.ParseServicePort(d.GetException().GetSubject(), d.Ref().Namespace)
	w := g.byKey[workloadKey(ref)]
	if w == nil {
		return target{}, false
	}
	for _, p := range w.GetWorkload().GetServes() {
		if t := (target{ref, p}); t.exceptedBy(d) {
			return t, true
		}
	}
	return target{}, false
}

// until returns the expiration time of a Grant or an Exception, or nil.
func until(d *spec.Document) *timestamppb.Timestamp {
	return cmp.Or(d.GetGrant().GetUntil(), d.GetException().GetUntil())
}

func (g *generator) active(d *spec.Document) bool {
	return until(d) == nil || until(d).AsTime().After(g.Now)
}

// exceptionReason is the reason of the temporary Exceptions.
const exceptionReason = "admits callers outside the mesh during onboarding"

// closedMargin is the least time by which a closed document has expired, because other clocks may be behind.
const closedMargin = time.Hour

// closedBySuggest reports whether "ztctl suggest" has closed a temporary document.
func closedBySuggest(d *spec.Document) bool {
	return cmp.Or(d.GetGrant().GetReason(), d.GetException().GetReason()) == spec.ClosedReason
}

// portPolicy summarizes the existing Grants and Exceptions of a port.
type portPolicy struct {
	temporary []*spec.Document
	learning  *ztv1.Grant // an active temporary Grant that opens the port, if any
	granted   bool        // a permanent Grant exists
	excepted  bool        // an Exception exists, even if it has expired
}

func (g *generator) policyOf(t target) (p portPolicy) {
	for _, d := range g.existing {
		if !t.grantedBy(d) && !t.exceptedBy(d) {
			continue
		}
		grant := d.GetGrant()
		p.granted, p.excepted = p.granted || grant != nil && !d.IsTemporary(), p.excepted || grant == nil
		if !d.IsTemporary() {
			continue
		}
		p.temporary = append(p.temporary, d)
		if p.learning == nil && g.active(d) && d.KeptFor() == "" && len(grant.GetFrom().GetNamespaces()) == 0 {
			p.learning = grant
		}
	}
	return p
}

// The open method adds the temporary documents for one port of an application. It opens only a new port, or a port whose
// policy has evidently not been written yet, so that a later run cannot undo least privilege. In particular, it does not
// restore a missing document, because the operator may have deleted it on purpose.
func (g *generator) open(a *application, t target, isNew bool, public []string) {
	p := g.policyOf(t)
	lapsed := g.keep(p.temporary, p.granted)
	notJoined := a.outside && !a.inside
	admitsNonMesh := !p.excepted
	switch {
	case isNew || g.Reopen == ReopenAll || notJoined && !g.policed[t.workload.Namespace]:
		if from := g.permittedCallers(t); from != nil {
			g.addGrants(t, "to", from)
		}
		admitsNonMesh = true
	case p.learning != nil:
		// If an earlier run created the Grant, someone has deleted the Exception that came with it, or the shared
		// Workload had none.
		if reason := p.learning.GetReason(); admitsNonMesh && (reason == pinnedtext.OnboardingReason || reason == pinnedtext.InheritedReason && !notJoined) {
			if admitsNonMesh = false; a.outside && g.Reopen == "" {
				g.unexcepted = append(g.unexcepted, t.String())
			}
		}
	case lapsed:
		admitsNonMesh = false
		if !g.Renew {
			g.expired = append(g.expired, t.String())
		}
	case p.temporary == nil && admitsNonMesh && notJoined, g.Reopen == ReopenOutside:
		g.ungranted = append(g.ungranted, t.String())
	default:
		g.left = append(g.left, t.String())
		if p.temporary == nil && admitsNonMesh && !a.inside {
			g.unexcepted = append(g.unexcepted, t.String())
		}
		if p.temporary == nil && !a.inside && !slices.ContainsFunc(g.existing, func(d *spec.Document) bool { return g.covers(d, t) }) {
			g.uncalled = append(g.uncalled, t.String())
		}
		admitsNonMesh = false
	}
	if admitsNonMesh || g.Reopen != "" {
		g.addException(a, t, public)
	}
	g.setPeers(t)
}

// setPeers applies the user's ranges to the existing temporary Exceptions of a port. Wider ranges need Reopen, because
// repeating the first command must not undo a later edit.
func (g *generator) setPeers(t target) {
	for _, d := range g.out {
		if g.Peers == nil || !d.IsTemporary() || !t.exceptedBy(d) {
			continue
		}
		e := d.GetException()
		isWider := func(text string) bool {
			wanted, _ := spec.ParseCIDR(text)
			return !slices.ContainsFunc(e.Peers, func(text string) bool {
				have, _ := spec.ParseCIDR(text)
				return have.Bits() <= wanted.Bits() && have.Contains(wanted.Addr())
			})
		}
		if g.Reopen == "" && slices.ContainsFunc(g.Peers, isWider) {
			g.notes.add(Warning, "to widen it, edit it, or add --reopen outside", "%s keeps its peers, because --peers would admit more addresses", d.Key())
		} else {
			e.Peers = g.Peers
		}
	}
}

// keep repeats the active documents among the temporary documents of one port, and extends them if requested. It reports
// whether any of the documents has lapsed, which means that it expired although no permanent Grant replaced it.
func (g *generator) keep(temporary []*spec.Document, granted bool) (lapsed bool) {
	for _, d := range temporary {
		d = g.current(d) // a change of the protocol may have closed the document
		expired := !g.active(d) && !granted && !closedBySuggest(d)
		if lapsed = lapsed || expired; g.active(d) || expired && g.Renew {
			g.repeat(d, g.Renew)
		}
	}
	return lapsed
}

// addException admits the callers outside the mesh to a port.
func (g *generator) addException(a *application, t target, public []string) {
	d := g.reuse(t.exceptedBy)
	if d != nil && (g.Reopen == "" || d.KeptFor() == "") {
		return
	}
	peers := g.Peers
	if peers == nil {
		if peers = sortedSet(slices.Concat(g.peers, public)); len(peers) > maxPeers {
			peers = everywhere
		}
		if a.account != nil && slices.Contains(peers, everywhere[0]) {
			g.public = append(g.public, t.String())
		}
	}
	if d != nil { // suggest has narrowed the Exception for an idle caller
		d.GetException().Peers, d.GetException().Reason = peers, exceptionReason
		return
	}
	d = g.newTemporary(spec.KindException, t, "outside", "")
	d.Spec = &ztv1.Document_Exception{Exception: &ztv1.Exception{
		Finding: spec.FindingPlaintext, Subject: t.workload.Name + ":" + t.port.Name, Peers: peers, Owner: cmp.Or(g.Owner, t.workload.Namespace),
		Reason: exceptionReason, Until: g.expiration(),
	}}
}

// addGrants lets the given callers send any request to a port, and records the requests.
func (g *generator) addGrants(t target, prefix string, from *ztv1.Caller) {
	for _, upgrade := range append([]string{""}, t.port.Upgrades...) {
		to := &ztv1.Target{Services: []string{t.workload.Name}, Ports: []string{t.port.Name}}
		if upgrade != "" {
			to.Upgrades = []string{upgrade}
		}
		same := func(d *spec.Document) bool {
			return t.grantedBy(d) && g.covers(d, t) && !closedBySuggest(d) && d.KeptFor() == "" && proto.Equal(d.GetGrant().GetFrom(), from) &&
				slices.Equal(d.GetGrant().GetTo().GetUpgrades(), to.Upgrades)
		}
		// A change of the protocol may have added the Grant for WebSockets.
		if g.reuse(same) == nil && !slices.ContainsFunc(slices.Collect(maps.Values(g.out)), func(d *spec.Document) bool { return d.IsTemporary() && same(d) }) {
			d := g.newTemporary(spec.KindGrant, t, prefix, upgrade)
			d.Spec = &ztv1.Document_Grant{Grant: &ztv1.Grant{From: from, To: to, Reason: pinnedtext.OnboardingReason, Until: g.expiration(), Learn: true}}
		}
	}
}

// reuse repeats the existing temporary document that matches, and returns the copy. It returns nil if there is none.
func (g *generator) reuse(matches func(*spec.Document) bool) *spec.Document {
	for _, old := range g.existing {
		if old = g.current(old); old.IsTemporary() && matches(old) {
			return g.repeat(old, g.Renew && g.active(old) || g.Reopen != "" && !g.active(old))
		}
	}
	return nil
}

// repeat adds a copy of a temporary document to the output, and returns the copy.
func (g *generator) repeat(old *spec.Document, extend bool) *spec.Document {
	d := g.editable(old)
	switch grant, e := d.GetGrant(), d.GetException(); {
	case extend && grant != nil:
		grant.Until, grant.Learn = g.expiration(), true
	case extend:
		e.Until = g.expiration()
		if closedBySuggest(d) {
			e.Reason = exceptionReason
		}
	}
	return d
}

// newTemporary adds a temporary document without a spec. Its name does not mention onboarding, because "ztctl suggest"
// overwrites the document with a permanent one.
func (g *generator) newTemporary(kind string, t target, prefix, suffix string) *spec.Document {
	name := g.freeDocumentName(kind, t.workload.Namespace, prefix+"-"+t.workload.Name+"-"+t.port.Name+"-"+suffix)
	d := newDocument(kind, spec.Ref{Namespace: t.workload.Namespace, Name: name})
	d.Metadata.Labels = map[string]string{spec.TemporaryLabel: spec.TemporaryValue}
	g.put(d)
	return d
}

func (g *generator) freeDocumentName(kind, namespace, text string) string {
	return freeName(text, func(name string) bool {
		key := spec.Key{Kind: kind, Namespace: namespace, Name: name}
		return g.byKey[key] != nil || g.out[key] != nil
	})
}

func (g *generator) expiration() *timestamppb.Timestamp {
	return timestamppb.New(g.Until.Truncate(time.Second))
}

// admitted returns the broadest set of callers that a Grant for the workload may list. Callers in other namespaces are
// included, because the Exceptions stop admitting those callers when they join the mesh.
func (g *generator) admitted(workload spec.Ref) *ztv1.Caller {
	for _, d := range g.existing {
		if s := d.GetSegment(); slices.Contains(s.GetNamespaces(), workload.Namespace) || slices.Contains(s.GetWorkloads(), workload.String()) {
			return &ztv1.Caller{Segments: sortedSet(append([]string{d.Ref().Name}, s.GetAdmits()...))}
		}
	}
	return &ztv1.Caller{AnyWorkload: true}
}
