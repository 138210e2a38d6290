package onboard

import (
	"bytes"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// UncheckedMark is a comment in output that was generated without reading the existing spec, typically on a VM that has
// no login. It asks "ztctl apply" to do the check that onboarding could not do.
const UncheckedMark = "# ztctl onboard did not read the stored spec. Because of this line, ztctl apply does not overwrite existing policy."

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
// replaced parameter lists the namespaces that would contain only those documents afterward.
func Overwritten(unchecked, stored []*spec.Document, replaced []string) (out []string) {
	g := newGenerator(Options{Online: true, Stored: stored}, &Objects{})
	for _, d := range unchecked {
		g.put(d)
		if old := g.byKey[d.Key()]; old != nil && !preserves(d, old) {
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
				return d.IsTemporary() && g.byKey[d.Key()] == nil && (t.grantedBy(d) || t.exceptedBy(d))
			}
			if slices.ContainsFunc(unchecked, opens) && (g.learned[t.workload.Namespace] || g.policyOf(t).temporary != nil) {
				out = append(out, "open the port "+t.String())
			}
		}
	}
	return out
}

// preserves reports whether a generated document keeps the contents of a stored one. It may add ports to a Workload, or
// extend a temporary document. Onboarding generates no other kinds, so those come from the user's own files.
func preserves(d, old *spec.Document) bool {
	if d.GetWorkload() == nil && !d.IsTemporary() {
		return true
	}
	rest := &spec.Document{Document: proto.CloneOf(d.Document)}
	switch {
	case d.GetWorkload() != nil:
		rest.GetWorkload().Serves = slices.DeleteFunc(rest.GetWorkload().Serves, func(p *ztv1.Port) bool {
			return !slices.ContainsFunc(old.GetWorkload().Serves, func(q *ztv1.Port) bool { return p.Port == q.Port })
		})
	case d.GetGrant() != nil:
		rest.GetGrant().Until = until(old)
	default:
		rest.GetException().Until = until(old)
	}
	return bytes.Equal(spec.Canonical(rest), spec.Canonical(old))
}
