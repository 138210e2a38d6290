package rolloutcmd

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/controlplane/plan"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/gatewayapi"
)

// planWithObjects returns the plan for files that have Gateway API objects, or whose base has. It completes the change.
func (a runner) planWithObjects(ctx context.Context, o planOptions, change *plan.Change, files, baseFiles []spec.File) (*planOutput, error) {
	if o.out != "" {
		return nil, cli.WithHint(errors.New("a plan with Gateway API objects cannot be saved, because ztctl cannot apply them"), "omit --out, and apply the files with kubectl")
	}
	written, objects, err := a.ParseWithObjects(files)
	if err != nil {
		return nil, err
	}
	var all gatewayapi.Manifests
	if change.Stored, all, err = a.ParseWithObjects(baseFiles); err != nil {
		return nil, err
	}
	change.Written, change.TrustDomain = written, cmp.Or(spec.MeshOf(change.Stored).GetTrustDomain(), spec.MeshOf(written).GetTrustDomain())
	var revision uint64
	if len(o.base) == 0 {
		if err := a.WithClient(func(c *client.Client) error {
			stored, err := a.ReadStored(ctx, c, change)
			if err == nil {
				revision = stored.Revision
			}
			return err
		}); err != nil {
			return nil, err
		}
	}
	// Without derived documents, the stored spec is not an export, and the base has all objects.
	isSource := len(o.base) > 0 && !slices.ContainsFunc(change.Stored, (*spec.Document).IsDerived)
	if len(all) > 0 {
		change.Stored, _ = all.Translate(change.Stored, func(string) bool { return isSource })
	}
	replaced := map[string]bool{}
	if !change.Merge {
		if replaced = objects.Namespaces(); isSource {
			maps.Copy(replaced, change.Namespaces())
		}
	}
	for k := range all {
		if replaced[k.Namespace] {
			delete(all, k)
		}
	}
	maps.Copy(all, objects)
	after, problems := all.Translate(withStoredDerived(*change), func(ns string) bool { return isSource || replaced[ns] })
	if err := a.RejectObjects(slices.DeleteFunc(problems, func(p spec.Problem) bool {
		_, inFiles := objects[p.Document]
		return !inFiles // the plan shows the effect on the other objects
	})); err != nil {
		return nil, err
	}
	leadTo(change, after)
	out, err := a.makePlan(ctx, *change)
	if err == nil {
		out.Revision = revision
	}
	return out, err
}

// keepDerived adds the derived documents of a cluster's namespaces to a change that has only their ztmesh objects.
func keepDerived(change *plan.Change) {
	if change.Merge || !slices.ContainsFunc(change.Stored, (*spec.Document).IsDerived) || slices.ContainsFunc(change.Written, (*spec.Document).IsDerived) {
		return
	}
	mesh, owned := spec.MeshOf(change.Result()), change.Namespaces()
	for ns := range owned {
		owned[ns] = !slices.Contains(change.Emptied, ns) && spec.OwnerOf(mesh, ns, slices.Values(change.Stored)) != ""
	}
	for _, d := range change.Stored {
		if d.IsDerived() && owned[d.Key().Namespace] {
			change.Written = append(change.Written, d)
		}
	}
}

// withStoredDerived returns the spec after a cluster has applied the documents of a change, but not yet its objects.
func withStoredDerived(change plan.Change) []*spec.Document {
	out, stored := slices.DeleteFunc(change.Result(), (*spec.Document).IsDerived), map[spec.Key]*spec.Document{}
	for _, d := range change.Stored {
		if stored[d.Key()] = d; d.IsDerived() {
			out = append(out, d)
		}
	}
	for _, d := range change.Written { // a cluster replaces the annotations of its objects
		if was := stored[d.Key()]; was != nil && was.GetMetadata().GetAnnotations()[spec.OriginAnnotation] != "" {
			d.Metadata.Annotations = was.Metadata.Annotations
		}
	}
	return out
}

// leadTo makes a change produce the given spec, by replacing each namespace that it targets or whose derived documents differ.
func leadTo(change *plan.Change, after []*spec.Document) {
	namespaces, differ := change.Namespaces(), map[spec.Key][]byte{}
	for _, d := range slices.Concat(change.Stored, after) {
		if !d.IsDerived() {
			continue
		}
		if canonical := spec.Canonical(d); bytes.Equal(differ[d.Key()], canonical) {
			delete(differ, d.Key())
		} else {
			differ[d.Key()] = canonical
		}
	}
	for k := range differ {
		namespaces[k.Namespace] = true
	}
	change.Merge, change.Written = false, slices.DeleteFunc(after, func(d *spec.Document) bool { return !namespaces[d.Key().Namespace] || d.ByOperator() })
	for _, d := range change.Written {
		delete(namespaces, d.Key().Namespace)
	}
	change.Emptied = slices.Sorted(maps.Keys(namespaces))
}
