package warnings

import (
	"crypto/x509"
	"fmt"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/internal/rootrotation"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/manual"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// The codes of the warnings about CA certificates. They are also label values of a metric.
const (
	RootExpires        = "root-expires"
	warnRootPrepared   = "root-prepared"
	warnOldRootExpires = "old-root-expires"
	warnBundleExpires  = "bundle-expires"
)

// A warning about a CA certificate starts with the last fifth of the certificate's lifetime. These constants
// bound that period.
const (
	day = 24 * time.Hour
	// maxRootNotice applies to the signing root. Admin certificates are shortened from then on.
	maxRootNotice = identity.AdminLife
	// minManualNotice applies to a signing root that only an operator can replace. However short-lived the
	// root is, the operator needs time to react, and node certificates are shortened from then on.
	minManualNotice  = identity.NodeLife
	maxOldRootNotice = 90 * day
	maxBundleNotice  = 30 * day
)

// signingRootWarnings returns a warning if the signing root expires soon.
func signingRootWarnings(s *Snapshot) []*ztv1.Warning {
	roots, now := rootrotation.Roots(s.State), s.Now
	if len(roots) == 0 {
		return nil
	}
	r := roots[0]
	notice, hint := min(rootrotation.LastFifth(r.Cert), maxRootNotice), manualRotationHint(s, roots)
	if hint != "" {
		notice = max(notice, minManualNotice)
	} else {
		hint = "The leader replaces the root automatically. If this warning remains, run \"ztctl ca status\" and check the leader's log."
	}
	w := &ztv1.Warning{Code: RootExpires, Subject: r.ID(), Hint: hint}
	switch left := r.Cert.NotAfter.Sub(now); {
	case left > notice:
		return nil
	case left <= 0:
		w.Message = fmt.Sprintf("root %.16s %s, so no certificate is valid", w.Subject, expiryText(r.Cert.NotAfter, now))
		w.Hint = "Stop all servers, and run \"ztd recover\" on one of them to replace the root (" + manual.URL("docs/operations/ca.md") + ")."
	default:
		w.Message = fmt.Sprintf("root %.16s %s; the whole mesh stops at that time unless the root is replaced", w.Subject, expiryText(r.Cert.NotAfter, now))
	}
	return []*ztv1.Warning{w}
}

// manualRotationHint tells the operator how to replace the signing root. It returns "" if the leader will
// replace the root automatically.
func manualRotationHint(s *Snapshot, roots []rootrotation.Root) string {
	switch r := roots[0]; {
	case len(roots) > 1 && roots[1].Prepared && (!roots[1].Automatic() || !rootrotation.Enabled(s.View)):
		return "Run \"ztctl ca rotate\" to finish the root rotation that is in progress."
	case r.Upstream != "":
		return fmt.Sprintf("Create a new root in the upstream CA (%s), and run \"ztctl ca rotate\". "+
			"To switch to a built-in root instead, run \"ztctl ca rotate --signer ztmesh\".", r.Upstream)
	case len(roots) > 1 && !roots[1].Prepared:
		return "Run \"ztctl ca revoke\" to finish the previous root rotation, and then run \"ztctl ca rotate\"."
	case !rootrotation.Enabled(s.View):
		return "Run \"ztctl ca rotate\", or remove \"rootRotation: manual\" from the Mesh."
	case !s.CanRotate():
		return "Upgrade the servers that are too old to support root rotation; \"ztctl members\" shows their versions."
	}
	return ""
}

// otherRootWarnings returns a warning for an automatic rotation that is waiting, and for each old root that expires soon.
func otherRootWarnings(s *Snapshot) (out []*ztv1.Warning) {
	roots := rootrotation.Roots(s.State)
	if len(roots) == 0 {
		return nil
	}
	for _, r := range roots[1:] {
		if r.Prepared {
			out = append(out, preparedRootWarning(roots[0], r, s.View, s.Now))
		} else {
			out = append(out, oldRootWarning(s, r))
		}
	}
	return slices.DeleteFunc(out, func(w *ztv1.Warning) bool { return w == nil })
}

// preparedRootWarning announces the activation of a root that the leader has prepared. It returns nil for a
// root that the leader will not activate in the normal course of events.
func preparedRootWarning(signing, prepared rootrotation.Root, v *view.View, now time.Time) *ztv1.Warning {
	if !prepared.Automatic() || !rootrotation.Enabled(v) || !now.Before(signing.Cert.NotAfter) {
		return nil
	}
	w := &ztv1.Warning{Code: warnRootPrepared, Subject: prepared.ID(), Hint: "Run \"ztctl ca status\" to list the clients that do not trust the new root yet."}
	when := "by"
	if rootrotation.HasPartners(v) {
		when = "at"
		w.Hint = "Before then, give the output of \"ztctl bundle\" to each federation partner that does not fetch this mesh's bundle from its endpoint."
	}
	w.Message = fmt.Sprintf("an automatic rotation has prepared root %.16s, which starts signing %s %s",
		w.Subject, when, rootrotation.ActivationDeadline(signing, prepared).UTC().Format(time.RFC3339))
	return w
}

// oldRootWarning returns a warning if an old root expires soon while clients may still depend on it, and
// otherwise nil.
func oldRootWarning(s *Snapshot, r rootrotation.Root) *ztv1.Warning {
	if left := r.Cert.NotAfter.Sub(s.Now); left <= 0 || left > min(rootrotation.LastFifth(r.Cert), maxOldRootNotice) {
		return nil
	}
	const updatePins = "Replace the old root's ID wherever you have stored it, such as in machine images and CI variables."
	w := &ztv1.Warning{Code: warnOldRootExpires, Subject: r.ID()}
	w.Message = fmt.Sprintf("old root %.16s %s", w.Subject, expiryText(r.Cert.NotAfter, s.Now))
	switch n := s.RootDependents(r.Root); {
	case n > 0:
		w.Message += fmt.Sprintf(", and %s on it", phrase.Count(n, "client still depends", "clients still depend"))
		w.Hint = "Run \"ztctl ca status\" to list the clients. " + updatePins
	case usesRootIDs(s.State, s.View):
		w.Message += "; after that time, its ID no longer works for attestation and logins"
		w.Hint = updatePins + " Then run \"ztctl ca revoke\" to remove the old root."
	default:
		return nil
	}
	return w
}

// usesRootIDs reports whether the mesh has clients that are configured with a root's ID, which the servers
// cannot update. Pods do not count, because the servers give each new pod the current IDs.
func usesRootIDs(st *state.State, v *view.View) bool {
	for i := range st.Instances() {
		if i.Attestation != "" && i.Pod == nil {
			return true
		}
	}
	return len(v.Index.LoginProviders()) > 0
}

// bundleWarnings returns a warning for each federated trust bundle that expires soon.
func bundleWarnings(s *Snapshot) (out []*ztv1.Warning) {
	for _, d := range view.Trust(s.State, s.View.Index) {
		if d.Name == s.State.TrustDomain() || slices.Contains(s.View.Index.Trust().Aliases, d.Name) {
			continue
		}
		if w := bundleWarning(d, s.Now); w != nil {
			out = append(out, w)
		}
	}
	return out
}

// bundleWarning returns a warning if every CA certificate of a federated trust domain expires soon, and
// otherwise nil.
func bundleWarning(d view.TrustedDomain, now time.Time) *ztv1.Warning {
	var last *x509.Certificate
	for _, der := range d.X509Authorities {
		if c, err := x509.ParseCertificate(der); err == nil && (last == nil || c.NotAfter.After(last.NotAfter)) {
			last = c
		}
	}
	if last == nil || last.NotAfter.Sub(now) > min(rootrotation.LastFifth(last), maxBundleNotice) {
		return nil
	}
	return &ztv1.Warning{
		Code: warnBundleExpires, Subject: d.Name,
		Message: fmt.Sprintf("the last CA certificate of federated trust domain %s %s; without a valid CA certificate, the mesh rejects that domain's workloads",
			d.Name, expiryText(last.NotAfter, now)),
		Hint: "Ask the partner for its current bundle and update the Mesh's federation field, or repair the partner's bundle endpoint.",
	}
}

// expiryText describes an expiration time, as in "expires in 3 days, at 2027-01-02T08:16:17Z".
func expiryText(end, now time.Time) string {
	left, at := end.Sub(now), end.UTC().Format(time.RFC3339)
	switch {
	case left <= 0:
		return "expired at " + at
	case left >= 2*day:
		return fmt.Sprintf("expires in %d days, at %s", left/day, at)
	}
	return fmt.Sprintf("expires in %s, at %s", left.Round(time.Second), at)
}
