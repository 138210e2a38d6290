package plan

import (
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// Lifted describes outbound traffic that the change stops refusing. No Grant is involved in such traffic, so it does not
// show up as allowed requests.
type Lifted struct {
	// Cause is LiftedPasses, LiftedOtherWorkload, LiftedNoWorkload or LiftedNamespace.
	Cause string `json:"cause"`
	// Subject is the Workload that refused other destinations, as namespace/name. For LiftedNamespace, it is the entry
	// of the Mesh's refuseWithoutWorkload.
	Subject string `json:"subject"`
}

// The values of Lifted.Cause.
const (
	LiftedPasses        = "passes"         // the Workload no longer sets otherDestinations: refuse
	LiftedOtherWorkload = "other-workload" // its pods get a Workload that does not set it
	LiftedNoWorkload    = "no-workload"    // its pods get no Workload, and the Mesh does not refuse their traffic
	LiftedNamespace     = "namespace"      // the Mesh no longer refuses the traffic of pods without a Workload
)

// lifted returns the restrictions of outbound traffic that the stored documents have and the result lacks.
func lifted(stored, result []*spec.Document) (out []Lifted) {
	refuses := func(d *spec.Document) bool { return d.GetWorkload().GetOtherDestinations() == "refuse" }
	mesh := spec.MeshOf(result)
	selecting, passing := map[spec.ServiceAccount]*spec.Document{}, map[spec.Key]bool{}
	for _, d := range result {
		if account, ok := d.ServiceAccount(); ok && spec.PodsBelongTo(mesh, account.Cluster, account.Namespace) == d.Ref().Namespace {
			selecting[account] = d
		}
		if d.GetWorkload() != nil && !refuses(d) {
			passing[d.Key()] = true
		}
	}
	for _, d := range stored {
		if d.GetWorkload() == nil || !refuses(d) {
			continue
		}
		account, hasPods := d.ServiceAccount()
		switch successor := selecting[account]; {
		case passing[d.Key()]:
			out = append(out, Lifted{LiftedPasses, d.Ref().String()})
		case hasPods && successor != nil && !refuses(successor):
			out = append(out, Lifted{LiftedOtherWorkload, d.Ref().String()})
		case hasPods && successor == nil && !spec.RefusesWithoutWorkload(mesh, account):
			out = append(out, Lifted{LiftedNoWorkload, d.Ref().String()})
		}
	}
	for _, entry := range spec.MeshOf(stored).GetRefuseWithoutWorkload() {
		if !spec.OwnsCovers(mesh.GetRefuseWithoutWorkload(), entry) {
			out = append(out, Lifted{LiftedNamespace, entry})
		}
	}
	slices.SortFunc(out, func(a, b Lifted) int { return strings.Compare(a.Subject, b.Subject) })
	return slices.Compact(out)
}

// LiftedLines describes the restrictions that the change lifts. The quote parameter formats text from the spec.
func (p *Plan) LiftedLines(quote func(string) string) (out []string) {
	formats := map[string]string{
		LiftedPasses:        "%s can call every destination outside the mesh, because it no longer refuses other destinations.",
		LiftedOtherWorkload: "New pods of %s get another Workload, which can call every destination outside the mesh.",
		LiftedNoWorkload: "New pods of %s have no Workload, so they can call every destination outside the mesh. " +
			"To prevent that, delete the pods' controller, or list the namespace in the Mesh's refuseWithoutWorkload.",
		LiftedNamespace: "Pods without a Workload in %s can call every destination outside the mesh.",
	}
	for _, l := range p.Lifted {
		out = append(out, fmt.Sprintf(formats[l.Cause], quote(l.Subject)))
	}
	return out
}
