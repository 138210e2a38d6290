package api

import (
	"context"
	"net/netip"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// ListPlaintext implements AdminService.ListPlaintext.
func (s *Server) ListPlaintext(ctx context.Context, req *ztv1.ListPlaintextRequest) (*ztv1.ListPlaintextResponse, error) {
	st, v, stale, err := s.readExpensive(ctx, req.Stale)
	if err != nil {
		return nil, err
	}
	sees, err := s.sees(ctx, st)
	if err != nil {
		return nil, err
	}
	var since time.Time
	if req.Since != nil {
		since = req.Since.AsTime()
	}
	calls, resp := s.cfg.Plaintext.All(ctx, since)
	resp.Staleness = stale
	callers := map[[2]string][]*ztv1.PlaintextCaller{} // keyed by workload and port
	for _, c := range calls {
		callers[[2]string{c.Workload, c.Port}] = append(callers[[2]string{c.Workload, c.Port}], c.Caller)
	}
	resident, sources := residents(st), view.NewSources(st, v.Index)
	for _, p := range v.Index.PlaintextPorts(s.cfg.Now()) {
		if req.Namespace != "" && req.Namespace != p.Workload.Namespace || req.Service != "" && !isPartOf(v.Index, p.Workload, req.Service) {
			continue
		}
		port := plaintextPort(v, p, callers[[2]string{p.Workload.String(), p.Port}], resident)
		explainFurther(st, v.Index, p.Workload, port.Callers, sources)
		if !sees(p.Workload.Namespace) {
			port.Callers = slices.DeleteFunc(port.Callers, func(c *ztv1.PlaintextCaller) bool {
				return !slices.ContainsFunc(c.Workloads, func(w string) bool { return sees(namespaceOf(w)) })
			})
			if len(port.Callers) == 0 {
				continue
			}
		}
		resp.Ports = append(resp.Ports, port)
	}
	resp.Direct = slices.DeleteFunc(resp.Direct, func(c *ztv1.DirectConnection) bool {
		if a, err := netip.ParseAddr(c.Peer); err == nil {
			c.Callers = resident[a]
		}
		workload, _ := spec.ParseRef(c.Workload, "")
		_, enrolled := st.Instance(c.Instance)
		return !enrolled || !sees(workload.Namespace) || req.Namespace != "" && req.Namespace != workload.Namespace ||
			req.Service != "" && req.Service != c.Service && !isPartOf(v.Index, workload, req.Service)
	})
	return resp, nil
}

// isPartOf reports whether service names the workload itself or a Service that includes the workload.
func isPartOf(ix *policy.Index, workload spec.Ref, service string) bool {
	ref, err := spec.ParseRef(service, "")
	return err == nil && (workload == ref || slices.Contains(ix.Resolve(ref), workload))
}

// residents maps each address to the sorted list of workloads that have an instance at that address.
func residents(st *state.State) map[netip.Addr][]string {
	out := map[netip.Addr][]string{}
	for i := range view.Instances(st) {
		for _, a := range i.Addresses {
			if name := i.Workload.String(); !i.Claimed && !slices.Contains(out[a], name) {
				out[a] = append(out[a], name)
			}
		}
	}
	for _, workloads := range out {
		slices.Sort(workloads)
	}
	return out
}

// plaintextPort returns a description of a plaintext port, including the port's Exceptions and callers. The
// most recent caller comes first.
func plaintextPort(v *view.View, p policy.PlaintextPort, callers []*ztv1.PlaintextCaller, resident map[netip.Addr][]string) *ztv1.PlaintextPort {
	out := &ztv1.PlaintextPort{Workload: p.Workload.String(), Port: p.Port, Callers: callers}
	for _, e := range p.Exceptions {
		exception := &ztv1.PlaintextException{Name: e.Exception.String(), Until: timestamppb.New(e.Until)}
		for _, c := range e.CIDRs {
			exception.Peers = append(exception.Peers, c.String())
		}
		if d, ok := v.Document(spec.Key{Kind: spec.KindException, Namespace: e.Exception.Namespace, Name: e.Exception.Name}); ok {
			exception.Owner = d.GetException().GetOwner()
		}
		out.Exceptions = append(out.Exceptions, exception)
	}
	for _, c := range callers {
		a, err := netip.ParseAddr(c.Address)
		if err != nil {
			continue
		}
		c.Workloads = resident[a.Unmap()]
		if i := slices.IndexFunc(p.Exceptions, func(e policy.Plaintext) bool { return e.Names(a.Unmap()) }); i >= 0 {
			c.Exception = p.Exceptions[i].Exception.String()
		}
	}
	slices.SortStableFunc(callers, func(a, b *ztv1.PlaintextCaller) int { return b.Last.AsTime().Compare(a.Last.AsTime()) })
	return out
}
