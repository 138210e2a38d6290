package console

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/console/consolev1"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/why"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// GetService implements ConsoleService.GetService.
func (v *views) GetService(ctx context.Context, req *consolev1.GetServiceRequest) (*consolev1.GetServiceResponse, error) {
	g, err := v.graph(ctx, req.Window)
	if err != nil {
		return nil, err
	}
	d := cmp.Or(g.document(spec.KindWorkload, req.Name), g.document(spec.KindService, req.Name), g.document(spec.KindEdgeGateway, req.Name))
	if d == nil {
		return nil, notFound("check the name, which has the form namespace/name", "the spec has no workload or service named %q", req.Name)
	}
	g = g.onPort(req.Port)
	id := d.Ref().String()
	resp := &consolev1.GetServiceResponse{
		Node: g.node(id), Ports: g.portsOf(d.Ref()), Yaml: spec.YAML(d), Revision: g.revision, Coverage: g.coverage(), Staleness: g.staleness,
	}
	resp.Routes = g.serviceRoutesTo(d.Ref())
	if e, ok := g.index.External(d.Ref()); ok {
		resp.External = v.external(ctx, e)
	}
	members := []string{id}
	if _, onMap := g.access.protocols[id]; !onMap {
		members = slices.DeleteFunc(g.nodesOfService(id), func(id string) bool { return id == unknownNode })
		resp.Workloads = members
		g.sumUp(resp.Node, members)
	}
	resp.Callers, resp.Calls = g.edgesOf(members)
	resp.Permissions = v.permissions(g, slices.Concat(resp.Callers, resp.Calls))
	for _, member := range members {
		resp.Instances = append(resp.Instances, v.instances(ctx, g, member)...)
	}
	window, _ := windowOf(req.Window) // graph has validated it
	resp.Splits = v.splits(ctx, g, d.Ref(), window)
	rank := func(i *consolev1.Instance) int { return map[string]int{healthy: 1}[i.Health] }
	slices.SortStableFunc(resp.Instances, func(a, b *consolev1.Instance) int { return rank(a) - rank(b) })
	return resp, nil
}

// sumUp turns a node into the sum of a Service's workloads.
func (g *graph) sumUp(n *consolev1.Node, members []string) {
	n.Kind = "service"
	for _, id := range members {
		m := g.node(id)
		n.Instances, n.Healthy, n.Protocols = n.Instances+m.Instances, n.Healthy+m.Healthy, append(n.Protocols, m.Protocols...)
	}
	slices.Sort(n.Protocols)
	n.Protocols = slices.Compact(n.Protocols)
	var sum tally
	for _, row := range g.recent.GetRows() {
		if row.Service == n.Id || slices.Contains(members, row.Service) {
			sum.add(row.Counts)
		}
	}
	n.Rates = sum.rates(g.period)
}

// portsOf returns the ports of a workload or Service.
func (s *snapshot) portsOf(ref spec.Ref) (ports []*consolev1.ServicePort) {
	if e, ok := s.index.External(ref); ok {
		return []*consolev1.ServicePort{{Port: e.Port, Protocol: e.Protocol, Hosts: e.Hosts}}
	}
	for _, b := range s.index.Backends(ref) {
		port := &consolev1.ServicePort{Name: b.Port, Port: b.Number}
		for _, member := range b.Workloads {
			w, _ := s.index.Workload(member)
			port.Protocol = w.Ports[slices.IndexFunc(w.Ports, func(p policy.Port) bool { return p.Name == b.Port })].Protocol
			if member == ref {
				port.Hosts = w.Hosts(b.Port)
			}
		}
		ports = append(ports, port)
	}
	return ports
}

const healthy = "healthy"

// healthOf returns the values for Instance.health and Instance.detail.
func healthOf(p *ztv1.Proxy) (health, detail string) {
	health, detail = proxyHealthOf(p)
	problems := p.Problems
	if failures := why.ApplicationProblems(problems); len(failures) > 0 && (health == healthy || health == "updating") {
		health, problems = "failing", failures
	}
	if health != healthy && len(problems) > 0 {
		detail = problems[0].Message + "; " + problems[0].Hint
	}
	return health, detail
}

