package view

import (
	"maps"
	"math"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// maxOthers limits how many documents are validated in namespaces that a change does not target. Problems in
// those documents produce only warnings, which are not worth a long delay to the change.
const maxOthers = 256

// Change is a set of modifications to the documents of a view.
type Change struct {
	Puts    []*spec.Document
	Deletes []spec.Key
	// Written holds documents as they were parsed from their files, so that problems can report file
	// positions. Written includes every document in the Puts field, and may also hold unchanged documents.
	Written []*spec.Document
	// Namespaces is the set of namespaces that the change targets. Problems in these namespaces or in the
	// "mesh" namespace block the change.
	Namespaces map[string]bool
	// Stop abandons the validation of the change. It may be nil.
	Stop policy.Stop
	// Exempt selects documents whose problems never block the change. It may be nil.
	Exempt func(*spec.Document) bool
}

// Binds reports whether problems in a namespace block the change. It is true for the namespaces that the
// change targets, and for the "mesh" namespace, which sets rules for everyone. It is false for all other
// namespaces, so that a problem in one team's documents cannot block another team's change.
func (c Change) Binds(namespace string) bool {
	return namespace == spec.MeshNamespace || c.Namespaces[namespace]
}

// Apply returns the view after a change, along with two lists of problems. The first list holds the new
// problems that block the change. The second list holds warnings: new problems in namespaces that the change
// does not target, and existing problems that remain in the targeted namespaces. It is safe to leave those
// problems unfixed, because package policy fails closed and never lets a document with a problem allow more
// than the document specifies.
//
// Apply checks only the changed documents and the documents that refer to them, so the cost depends on the
// size of the change.
func (v *View) Apply(c Change) (next *View, rejected, warned spec.Problems) {
	v.allMentions() // build the index first so that the next view inherits it
	puts := make([]*spec.Document, len(c.Puts))
	for i, d := range c.Puts {
		puts[i] = d.WithoutPositions()
	}
	next = v.With(puts, c.Deletes)
	written := make(map[spec.Key]*spec.Document, len(c.Written))
	for _, d := range c.Written {
		written[d.Key()] = d
	}
	binding, others := v.affectedBy(next, c)
	if c.Stop.Stopped() {
		return next, nil, nil
	}
	rejected, warned = v.splitNew(next.problems(binding, written, false), c)
	if len(rejected) > 0 && !c.Stop.Stopped() { // check again with all documents, so that hints can suggest similar names
		rejected, warned = v.splitNew(next.problems(binding, written, true), c)
	}
	theirs, _ := v.splitNew(next.problems(others, nil, false), c)
	return next, rejected, spec.Join(warned, theirs)
}

// splitNew divides problems into two groups: problems that the change causes, and problems that already
// existed in unchanged documents.
func (v *View) splitNew(found spec.Problems, c Change) (fresh, old spec.Problems) {
	if len(found) == 0 {
		return nil, nil
	}
	staying := map[spec.Key]*spec.Document{}
	for _, p := range found {
		if d, was := v.Document(p.Document); was {
			staying[p.Document] = d
		}
	}
	for _, d := range c.Puts {
		delete(staying, d.Key())
	}
	type place struct {
		document   spec.Key
		code, path string
	}
	before := map[place]bool{}
	for _, p := range v.problems(slices.Collect(maps.Values(staying)), nil, false) {
		before[place{p.Document, p.Code, p.Path}] = true
	}
	for _, p := range found {
		if before[place{p.Document, p.Code, p.Path}] {
			old = append(old, p)
		} else {
			fresh = append(fresh, p)
		}
	}
	return fresh, old
}

// isMeshWide reports whether a change can affect any document, even one with no reference to the changed
// documents. A change to a document of an unknown kind counts as mesh-wide.
func (c Change) isMeshWide() bool {
	meshWide := func(kind string) bool {
		k, known := spec.LookupKind(kind)
		return !known || k.MeshWide
	}
	return slices.ContainsFunc(c.Puts, func(d *spec.Document) bool { return meshWide(d.GetKind()) }) ||
		slices.ContainsFunc(c.Deletes, func(k spec.Key) bool { return meshWide(k.Kind) })
}

// affectedBy returns the documents in the new view that a change could invalidate, in two lists. Problems in
// the first list's documents block the change. The second list holds up to maxOthers documents whose problems
// do not block the change.
func (v *View) affectedBy(next *View, c Change) (binding, others []*spec.Document) {
	found := &affectedDocuments{next: next, seen: map[spec.Key]bool{}, followed: mentionSet{}, change: c, maxOthers: maxOthers}
	if c.isMeshWide() {
		found.maxOthers = math.MaxInt // only admins of the "mesh" namespace can make such changes
		for d := range next.all() {
			found.add(d)
		}
		return found.binding, found.others
	}
	for _, d := range c.Puts {
		found.add(d)
	}
	for _, d := range c.Puts {
		if c.Stop.Stopped() {
			return nil, nil
		}
		before, _ := v.Document(d.Key())
		found.addDependents(before, d)
	}
	for _, k := range c.Deletes {
		if before, ok := v.Document(k); ok && !c.Stop.Stopped() {
			found.addDependents(before, nil)
		}
	}
	return found.binding, found.others
}

// affectedDocuments collects the documents in which a change can cause problems.
type affectedDocuments struct {
	next            *View
	change          Change
	seen            map[spec.Key]bool
	followed        mentionSet
	maxOthers       int // maximum length of others
	binding, others []*spec.Document
}

func (c *affectedDocuments) add(d *spec.Document) {
	binds := c.change.Binds(d.GetMetadata().GetNamespace()) && (c.change.Exempt == nil || !c.change.Exempt(d))
	if !binds && len(c.others) == c.maxOthers {
		return
	}
	k := d.Key()
	if c.seen[k] {
		return
	}
	c.seen[k] = true
	if binds {
		c.binding = append(c.binding, d)
	} else {
		c.others = append(c.others, d)
	}
}

// addDependents adds the documents that a changed document could invalidate. The old version is nil for an
// added document, and the new version is nil for a removed document.
func (c *affectedDocuments) addDependents(before, after *spec.Document) {
	mentions, keys := spec.Dependents(before, after)
	for _, m := range mentions {
		switch {
		case !c.followed.add(m):
		case m.What == spec.MentionName:
			c.addMentioning(m.Name)
		default:
			c.addWithMention(m)
		}
	}
	for _, k := range keys {
		if d, ok := c.next.Document(k); ok {
			c.add(d)
		}
	}
}

// addMentioning adds the documents that refer to the given workload or Service. For a workload, it also adds
// the documents that refer to any Service that includes the workload.
func (c *affectedDocuments) addMentioning(ref string) {
	for d := range c.next.mentioned(spec.Mention{What: spec.MentionName, Name: ref}) {
		c.add(d)
		if d.GetService() != nil && d.Ref().String() != ref {
			c.addWithMention(spec.Mention{What: spec.MentionName, Name: d.Ref().String()})
		}
	}
}

func (c *affectedDocuments) addWithMention(m spec.Mention) {
	for d := range c.next.mentioned(m) {
		c.add(d)
	}
}
