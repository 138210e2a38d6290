package api

import (
	"context"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/ztmesh/ztmesh/controlplane/internal/meter"
	"github.com/ztmesh/ztmesh/controlplane/internal/warnings"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// snapshot returns the input of the status warnings, without the list of proxies.
func (s *Server) snapshot(st *state.State, v *view.View) *warnings.Snapshot {
	out := &warnings.Snapshot{
		State: st, View: v, Now: s.cfg.Now(), Server: s.cfg.ServerID, Claims: s.cfg.Claims, Logins: s.cfg.Logins.MeshHealth,
		Held: func(instance string) *ztv1.HeldProxy {
			h, _ := s.cfg.Proxies.Status(instance)
			return h
		},
		CanRotate:      func() bool { return s.cfg.Cluster.Readable(state.Roots) == nil },
		RootDependents: func(r *logv1.Root) int { return len(s.brokenByRevocation(st, r, nil)) },
		Traffic:        func() warnings.Traffic { return s.traffic.get("", trafficReuse, s.readRecentTraffic) },
		ExpectedCalls:  s.cachedExpectedCalls,
	}
	if c := s.cfg.Credentials; c != nil {
		out.Keyring, out.SourceFailure, out.RevokedHolders = c.Keyring, c.Sources.Failure, c.revokedHolders
	}
	return out
}

const (
	trafficReuse   = 5 * time.Second  // how long the traffic of all servers is reused
	trafficTimeout = 30 * time.Second // the limit for reading the traffic
	maxTrafficRows = 50000
)

func (s *Server) readRecentTraffic() (t warnings.Traffic) {
	ctx, cancel := context.WithTimeout(context.Background(), trafficTimeout)
	defer cancel()
	if s.cfg.Plaintext != nil {
		t.Plaintext, _ = s.cfg.Plaintext.All(ctx, s.cfg.Now().Add(-warnings.TrafficWindow))
	}
	if s.cfg.Meter == nil {
		return t
	}
	resp, err := s.cfg.Meter.Query(ctx, &ztv1.ReadTrafficRequest{Query: &ztv1.TrafficQuery{
		Window:  durationpb.New(warnings.TrafficWindow),
		GroupBy: []ztv1.TrafficLabel{ztv1.TrafficLabel_TRAFFIC_LABEL_SERVICE, ztv1.TrafficLabel_TRAFFIC_LABEL_PORT, ztv1.TrafficLabel_TRAFFIC_LABEL_GRANT},
	}}, maxTrafficRows, func(meter.Labels) bool { return true })
	if err != nil {
		s.cfg.Logger.Warn("cannot check which expiring grants are in use", "error", err)
	}
	t.Rows = resp.GetRows()
	return t
}

// expectedReuse is how long the status reuses the expected calls, which are expensive to read.
const expectedReuse = 5 * time.Minute

// cachedExpectedCalls returns the expected calls to at least the given namespaces. The result may be nil.
func (s *Server) cachedExpectedCalls(v *view.View, namespaces []string) *ztv1.ListExpectedCallsResponse {
	return s.expected.get(strings.Join(namespaces, " "), expectedReuse, func() *ztv1.ListExpectedCallsResponse {
		return s.expectedCalls(context.Background(), v, "", func(ns ...string) bool { return slices.Contains(namespaces, ns[0]) })
	})
}
