package api

import (
	"fmt"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/internal/leases"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// warnStreamsUnverified is the code of the warning about proxies that should hold leases but cannot.
const warnStreamsUnverified = "streams-unverified"

// leaseService implements LeaseService.
type leaseService struct {
	edgev1.UnimplementedLeaseServiceServer

	api    *Server
	leases *leases.Server
}

func (s *Server) newLeaseService() *leaseService {
	return &leaseService{api: s, leases: leases.New(leases.Config{Log: s.cfg.Log, Views: s.cfg.Views, Tokens: s.cfg.Tokens, Now: s.cfg.Now})}
}

// HoldLeases implements LeaseService.HoldLeases. The caller cannot name a gateway or a workload: its leases are
// evaluated for the one that it is enrolled with.
func (l *leaseService) HoldLeases(stream edgev1.LeaseService_HoldLeasesServer) error {
	s, c := l.api, callOf(stream.Context())
	a, err := s.application(stream.Context())
	if err != nil {
		return err
	}
	allowed := func() error {
		if i, _ := s.cfg.Log.State().Instance(a.instance.Id); i.GetWorkload() != a.instance.Workload {
			return s.notEnrolled(c)
		}
		return s.mayConfirm(a.instance.Id, c.key)
	}
	if err := allowed(); err != nil {
		return err
	}
	return l.leases.Serve(stream, a.instance.Id, a.workload, allowed)
}

// leaseWarnings returns a warning for each gateway and each workload with a continuous port that has connected instances
// that cannot end open streams. The proxies must be sorted by workload.
func (s *Server) leaseWarnings(v *view.View, proxies []*ztv1.Proxy) (out []*ztv1.Warning) {
	for len(proxies) > 0 {
		name, n := proxies[0].Workload, 1
		for n < len(proxies) && proxies[n].Workload == name {
			n++
		}
		var instances []string
		if ref, _ := spec.ParseRef(name, ""); needsLeases(v.Index, ref) { // an invalid name needs none
			for _, p := range proxies[:n] {
				if h, _ := s.cfg.Proxies.Status(p.Instance); h.GetProxy().GetConnected() && !h.GetHoldsLeases() {
					instances = append(instances, p.Instance)
				}
			}
		}
		if proxies = proxies[n:]; instances != nil {
			out = append(out, &ztv1.Warning{
				Code: warnStreamsUnverified, Subject: name,
				Message: fmt.Sprintf("these instances of %s cannot end every open stream and long response, because they have no agent, "+
					"an old agent or no proxy: %s", name, phrase.List(instances, 3)),
				Hint: "run each instance's proxy with the current version of ztagent",
			})
		}
	}
	return out
}

func needsLeases(ix *policy.Index, ref spec.Ref) bool {
	if g, ok := ix.Gateway(ref); ok {
		return g.HasListeners()
	}
	w, ok := ix.Workload(ref)
	return ok && slices.ContainsFunc(w.Ports, func(p policy.Port) bool { return p.Continuous })
}
