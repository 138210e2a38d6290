package acme

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/internal/calimits"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/pinnedtext"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// This file limits how fast a namespace can replace the hosts that it routes under a gateway's wildcard listeners. That limit
// applies at every CA, and its counts exist only in the leader's memory. The gateway's own namespace and its only other
// namespace are exempt.

// hostsPerPeriod is how many new hosts one namespace may order and remove again in a calimits.Period.
const hostsPerPeriod = 20

// A tenant is what a worker remembers about a namespace.
type tenant struct {
	turn     uint64               // the number of the namespace's last order, among all orders
	newHosts map[string]time.Time // when the first certificate of a host was first ordered
}

func (w *worker) tenantOf(host string) *tenant {
	namespace := w.hosts[host]
	if w.tenants[namespace] == nil {
		w.tenants[namespace] = &tenant{newHosts: map[string]time.Time{}}
	}
	return w.tenants[namespace]
}

// onlyTenant returns the only namespace besides its own that a gateway admits, or "" if there is none or there are several.
func onlyTenant(gateway *spec.Document) string {
	var admitted []string
	for _, l := range gateway.GetEdgeGateway().GetListeners() {
		admitted = append(admitted, l.GetNamespaces()...)
	}
	admitted = slices.DeleteFunc(admitted, func(namespace string) bool { return namespace == gateway.Ref().Namespace })
	if admitted = slices.Compact(admitted); len(admitted) != 1 {
		return ""
	}
	return admitted[0] // a wildcard equals no namespace
}

// takeShare counts the order for a host without a certificate, or returns until when and why the host has to wait.
func (w *worker) takeShare(host string, now time.Time) (until time.Time, cause string) {
	t, namespace := w.tenantOf(host), w.hosts[host]
	if until = w.domainShareAt(host); !until.IsZero() {
		return until, fmt.Sprintf("namespace %s has used its share of the %d new certificates that Let's Encrypt issues a week for %s",
			namespace, calimits.PerDomain, calimits.Domain(w.session.url, host))
	}
	if until = w.shareAt(host, now); !until.IsZero() {
		return until, fmt.Sprintf("namespace %s has used its share of %d new hosts a week", namespace, hostsPerPeriod)
	}
	if _, counted := t.newHosts[host]; !counted {
		t.newHosts[host] = now
	}
	return until, ""
}

// hasShare reports whether takeShare would let the order for a host start.
func (w *worker) hasShare(host string) bool {
	return w.domainShareAt(host).IsZero() && w.shareAt(host, w.cfg.Now()).IsZero()
}

// shareAt returns the zero time if the share of a host's namespace has room for the host, and otherwise the time at which
// it has room again at the latest. The hosts that a namespace still uses do not count, because a private CA may have no limit.
func (w *worker) shareAt(host string, now time.Time) time.Time {
	t, namespace := w.tenantOf(host), w.hosts[host]
	maps.DeleteFunc(t.newHosts, func(_ string, at time.Time) bool { return now.Sub(at) >= calimits.Period })
	if _, counted := t.newHosts[host]; counted || namespace == w.gateway.Namespace || namespace == w.onlyTenant {
		return time.Time{}
	}
	var used []time.Time
	for other, at := range t.newHosts {
		if w.hosts[other] != namespace {
			used = append(used, at)
		}
	}
	if len(used) < hostsPerPeriod {
		return time.Time{}
	}
	slices.SortFunc(used, time.Time.Compare)
	return used[len(used)-hostsPerPeriod].Add(calimits.Period)
}

// postpone returns a task that records why a host has to wait, so that the status shows the reason.
func (w *worker) postpone(cause string, until time.Time) func(context.Context, *session, string) time.Time {
	return func(ctx context.Context, s *session, host string) time.Time {
		w.store(ctx, host, func(_ *state.State, r *logv1.ACMECertificate) error {
			r.Failure = &logv1.ACMEFailure{
				Directory: s.url, Hint: pinnedtext.ACMEShareUsed, When: timestamppb.New(w.cfg.Now()), NextAttempt: timestamppb.New(until), Attempts: r.GetFailure().GetAttempts(),
				Message: cause,
			}
			return nil
		})
		return until
	}
}
