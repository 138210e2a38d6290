package warnings

import (
	"fmt"
	"net/netip"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The codes of the warnings about access that is in use and expires soon.
const (
	warnGrantExpires     = "grant-expires"
	warnExceptionExpires = "exception-expires"
)

const (
	// accessNotice is how long before its expiration a grant or Exception causes a warning. The alert
	// ZtmeshAccessExpiring uses the same period.
	accessNotice = 7 * 24 * time.Hour
	// TrafficWindow is the period in which a grant or Exception must have allowed traffic to count as in use. It is the
	// length of the traffic history.
	TrafficWindow = 24 * time.Hour
)

// Traffic is the traffic of the last TrafficWindow.
type Traffic struct {
	Rows      []*ztv1.TrafficRow // by service, port and grant
	Plaintext []*ztv1.PlaintextCalls
}

// Access is a grant or an Exception that expires within accessNotice.
type Access struct {
	*spec.Document
	Until      time.Time
	idleCaller string // who may need the document, if it is not in use
}

// ExpiringAccess returns the grants and Exceptions that expire soon, and that are in use or have an idle caller.
func (s *Snapshot) ExpiringAccess() []Access {
	inUse := expiringInUse(s.View, s.Now, s.Traffic)
	return append(inUse, expiringIdle(s.View, s.Now, inUse, s.ExpectedCalls)...)
}

func expiringSoon(v *view.View, now time.Time) (out []Access) {
	for _, kind := range []string{spec.KindGrant, spec.KindException} {
		for d := range v.OfKind(kind) {
			until := d.GetGrant().GetUntil()
			if kind == spec.KindException {
				until = d.GetException().GetUntil()
			}
			// An approval is meant to expire, and its user has chosen the time.
			if left := until.AsTime().Sub(now); until != nil && left > 0 && left < accessNotice && !d.IsApproval() {
				out = append(out, Access{Document: d, Until: until.AsTime()})
			}
		}
	}
	return out
}

// expiringInUse returns the documents that are in use and expire soon. It calls the last parameter only if a document
// expires soon.
func expiringInUse(v *view.View, now time.Time, recent func() Traffic) []Access {
	out := expiringSoon(v, now)
	if out == nil {
		return nil
	}
	used := recent().documents(v.Index, now)
	return slices.DeleteFunc(out, func(a Access) bool {
		switch e := a.GetException(); {
		case e == nil || e.Finding == spec.FindingPlaintext:
			return !used[a.Key()]
		case outlived(v, a):
			return true
		default:
			// The other Exceptions cover an external service or a setting of the mesh. No traffic shows the use of a setting.
			subject, _, _ := spec.ParseServicePort(e.Subject, a.Ref().Namespace)
			_, external := v.Index.External(subject)
			return external && !used[documentKey(spec.KindService, subject)]
		}
	})
}

// outlived reports whether a later Exception allows everything that an expiring Exception allows.
func outlived(v *view.View, a Access) bool {
	e := a.GetException()
	for d := range v.OfNamespace(a.Ref().Namespace) {
		if o := d.GetException(); o != nil && o.Finding == e.Finding && o.Subject == e.Subject && slices.Equal(o.Peers, e.Peers) && o.Until.AsTime().After(a.Until) {
			return true
		}
	}
	return false
}

func documentKey(kind string, ref spec.Ref) spec.Key {
	return spec.Key{Kind: kind, Namespace: ref.Namespace, Name: ref.Name}
}

// documents returns the grants, the plaintext Exceptions and the services that the traffic depends on.
func (t Traffic) documents(ix *policy.Index, now time.Time) map[spec.Key]bool {
	used := map[spec.Key]bool{}
	for _, row := range t.Rows {
		c := row.GetCounts()
		if c.GetRequests() == c.GetDenied() && c.GetConnections() == c.GetDeniedConnections() && c.GetRequestBytes()+c.GetResponseBytes() == 0 {
			continue
		}
		service, _ := spec.ParseRef(row.Service, "")
		used[documentKey(spec.KindService, service)] = true
		if grant, err := spec.ParseRef(row.Grant, ""); err == nil {
			used[documentKey(spec.KindGrant, grant)] = true
		} else if w, ok := ix.Workload(service); ok && slices.ContainsFunc(w.Ports, func(p policy.Port) bool { return p.Name == row.Port && p.ServerFirst }) {
			for _, rule := range ix.Rules(service, row.Port) { // connections to such a port are counted without a grant
				used[documentKey(spec.KindGrant, rule.Grant)] = true
			}
		}
	}
	for _, call := range t.Plaintext {
		workload, _ := spec.ParseRef(call.Workload, "")
		address, _ := netip.ParseAddr(call.GetCaller().GetAddress())
		last := policy.Plaintext{Until: now} // the caller depends only on the Exception that admits it for longest
		for _, e := range ix.Plaintext(workload, call.Port) {
			if e.Names(address.Unmap()) && e.Until.After(last.Until) {
				last = e
			}
		}
		used[documentKey(spec.KindException, last.Exception)] = true
	}
	return used
}

// expiryWarnings returns a warning for each result of ExpiringAccess.
func expiryWarnings(s *Snapshot) (out []*ztv1.Warning) {
	for _, a := range s.ExpiringAccess() {
		out = append(out, aboutAccess(a.warning(), s.View, a.Key()))
	}
	return out
}

func (a Access) warning() *ztv1.Warning {
	w := &ztv1.Warning{
		Code: warnGrantExpires, Subject: a.Ref().String(),
		Message: fmt.Sprintf("%s is in use and expires at %s; the calls that depend on it will then fail", a.Key(), a.Until.UTC().Format(time.RFC3339)),
		Hint:    "If the access is still needed, set a later \"until\" in the document and apply it.",
	}
	if a.GetException() != nil {
		w.Code = warnExceptionExpires
	}
	if a.IsTemporary() {
		w.Hint = fmt.Sprintf("To replace the temporary documents, run \"ztctl suggest -n %s\" and apply its output.", a.Ref().Namespace)
	}
	if a.idleCaller != "" {
		w.Message = fmt.Sprintf("%s expires at %s; it is idle, but %s may need it", a.Key(), a.Until.UTC().Format(time.RFC3339), a.idleCaller)
		w.Hint = fmt.Sprintf("After the caller has made its calls, run \"ztctl suggest -n %s\" and apply its output. "+
			"To wait longer, set a later \"until\" in the document. If the access is not needed, run suggest with --close-idle.", a.Ref().Namespace)
	}
	return w
}
