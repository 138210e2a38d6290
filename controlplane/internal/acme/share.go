package acme

import (
	"context"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// This file divides a CA's limits among the namespaces that route hosts of a gateway's wildcard listeners. The counts exist
// only in the leader's memory. Renewals and the gateway's own namespace are never limited.

const (
	// hostsPerPeriod is the share of one namespace. Let's Encrypt issues 50 new certificates a week for a registered domain.
	hostsPerPeriod = 20
	sharePeriod    = 7 * 24 * time.Hour
	letsEncrypt    = "acme-v02.api.letsencrypt.org"
)

const hintShare = "reuse the namespace's former hosts, or ask the gateway's owners for a listener with this host or with a wildcard certificate"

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

// takeShare counts the order for a host without a certificate against its namespace's share. If the share is used up, it
// returns the time at which there is room again, and otherwise the zero time.
//
// The limits of most CAs are unknown, and a private CA may have none. There, only the hosts that the namespace has already
// given up count.
func (w *worker) takeShare(host string, now time.Time) time.Time {
	t, namespace := w.tenantOf(host), w.hosts[host]
	maps.DeleteFunc(t.newHosts, func(_ string, at time.Time) bool { return now.Sub(at) >= sharePeriod })
	if _, counted := t.newHosts[host]; counted || namespace == w.gateway.Namespace {
		return time.Time{}
	}
	u, err := url.Parse(w.session.url)
	countAll := err == nil && u.Hostname() == letsEncrypt
	var used []time.Time
	for other, at := range t.newHosts {
		if countAll || w.hosts[other] != namespace {
			used = append(used, at)
		}
	}
	if len(used) >= hostsPerPeriod {
		slices.SortFunc(used, time.Time.Compare)
		return used[len(used)-hostsPerPeriod].Add(sharePeriod)
	}
	t.newHosts[host] = now
	return time.Time{}
}

// postpone returns a task that records why a host has to wait, so that the status shows the reason.
func (w *worker) postpone(namespace string, until time.Time) func(context.Context, *session, string) time.Time {
	return func(ctx context.Context, s *session, host string) time.Time {
		w.store(ctx, host, func(_ *state.State, r *logv1.ACMECertificate) error {
			r.Failure = &logv1.ACMEFailure{
				Directory: s.url, Hint: hintShare, When: timestamppb.New(w.cfg.Now()), NextAttempt: timestamppb.New(until), Attempts: r.GetFailure().GetAttempts(),
				Message: fmt.Sprintf("namespace %s has used its share of %d new hosts a week", namespace, hostsPerPeriod),
			}
			return nil
		})
		return until
	}
}
