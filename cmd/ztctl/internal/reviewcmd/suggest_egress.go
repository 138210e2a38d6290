package reviewcmd

import (
	"cmp"
	"context"
	"net/netip"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// servedAddresses returns the workload that serves each address and port of the mesh's instances. A call to such an
// address needs a Grant instead of an external Service.
func (a runner) servedAddresses(ctx context.Context, j *learn.Judge, namespace string) (owners map[netip.AddrPort]string, err error) {
	owners = map[netip.AddrPort]string{}
	return owners, a.WithClient(func(c *client.Client) error {
		st, err := app.Call(ctx, a.App, c.GetStatus, &ztv1.GetStatusRequest{})
		for _, p := range st.GetProxies() {
			address, _ := netip.ParseAddr(p.Address)
			workload, _ := spec.ParseRef(p.Workload, "")
			for _, b := range j.Index().Backends(workload) {
				if address.IsValid() {
					owners[netip.AddrPortFrom(address, uint16(b.Number))] = p.Workload
				}
				for _, text := range p.FurtherAddresses {
					further, _ := netip.ParseAddr(text)
					if w, ok := j.Index().Workload(workload); ok && w.Covers(further) && appliesIn(j.Index(), namespace, workload, further) {
						owners[netip.AddrPortFrom(further, uint16(b.Number))] = p.Workload
					}
				}
			}
		}
		return err
	})
}

// appliesIn reports whether a further address of a workload applies to any workload of a namespace, or of the mesh if the
// namespace is empty. An address that nobody has accepted must not hide another namespace's destinations.
func appliesIn(ix *policy.Index, namespace string, owner spec.Ref, address netip.Addr) (applies bool) {
	ix.Workloads(func(w *policy.Workload) bool {
		applies = cmp.Or(namespace, w.Ref.Namespace) == w.Ref.Namespace && ix.AcceptsAddress(w.Ref.Namespace, ix.ConsentOf(w.Ref), owner, address)
		return !applies
	})
	return applies
}

// destinationComments returns the comments for the documents other than grants that a change suggests.
func destinationComments(c learn.Change, comments map[spec.Key][]string) {
	if len(c.Documents) == 0 {
		return
	}
	d, first := c.Documents[0], "Changed: this document replaces the current Workload."
	if d.GetService() != nil {
		first = "New: no service lists this destination today."
	}
	comments[d.Key()] = append([]string{first}, c.Notes...)
}

// printDestinationNotes summarizes the suggested external services.
func (a runner) printDestinationNotes(changes []learn.Change) {
	services, plaintext := 0, 0
	for _, c := range changes {
		for _, d := range c.Documents {
			switch {
			case d.GetService() != nil:
				services++
			case d.GetException() != nil:
				plaintext++
			default:
				a.Note("Workload %s is changed; review the comment above it", d.Ref())
			}
		}
	}
	if services > 0 {
		a.Note("%s suggested for destinations outside the mesh; remove the ones that you do not recognize",
			phrase.Count(services, "external Service is", "external Services are"))
		a.Note("warning: if the mesh routes by address, the other workloads of a Service's namespace then also need a grant for its hosts")
	}
	if plaintext > 0 {
		a.Note("warning: %s calls without TLS, because the applications sent plain HTTP", phrase.Count(plaintext, "Exception allows", "Exceptions allow"))
	}
}