// proxyHealthOf returns the state of the proxy itself, and a description for servers that report no problems.
func proxyHealthOf(p *ztv1.Proxy) (health, detail string) {
	switch {
	case !p.Connected && (!p.Proxyless || !p.Agent):
		return "disconnected", "The proxy is not connected to any server. If it is still running, it uses its last configuration."
	case p.InterceptionError != "":
		return "failing", "Traffic can bypass the proxy, because its agent cannot install the interception rules: " + p.InterceptionError
	case p.Withdrawn:
		return "withdrawn", "The instance is removed from load balancing, usually because it is stopping."
	case len(p.Nacks) > 0:
		return "rejecting", "The proxy has rejected a part of its configuration: " + p.Nacks[0].Message
	case len(p.Withheld) > 0:
		return "rejecting", "The servers withhold documents that would need too much memory: " + strings.Join(p.Withheld, ", ") + "."
	case len(p.Differs) > 0:
		return "updating", "The proxy is waiting for " + strings.Join(p.Differs, ", ") + "."
	case p.AckedRevision < p.SentRevision:
		return "updating", fmt.Sprintf("The proxy has not confirmed revision %d yet.", p.SentRevision)
	}
	return healthy, ""
}

func (v *views) instances(ctx context.Context, g *graph, workload string) (out []*consolev1.Instance) {
	if len(g.instances[workload]) == 0 {
		return nil
	}
	ref, _ := spec.ParseRef(workload, "")
	expires := v.certificates(ctx, ref)
	for _, p := range g.instances[workload] {
		i := &consolev1.Instance{Proxy: p, SpiffeId: policy.ID(g.index.TrustDomain(), ref), CertificateExpires: expires[p.Instance]}
		i.Health, i.Detail = healthOf(p)
		out = append(out, i)
	}
	return out
}

// certificatesAge is how long the expiration times of certificates are reused. The servers query the agents for them.
const certificatesAge = 30 * time.Second

// certificates returns the known expiration times of a workload's certificates, by instance ID.
func (v *views) certificates(ctx context.Context, workload spec.Ref) map[string]*timestamppb.Timestamp {
	// After an error, the times are shown as unknown.
	budget, _ := cached(ctx, v, "budget "+workload.Namespace, certificatesAge, func(ctx context.Context) (*ztv1.GetBudgetResponse, error) {
		return v.api.GetBudget(ctx, &ztv1.GetBudgetRequest{Namespace: workload.Namespace, Certificates: true})
	})
	for _, b := range budget.GetWorkloads() {
		if b.Workload == workload.String() {
			return b.Certificates
		}
	}
	return nil
}

// ListNames implements ConsoleService.ListNames.
func (v *views) ListNames(ctx context.Context, _ *consolev1.ListNamesRequest) (*consolev1.ListNamesResponse, error) {
	s, err := v.state(ctx)
	if err != nil {
		return nil, err
	}
	resp, namespaces := &consolev1.ListNamesResponse{Staleness: s.staleness}, map[string]bool{}
	for _, d := range s.docs {
		switch d.GetKind() {
		case spec.KindIdentityProvider:
			resp.Providers = append(resp.Providers, d.Ref().Name)
		case spec.KindEdgeGateway:
			if s.access.gateways[d.Ref().String()] {
				resp.Gateways = append(resp.Gateways, d.Ref().String())
			}
		case spec.KindWorkload:
			resp.Workloads = append(resp.Workloads, d.Ref().String())
			fallthrough
		case spec.KindService:
			namespaces[d.Ref().Namespace] = true
			if ports := s.portsOf(d.Ref()); len(ports) > 0 {
				resp.Services = append(resp.Services, &consolev1.Callee{Name: d.Ref().String(), Ports: ports})
			}
		}
	}
	slices.SortFunc(resp.Services, func(a, b *consolev1.Callee) int { return cmp.Compare(a.Name, b.Name) })
	resp.Namespaces = slices.Sorted(maps.Keys(namespaces))
	return resp, nil
}
