package controlplane

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/ztmesh/ztmesh/controlplane/reconcile"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/store"
)

// metricsHandler serves metrics and health checks.
func (s *Server) metricsHandler(raft *store.Store, reconciler *reconcile.Reconciler) *http.ServeMux {
	mux := http.NewServeMux()
	mux.Handle("/metrics", promhttp.HandlerFor(s.metrics, promhttp.HandlerOpts{}))
	mux.HandleFunc("/healthz", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, "ok") })
	mux.HandleFunc("/readyz", func(w http.ResponseWriter, _ *http.Request) {
		revision, why := s.readiness(raft, reconciler)
		leader, _ := raft.Leader()
		switch {
		case why != "":
			if leader == "" {
				why = strings.Join(append([]string{why}, s.locator.Advice()...), "\n")
			}
			http.Error(w, why, http.StatusServiceUnavailable)
		case raft.Full():
			fmt.Fprintf(w, "ok revision=%d leader=%s disk=full\n", revision, leader)
		default:
			fmt.Fprintf(w, "ok revision=%d leader=%s\n", revision, leader)
		}
	})
	return mux
}

// becomeReady closes s.ready once this server is serving a state, has caught up with the leader, and can be
// reached by the other servers.
func (s *Server) becomeReady(ctx context.Context, reconciler *reconcile.Reconciler, raft *store.Store) error {
	tick := time.NewTicker(10 * time.Millisecond)
	defer tick.Stop()
	for {
		if _, why := s.readiness(raft, reconciler); why == "" {
			s.cfg.Logger.Info("ready", "server", s.self.ID, "admin", s.addresses.Admin, "node", s.addresses.Node, "cluster", s.addresses.Cluster, "local", s.addresses.Local)
			close(s.ready)
			<-ctx.Done()
			return ctx.Err()
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-tick.C:
		}
	}
}

// prepareApplies performs the one-time setup for validation when this server becomes the leader, so that the first
// change after an election does not wait for the setup. It runs until ctx is canceled.
func (s *Server) prepareApplies(ctx context.Context, views *view.Cache, raft *store.Store) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-s.ready:
	}
	return raft.WatchLeader(ctx, func(leads bool, _ uint64) error {
		if !leads {
			return nil
		}
		spec.PrepareSchema()
		if v, err := views.At(raft.State()); err == nil { // the reconciler reports the error
			v.PrepareApply()
		}
		return nil
	})
}

// readiness returns the revision being served and the reason why this server is not ready. The reason is
// empty if the server is ready.
func (s *Server) readiness(raft *store.Store, reconciler *reconcile.Reconciler) (revision uint64, why string) {
	entry, withheld := raft.Withheld()
	revision, serves := reconciler.Served()
	leader, _ := raft.Leader()
	applied, to, caughtUp := raft.CaughtUp()
	switch {
	case withheld:
		return 0, fmt.Sprintf("no state is served yet: this server is waiting for a leader so that it can apply entry %d. Until "+
			"then, its state may be older than the state that it served before the restart", entry)
	case !serves:
		return 0, "no state is served yet"
	case leader == "":
		return revision, fmt.Sprintf("no leader; revision %d is still served", revision)
	case !caughtUp && to == 0:
		return revision, fmt.Sprintf("leader %s has not reported its commit index yet; revision %d is still served", leader, revision)
	case !caughtUp:
		return revision, fmt.Sprintf("catching up: applied up to entry %d, but the cluster has committed up to entry %d; revision %d is still served", applied, to, revision)
	case !s.locator.Introduced():
		return revision, fmt.Sprintf("waiting for the other servers to reconnect; revision %d is still served", revision)
	}
	return revision, ""
}

// These constants limit how long after its start a server turns away proxies because it has not caught up. The
// limits keep the server usable during a loss of quorum, and for proxies that can reach no other server.
const (
	maxWaitForLeader  = 10 * time.Second
	maxWaitForEntries = time.Minute
)

// mayBeBehind returns a function that reports whether this server is still catching up after its start.
//
// A restarted server resumes from the state that it served last, and receives the missing entries only
// afterward. A proxy that switched to this server in the meantime would return to the endpoints and policies from
// before the restart. A rolling upgrade makes such a switch likely, because it stops the next server soon after
// this one has started.
func mayBeBehind(raft *store.Store) func() bool {
	started := time.Now()
	return func() bool {
		limit := maxWaitForLeader
		if leader, _ := raft.Leader(); leader != "" {
			limit = maxWaitForEntries
		}
		_, _, caughtUp := raft.CaughtUp()
		return !caughtUp && time.Since(started) < limit && len(raft.Members()) > 1
	}
}
