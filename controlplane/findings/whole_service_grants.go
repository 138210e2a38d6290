package findings

import (
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// NeedsTraffic reports whether the audit needs recorded requests. It does if they could produce a finding
// about any grant in the spec.
func NeedsTraffic(in Input) bool {
	a := newAuditor(in)
	return slices.ContainsFunc(a.grants, a.opensWholeService)
}

// opensWholeService reports whether a grant allows all paths of an HTTP port, or all methods of a gRPC service.
func (a *auditor) opensWholeService(d *spec.Document) bool {
	to := d.GetGrant().GetTo()
	return slices.ContainsFunc(a.openings[d.Ref()], func(o opening) bool {
		if o.port.Protocol == policy.GRPC {
			return len(to.Methods) == 0 || slices.ContainsFunc(to.Methods, func(m string) bool { return strings.HasSuffix(m, "/*") })
		}
		return o.port.Protocol != policy.TCP && anyPath(to)
	})
}

// wholeServices reports each grant that allows all paths or gRPC methods of a service although the recorded
// requests show that a narrower grant would be enough. A grant that "ztctl suggest" cannot narrow produces no
// finding, and appears in the report's NotChecked list instead.
func (a *auditor) wholeServices() {
	if a.Cluster.Traffic == nil {
		return
	}
	changes, skipped := map[spec.Ref]learn.Change{}, map[spec.Ref]string{}
	for _, c := range a.Cluster.Traffic.Changes {
		changes[c.Replaces] = c
	}
	for _, s := range a.Cluster.Traffic.Skipped {
		skipped[s.Grant] = s.Why
	}
	var unknown []string
	missing := a.Cluster.Coverage.Missing()
	for _, d := range a.grants {
		if !a.opensWholeService(d) {
			continue
		}
		switch c := changes[d.Ref()]; {
		case skipped[d.Ref()] != "":
			a.gap(fmt.Sprintf("%s cannot be narrowed based on the recorded requests: %s", d.Ref(), skipped[d.Ref()]), sourceTraffic)
		case c.Requests == 0 || usedBy(c) == nil:
			unknown = append(unknown, d.Ref().String())
		default:
			a.wholeService(d, c, missing)
		}
	}
	if unknown != nil {
		a.gap(strings.Join(append([]string{"the recorded requests do not show what callers need from " + list(unknown)}, missing...), "; "), sourceTraffic)
	}
}

func (a *auditor) wholeService(d *spec.Document, c learn.Change, missing []string) {
	namespace := d.Ref().Namespace
	evidence := append([]string{fmt.Sprintf("the recorded requests (%d) and the tests use only %s", c.Requests, list(usedBy(c)))}, missing...)
	if sample := a.Cluster.Coverage.Sample(c.RecordedIn); sample != "" && !d.GetGrant().GetLearn() {
		evidence = append(evidence, sample)
	}
	hours := max(int(a.Now.Sub(a.Cluster.Since).Hours()), 1)
	a.addAt(wholeService, d, "spec.to", Finding{
		Message:  "the grant allows more than its callers use",
		Evidence: evidence,
		Fix: Fix{
			"run the following command to generate narrower grants, and apply them in place of this grant",
			fmt.Sprintf("ztctl suggest -n %s --since %dh", namespace, hours),
		},
	}, a.accessOf(d)...)
}

// usedBy returns the methods and paths that c's replacement grants allow. It skips replacement grants that
// still allow all paths.
func usedBy(c learn.Change) (out []string) {
	for _, g := range c.Grants {
		out = append(out, requestsOf(g.GetGrant().GetTo())...)
	}
	return out
}

func requestsOf(to *ztv1.Target) []string {
	if !anyPath(to) {
		return labelled(strings.Join(to.Methods, "|"), slices.Concat(to.Paths, to.UserPaths))
	}
	return slices.DeleteFunc(slices.Clone(to.Methods), func(m string) bool { return !strings.Contains(m, "/") }) // keep only gRPC methods
}
