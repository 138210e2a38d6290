package policy

import (
	"net/netip"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Plaintext is an Exception that allows peers to connect to a port without TLS.
type Plaintext struct {
	Exception spec.Ref
	CIDRs     []netip.Prefix // sorted
	Until     time.Time      // exclusive
}

// exception is a parsed Exception document.
type exception struct {
	ref     spec.Ref
	finding string
	subject spec.Ref
	port    string // set only for the plaintext finding
	peers   []netip.Prefix
	until   time.Time
}

// newException parses an Exception. It returns nil if the Exception is invalid.
func newException(ref spec.Ref, d *ztv1.Exception) *exception {
	subject, port, err := spec.ParseServicePort(d.GetSubject(), ref.Namespace)
	e := &exception{ref: ref, finding: d.GetFinding(), subject: subject, port: port}
	if err != nil || subject.Namespace != ref.Namespace && e.finding != spec.FindingReservedAddress || d.GetUntil() == nil || !d.GetUntil().IsValid() ||
		(e.finding == spec.FindingPlaintext) != (port != "") {
		return nil
	}
	e.until = d.GetUntil().AsTime()
	for _, s := range d.GetPeers() {
		if p, err := spec.ParseCIDR(s); err == nil {
			e.peers = append(e.peers, p)
		}
	}
	slices.SortFunc(e.peers, comparePrefix)
	e.peers = slices.Compact(e.peers)
	return e
}

func (c *change) addException(d *spec.Document) {
	ref := d.Ref()
	if e := newException(ref, d.GetException()); e != nil {
		c.exceptions.Insert(key(ref), e)
		c.bySubject.Insert(pairKey(exceptionKey(e.finding, e.subject, e.port), ref), e)
		c.addTimed(spec.KindException, ref, Conditions{Until: e.until})
	}
}

func (c *change) removeException(ref spec.Ref) {
	if e, ok := c.exceptions.Delete(key(ref)); ok {
		c.bySubject.Delete(pairKey(exceptionKey(e.finding, e.subject, e.port), ref))
		c.timed.Delete(timedKey(spec.KindException, ref))
	}
}

// exceptionKey returns the key prefix of a subject's Exceptions in Index.bySubject.
func exceptionKey(finding string, subject spec.Ref, port string) []byte {
	return append([]byte(finding+"\x00"), append(key(subject), port+"\x00"...)...)
}

// exceptions returns a sorted list of the Exceptions for a finding and subject. It omits Exceptions that have
// expired by the given time, unless that time is zero.
func (ix *Index) exceptions(finding string, subject spec.Ref, port string, now time.Time) []*exception {
	var out []*exception
	walk(ix.bySubject, exceptionKey(finding, subject, port), func(e *exception) bool {
		if now.Before(e.until) {
			out = append(out, e)
		}
		return true
	})
	return out
}

// excepted reports whether an active Exception covers the entire subject, as opposed to one port.
func (ix *Index) excepted(finding string, subject spec.Ref, now time.Time) bool {
	return len(ix.exceptions(finding, subject, "", now)) > 0
}

// Plaintext returns the Exceptions that allow peers to connect to a port without TLS, sorted.
func (ix *Index) Plaintext(ref spec.Ref, port string) []Plaintext {
	w, ok := ix.Workload(ref)
	if !ok || ix.bySubject.Len() == 0 {
		return nil
	}
	if w.port(port) == nil {
		return nil
	}
	var out []Plaintext
	for _, e := range ix.exceptions(spec.FindingPlaintext, ref, port, time.Time{}) {
		if len(e.peers) > 0 {
			out = append(out, Plaintext{Exception: e.ref, CIDRs: e.peers, Until: e.until})
		}
	}
	return out
}

func (p Plaintext) admits(source netip.Addr, at time.Time) bool {
	return at.Before(p.Until) && !at.IsZero() && p.Names(source)
}

// Names reports whether the Exception covers an address.
func (p Plaintext) Names(a netip.Addr) bool {
	return slices.ContainsFunc(p.CIDRs, func(c netip.Prefix) bool { return c.Contains(a) })
}
