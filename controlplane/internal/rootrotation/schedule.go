// Package rootrotation computes the schedule of the automatic rotation of the root CA.
package rootrotation

import (
	"crypto/x509"
	"encoding/hex"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/identity"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// Root is one of the cluster's roots with its parsed certificate.
type Root struct {
	*logv1.Root
	Cert *x509.Certificate
}

// ID returns the root's ID in hexadecimal.
func (r Root) ID() string { return hex.EncodeToString(state.RootID(r.Root)) }

// Automatic reports whether an automatic rotation created the root.
func (r Root) Automatic() bool { return identity.IsAutomaticRoot(r.Cert) }

// Roots returns the cluster's roots, starting with the signing root. It returns nil if the state has
// no usable roots yet.
func Roots(st *state.State) (out []Root) {
	for _, r := range st.RootList() {
		cert, err := x509.ParseCertificate(r.Certificate)
		if err != nil {
			return nil
		}
		out = append(out, Root{r, cert})
	}
	return out
}

// LastFifth returns a fifth of a certificate's lifetime.
func LastFifth(c *x509.Certificate) time.Duration { return c.NotAfter.Sub(c.NotBefore) / 5 }

// Enabled reports whether the Mesh allows the leader to change the roots.
func Enabled(v *view.View) bool { return v.Mesh().GetRootRotation() != "manual" }

// HasPartners reports whether the mesh federates with another trust domain.
func HasPartners(v *view.View) bool { return len(v.Mesh().GetFederation()) > 0 }

// ActivationDeadline returns the time at which the leader activates a prepared root, even if some clients do
// not trust the root yet.
//
// An automatic rotation waits for a quarter of the time that the signing root had left. Clients then have the
// other three quarters to renew their certificates. If an admin prepared the root, the leader steps in only
// when the abandoned rotation is about to let the signing root expire.
func ActivationDeadline(signing, prepared Root) time.Time {
	end := signing.Cert.NotAfter
	left := end.Sub(prepared.Since.AsTime())
	if prepared.Automatic() {
		return end.Add(-left / 4 * 3)
	}
	return end.Add(-min(left/4, identity.NodeLife))
}

// ScheduledStep returns the step that an automatic rotation runs next, and the time at which the step is due.
// The step is "" if there is nothing to do. The schedule depends only on the replicated state, so any leader
// can continue a rotation.
//
// An automatic rotation never taints a root, and it uses the "revoke" step only to remove an expired root.
func ScheduledStep(roots []Root, now time.Time) (step string, due time.Time) {
	switch {
	case len(roots) == 0 || !now.Before(roots[0].Cert.NotAfter):
		// After the signing root has expired, no client can learn about a new root. The cause may also be a
		// wrong clock, so the decision to replace the root is left to an operator.
	case len(roots) > 1 && !roots[1].Prepared:
		return "revoke", roots[1].Cert.NotAfter
	case roots[0].Upstream != "":
	case len(roots) == 1:
		return "prepare", roots[0].Cert.NotAfter.Add(-LastFifth(roots[0].Cert))
	case !now.Before(roots[1].Cert.NotBefore) && roots[1].Cert.NotAfter.After(roots[0].Cert.NotAfter):
		return "activate", ActivationDeadline(roots[0], roots[1])
	}
	return "", time.Time{}
}
