package acme

import (
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/internal/calimits"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/store/state"
)

// This file divides the limit of Let's Encrypt for each registered domain among the namespaces of all gateways. The counts
// come from the Raft log, so a new leader continues them. Failed orders and renewals do not count.
// The counts also miss the certificates of deleted gateways and of other software, so the CA can still refuse an order.

// An issue is the first certificate of a host, or a running order for one.
type issue struct {
	namespace string
	at        time.Time
}

// countIssues collects the recent issues of all gateways, and the running orders of this one.
func (w *worker) countIssues(st *state.State, ix *policy.Index) {
	now := w.cfg.Now()
	w.issues = map[string][]issue{}
	ix.Gateways(func(g *policy.Gateway) bool {
		for r := range st.ACMECertificates(g.Ref.String()) {
			if at := r.GetFirstIssued().AsTime(); now.Sub(at) < calimits.Period {
				w.addIssue(r.Directory, r.Host, issue{r.FirstNamespace, at})
			}
		}
		return true
	})
	for host, t := range w.busy {
		if t.counts && st.ACMECertificate(w.gateway.String(), host).GetDirectory() != w.session.url {
			w.addIssue(w.session.url, host, issue{w.hosts[host], now})
		}
	}
}

func (w *worker) addIssue(directory, host string, i issue) {
	if domain := calimits.Domain(directory, host); domain != "" {
		w.issues[domain] = append(w.issues[domain], i)
	}
}

// domainShareAt returns the zero time if a host's namespace may have another new certificate in the host's domain, and
// otherwise the time at which enough of the recent issues have stopped counting.
func (w *worker) domainShareAt(host string) (at time.Time) {
	if w.declared[host] {
		return at
	}
	issues, own := w.issues[calimits.Domain(w.session.url, host)], 0
	slices.SortFunc(issues, func(a, b issue) int { return a.at.Compare(b.at) })
	for _, i := range issues {
		if i.namespace == w.hosts[host] {
			own++
		}
	}
	for ; own >= calimits.Share(len(issues)-own); issues = issues[1:] {
		if at = issues[0].at.Add(calimits.Period); issues[0].namespace == w.hosts[host] {
			own--
		}
	}
	return at
}

// isDeclared reports whether the gateway's own document names a host, as a listener or as the login host.
func isDeclared(ix *policy.Index, gateway spec.Ref, host string) bool {
	g, _ := ix.Gateway(gateway)
	listener, _ := g.Listener(host)
	login, hasLogin := ix.Login(gateway)
	return listener.Host == host || hasLogin && login.Host == host
}
