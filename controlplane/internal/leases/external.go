package leases

import (
	"cmp"
	"net/netip"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/leasecall"
)

// decideExternal evaluates the Grants and Blocks for a workload's request to an external service, at the workload or at
// its egress gateway. The agent checks the server's port, its address and the client certificate.
func (t *table) decideExternal(l *lease, now time.Time) outcome {
	r := l.request
	r.Time, r.Service, r.Port, r.PlainHTTP = now, l.service, spec.ExternalPort, false
	r.CallerID = policy.ID(t.state.TrustDomain(), t.own)
	if t.index.IsGateway(t.own) {
		if g, ok := t.index.GatewayOf(l.service); !ok || g.Ref != t.own {
			return outcome{cause: leasecall.Route, reason: "the gateway no longer forwards the service"}
		}
		r.CallerID = l.peer
	}
	return t.decideOnce(&r, nil)
}

// lacksCertificate reports whether the client certificate of an external service has been erased.
func (t *table) lacksCertificate(service spec.Ref) bool {
	use, ok := t.index.ClientCertificateUse(service)
	return ok && t.state.CredentialValue(use.Credential.String()).GetVersion() == 0
}

// formerReserved returns the reserved addresses that a gateway's stream may have started to use before this server first
// saw it, for example because the agent has lost another server. See policy.Index.ReservedUse.
func (t *table) formerReserved(l *lease) []netip.Prefix {
	e, external := t.index.External(l.service)
	if !external {
		return nil
	}
	started, owner := l.request.Started, cmp.Or(e.Via.Namespace, l.service.Namespace)
	used, _ := t.index.ReservedUse(t.own, l.service, "", nil, started) // includes the Exceptions that have expired since
	for r := range t.state.Revisions(0) {
		if !r.When.AsTime().After(started) {
			break
		}
		for _, c := range r.Changes {
			if c.Key.Kind != spec.KindException || c.Key.Namespace != owner && c.Key.Namespace != spec.MeshNamespace {
				continue
			}
			d, err := spec.Decode(c.Before)
			if err != nil { // Before is empty if this revision created the Exception
				continue
			}
			x := d.GetException()
			subject, _ := spec.ParseRef(x.GetSubject(), c.Key.Namespace) // an invalid subject is no service
			if x.GetFinding() != spec.FindingReservedAddress || subject != l.service || !started.Before(x.GetUntil().AsTime()) {
				continue
			}
			for _, peer := range x.GetPeers() {
				if p, err := spec.ParseCIDR(peer); err == nil {
					used = append(used, p)
				}
			}
		}
	}
	return used
}
