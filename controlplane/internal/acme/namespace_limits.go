package acme

import (
	"context"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// This file divides a CA's limits among the namespaces that route hosts of a gateway's wildcard listeners. The counts exist
// only in the leader's memory. Renewals, the gateway's own namespace and its only other namespace are never limited.

const (
	// hostsPerPeriod is how many new hosts one namespace may order in a period.
	// Let's Encrypt issues 50 new certificates a week for a registered domain.
	hostsPerPeriod = 20
	// spareHosts is how many new hosts a gateway gets from Let's Encrypt before the hosts that are still in use count.
	spareHosts  = 40
	sharePeriod = 7 * 24 * time.Hour
	letsEncrypt = "acme-v02.api.letsencrypt.org"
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

// takeShare counts the order for a host without a certificate, unless the result of shareAt is not zero. It returns that result.
func (w *worker) takeShare(host string, now time.Time) time.Time {
	until, t := w.shareAt(host, now), w.tenantOf(host)
	if _, counted := t.newHosts[host]; !counted && until.IsZero() {
		t.newHosts[host] = now
	}
	return until
}

// shareAt returns the zero time if the share of a host's namespace has room for the host, and otherwise the time at which
// it has room again at the latest.
//
// The limits of most CAs are unknown, and a private CA may have none. The hosts that a namespace still uses therefore count
// only when the limit of Let's Encrypt is near.
func (w *worker) shareAt(host string, now time.Time) time.Time {
	t, namespace, total := w.tenantOf(host), w.hosts[host], 0
	for _, each := range w.tenants {
		maps.DeleteFunc(each.newHosts, func(_ string, at time.Time) bool { return now.Sub(at) >= sharePeriod })
		total += len(each.newHosts)
	}
	if _, counted := t.newHosts[host]; counted || namespace == w.gateway.Namespace || namespace == w.onlyTenant {
		return time.Time{}
	}
	u, err := url.Parse(w.session.url)
	countAll := err == nil && u.Hostname() == letsEncrypt && total >= spareHosts
	var used []time.Time
	for other, at := range t.newHosts {
		if countAll || w.hosts[other] != namespace {
			used = append(used, at)
		}
	}
	if len(used) < hostsPerPeriod {
		return time.Time{}
	}
	slices.SortFunc(used, time.Time.Compare)
	return used[len(used)-hostsPerPeriod].Add(sharePeriod)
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
