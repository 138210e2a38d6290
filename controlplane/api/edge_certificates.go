package api

import (
	"context"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// GatewayCertificateMetrics returns a collector for the public certificates of gateways. Its series name the gateways
// of all namespaces, so they must be served only to authenticated clients. They do not name hosts, whose number a
// namespace controls.
func (s *Server) GatewayCertificateMetrics() prometheus.Collector {
	desc := prometheus.NewDesc("zt_api_gateway_certificate_expiry_timestamp_seconds",
		`Earliest expiration time among the public certificates of a gateway, by source ("credential" or "acme").`, []string{"gateway", "source"}, nil)
	return s.stateSampler(func(st *state.State, v *view.View) (out []prometheus.Metric) {
		earliest := map[[2]string]int64{}
		for _, c := range s.snapshot(st, v).Certificates() {
			key := [2]string{c.Gateway, c.Source}
			if at, seen := earliest[key]; c.NotAfter != nil && (!seen || c.NotAfter.Seconds < at) {
				earliest[key] = c.NotAfter.Seconds
			}
		}
		for key, at := range earliest {
			out = append(out, prometheus.MustNewConstMetric(desc, prometheus.GaugeValue, float64(at), key[:]...))
		}
		return out
	}, desc)
}

// connectedIDs returns the IDs of a gateway's instances that are connected to any server.
func (s *Server) connectedIDs(st *state.State, gateway spec.Ref) (ids []string) {
	for i := range st.InstancesOf(gateway.String()) {
		if h, _ := s.cfg.Proxies.Status(i.Id); h.GetProxy().GetConnected() {
			ids = append(ids, i.Id)
		}
	}
	return ids
}

// AnsweringChallenges counts the connected instances of a gateway that answer the challenges of an ACME account, and
// those that do not answer them yet.
func (s *Server) AnsweringChallenges(ctx context.Context, gateway spec.Ref, thumbprint string) (ready, pending int) {
	ids := s.connectedIDs(s.cfg.Log.State(), gateway)
	if ids == nil {
		return 0, 0
	}
	reports, _ := s.credentialReports(ctx)
	for _, id := range ids {
		if reports.holders[[2]string{credentials.ChallengeHolder(thumbprint), id}].GetVersion() > 0 {
			ready++
		}
	}
	return ready, len(ids) - ready
}

// CommitACME commits an entry that changes an ACME record, in the name of this server. It returns a state that includes
// the entry.
func (s *Server) CommitACME(ctx context.Context, e *logv1.Entry) (*state.State, error) {
	return s.commitEdge(ctx, edgeActor{component: "acme"}, e)
}
