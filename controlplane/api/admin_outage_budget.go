package api

import (
	"context"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/budget"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// GetBudget implements AdminService.GetBudget.
func (s *Server) GetBudget(ctx context.Context, req *ztv1.GetBudgetRequest) (*ztv1.GetBudgetResponse, error) {
	st, v, stale, err := s.readExpensive(ctx, req.Stale)
	if err != nil {
		return nil, err
	}
	sees, err := s.sees(ctx, st)
	if err != nil {
		return nil, err
	}
	resp := &ztv1.GetBudgetResponse{Staleness: stale, Target: req.Target}
	if target := v.Index.Mesh().OutageTarget; req.Target == nil && target > 0 {
		resp.Target = durationpb.New(target)
	}
	var answers []*ztv1.ListLifetimesResponse
	answers, resp.Unreachable, resp.Outdated = s.cfg.Proxies.Lifetimes(ctx)
	known, intermediate := mergeLifetimes(answers)
	for w := range v.WorkloadsAndGateways() {
		ref := spec.Ref{Namespace: w.Key().Namespace, Name: w.Key().Name}
		if req.Namespace != "" && req.Namespace != ref.Namespace || !sees(ref.Namespace) {
			continue
		}
		if instances := s.connectedInstances(st, v.Index, ref, known); len(instances) > 0 {
			b := budget.Of(ref.String(), instances, budget.Conditions{
				Now: s.cfg.Now(), Target: resp.Target.AsDuration(), SVIDTTL: v.Index.Settings(ref).SVIDTTL, Silence: LeaderSilence,
				Intermediate: intermediate,
			})
			if req.Certificates {
				b.Certificates = certificatesOf(instances)
			}
			resp.Workloads = append(resp.Workloads, b)
		}
	}
	return resp, nil
}

// certificatesOf returns the known expiration times of the instances' workload certificates.
func certificatesOf(instances []budget.Instance) map[string]*timestamppb.Timestamp {
	out := map[string]*timestamppb.Timestamp{}
	for _, i := range instances {
		if expires := i.Lifetimes.GetSvidNotAfter(); expires != nil {
			out[i.ID] = expires
		}
	}
	return out
}

// mergeLifetimes returns the certificate lifetimes of all instances. It also returns the earliest expiration
// time of any intermediate certificate. If an instance has just switched servers and both servers report it,
// mergeLifetimes uses the report with the newer certificate.
func mergeLifetimes(answers []*ztv1.ListLifetimesResponse) (known map[string]*ztv1.Lifetimes, intermediate time.Time) {
	known = map[string]*ztv1.Lifetimes{}
	for _, a := range answers {
		for id, l := range a.Lifetimes {
			if had := known[id]; had == nil || l.SvidNotAfter.AsTime().After(had.SvidNotAfter.AsTime()) {
				known[id] = l
			}
		}
		if ends := a.IntermediateNotAfter.AsTime(); intermediate.IsZero() || ends.Before(intermediate) {
			intermediate = ends
		}
	}
	return known, intermediate
}

// connectedInstances returns the connected instances of a workload. An instance counts as connected if its
// proxy or agent is connected to any server.
func (s *Server) connectedInstances(st *state.State, ix *policy.Index, workload spec.Ref, known map[string]*ztv1.Lifetimes) (out []budget.Instance) {
	for i := range st.InstancesOf(workload.String()) {
		h, _ := s.cfg.Proxies.Status(i.Id)
		if h == nil && known[i.Id] == nil {
			continue
		}
		out = append(out, budget.Instance{
			ID: i.Id, Agent: i.Agent, Proxyless: i.Proxyless, SPIRE: h != nil && secretSource(ix, i, h.Proxy) == "spire", Lifetimes: known[i.Id],
		})
	}
	return out
}
