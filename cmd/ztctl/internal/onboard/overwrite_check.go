package onboard

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/unchecked"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// UncheckedMark is a comment in output that was generated without reading the existing spec, typically on a VM that has
// no login. It asks "ztctl apply" to do the check that onboarding could not do.
const UncheckedMark = "# ztctl onboard did not read the stored spec. Because of this line, ztctl apply does not overwrite existing policy."

// basePrefix starts the comments that follow the UncheckedMark if onboarding has read a copy of the stored spec.
const basePrefix = "# --base of namespace "

// mark returns the marker comments that precede the output, or "" if onboarding has read the stored spec itself.
func (g *generator) mark(namespaces []string) string {
	if !g.unchecked && !g.Copied {
		return ""
	}
	text := UncheckedMark + "\n"
	if g.Copied {
		base := ofStored(g.Stored)
		for _, ns := range namespaces {
			text += base.baseComment(ns) + "\n"
		}
	}
	return text
}

// ofStored returns a generator that knows only the given stored documents.
func ofStored(stored []*spec.Document) *generator {
	return newGenerator(Options{Online: true, Stored: stored}, &Objects{})
}

// baseComment returns a comment with a digest of the existing documents of a namespace.
func (g *generator) baseComment(namespace string) string {
	digest := sha256.New()
	for _, d := range g.existing {
		if d.Ref().Namespace == namespace {
			fmt.Fprintf(digest, "%q", spec.Canonical(d))
		}
	}
	return fmt.Sprintf("%s%s: %x", basePrefix, namespace, digest.Sum(nil)[:16])
}

// baseState describes the copy of a namespace from which a document was generated.
type baseState int

const (
	noBase       baseState = iota
	outdatedBase           // the copy differs from the stored namespace
	currentBase
)

// baseStates compares the base of each document with the existing spec.
func (g *generator) baseStates(files []spec.File, docs []*spec.Document) map[*spec.Document]baseState {
	states := map[*spec.Document]baseState{}
	for _, f := range files {
		if !bytes.Contains(f.Content, []byte(basePrefix)) {
			continue
		}
		known := map[string]baseState{}
		for _, d := range docs {
			ns := d.Ref().Namespace
			if file, _, _ := d.At(""); file != f.Name {
				continue
			}
			if known[ns] == noBase {
				known[ns] = outdatedBase
				// A file can contain the output of several runs, and each of them needs a current base.
				if bytes.Count(f.Content, []byte(g.baseComment(ns))) == bytes.Count(f.Content, []byte(UncheckedMark)) {
					known[ns] = currentBase
				}
			}
			states[d] = known[ns]
		}
	}
	return states
}

// Unchecked returns those of the documents that come from files with the UncheckedMark.
func Unchecked(files []spec.File, docs []*spec.Document) (out []*spec.Document) {
	marked := map[string]bool{}
	for _, f := range files {
		if bytes.Contains(f.Content, []byte(UncheckedMark)) {
			marked[f.Name] = true
		}
	}
	if len(marked) == 0 {
		return nil
	}
	for _, d := range docs {
		if file, _, _ := d.At(""); marked[file] {
			out = append(out, d)
		}
	}
	return out
}

// Overwritten describes the stored policy that applying unchecked documents would replace, widen or remove. The
// replaced parameter lists the namespaces that would contain only those documents afterward. A document that was
// generated from an exact copy of its stored namespace may make any change, as if onboarding had read the stored spec.
func Overwritten(files []spec.File, marked, stored []*spec.Document, replaced []string) (out []string) {
	g := ofStored(stored)
	bases := g.baseStates(files, marked)
	for _, d := range marked {
		g.put(d)
		generated := d.GetWorkload() != nil || d.IsTemporary()
		switch old := g.byKey[d.Key()]; {
		case bases[d] == currentBase:
		case bases[d] == noBase && !generated: // the document comes from the user's own files
		case old == nil && !generated:
			out = append(out, "bring back "+d.Key().String())
		case old != nil && !preserves(d, old):
			out = append(out, "replace "+d.Key().String())
		}
	}
	for _, old := range g.existing {
		if g.out[old.Key()] == nil {
			if slices.Contains(replaced, old.Ref().Namespace) {
				out = append(out, "remove "+old.Key().String())
			}
			continue
		}
		for _, port := range old.GetWorkload().GetServes() {
			t := target{old.Ref(), port}
			opens := func(d *spec.Document) bool {
				return bases[d] != currentBase && d.IsTemporary() && g.byKey[d.Key()] == nil && (t.grantedBy(d) || t.exceptedBy(d))
			}
			if slices.ContainsFunc(marked, opens) && (g.learned[t.workload.Namespace] || g.policyOf(t).temporary != nil) {
				out = append(out, "open the port "+t.String())
			}
		}
	}
	return out
}

// preserves reports whether a document keeps the contents of a stored one. It may add ports to a Workload, or
// extend a temporary document.
func preserves(d, old *spec.Document) bool {
	rest := unchecked.Unmark(d)
	switch {
	case d.GetWorkload() != nil:
		rest.GetWorkload().Serves = slices.DeleteFunc(rest.GetWorkload().Serves, func(p *ztv1.Port) bool {
			return !slices.ContainsFunc(old.GetWorkload().Serves, func(q *ztv1.Port) bool { return p.Port == q.Port })
		})
	case !d.IsTemporary():
	case d.GetGrant() != nil:
		rest.GetGrant().Until = until(old)
	default:
		rest.GetException().Until = until(old)
	}
	return bytes.Equal(spec.Canonical(rest), spec.Canonical(unchecked.Unmark(old)))
}
