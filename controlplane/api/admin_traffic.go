package api

import (
	"cmp"
	"context"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/internal/meter"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// ReportTraffic implements NodeService.ReportTraffic.
func (s *Server) ReportTraffic(stream ztv1.NodeService_ReportTrafficServer) error {
	return s.cfg.Meter.Receive(stream)
}

// GetTraffic implements AdminService.GetTraffic.
func (s *Server) GetTraffic(ctx context.Context, req *ztv1.GetTrafficRequest) (*ztv1.GetTrafficResponse, error) {
	st, v, _, err := s.readExpensive(ctx, req.Stale)
	if err != nil {
		return nil, err
	}
	sees, err := s.sees(ctx, st)
	if err != nil {
		return nil, err
	}
	read, err := readRequestOf(req.Query, v.Index)
	if err != nil {
		return nil, err
	}
	if !sees(wholeMesh) {
		admin, _ := s.adminOf(st, callOf(ctx).principal.Name)
		read.Restricted, read.Namespaces = true, admin.GetNamespaces()
	}
	return s.cfg.Meter.Query(ctx, read, int(req.Limit), visibleEdges(read, v.Index))
}

// readRequestOf validates the names in a query, and resolves them to the labels that the servers store.
func readRequestOf(query *ztv1.TrafficQuery, ix *policy.Index) (*ztv1.ReadTrafficRequest, error) {
	q := proto.CloneOf(cmp.Or(query, &ztv1.TrafficQuery{}))
	if ref, ok := ix.WorkloadOf(q.Caller); ok {
		q.Caller = ref.String()
	}
	if err := cmp.Or(meter.CheckCaller(q.Caller), meter.CheckName("service", q.Service), meter.CheckName("grant", q.Grant)); err != nil {
		return nil, apierr.Errorf(codes.InvalidArgument, "%s", err)
	}
	read := &ztv1.ReadTrafficRequest{Query: q}
	if service, err := spec.ParseRef(q.Service, ""); err == nil {
		read.Services = []string{q.Service} // calls that never arrive are counted under the name that the caller used
		for _, member := range ix.Resolve(service) {
			read.Services = append(read.Services, member.String())
		}
	}
	return read, nil
}

// ReadTraffic implements PeerService.ReadTraffic. The requesting server is responsible for passing on the user's
// namespaces.
func (s *Server) ReadTraffic(req *ztv1.ReadTrafficRequest, stream ztv1.PeerService_ReadTrafficServer) error {
	v, err := s.cfg.Views.At(s.cfg.Log.State())
	if err != nil {
		return err
	}
	return s.cfg.Meter.Read(stream.Context(), req, visibleEdges(req, v.Index), stream.Send)
}

// visibleEdges returns the filter for the traffic that the user of a request may read.
func visibleEdges(req *ztv1.ReadTrafficRequest, ix *policy.Index) meter.Visible {
	if !req.Restricted {
		return func(meter.Labels) bool { return true }
	}
	filter := trafficFilter{ix, func(namespaces ...string) bool {
		return slices.ContainsFunc(namespaces, func(ns string) bool { return slices.Contains(req.Namespaces, ns) })
	}}
	return func(l meter.Labels) bool {
		// If a caller's proxy names a service of the mesh, the call was addressed to that service. Only the name of an
		// external service needs the filter's check of who may see a call that the caller reported.
		call := recordedCall{service: l.Service, http: !l.TCP, byCaller: l.ByCaller && l.Port == spec.ExternalPort}
		if caller, err := spec.ParseRef(l.Caller, ""); err == nil {
			call.caller = policy.ID(ix.TrustDomain(), caller)
		}
		return filter.shows(call)
	}
}
