package api

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/fetch"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/controlplane/why"
	"github.com/ztmesh/ztmesh/internal/wire/recentcalls"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// recent is the maximum age of the denials that AdminService.Why reports.
const recent = 15 * time.Minute

// Why implements AdminService.Why.
func (s *Server) Why(ctx context.Context, req *ztv1.WhyRequest) (*ztv1.WhyResponse, error) {
	st, v, stale, err := s.readExpensive(ctx, req.Stale)
	if err != nil {
		return nil, err
	}
	sees, err := s.sees(ctx, st)
	if err != nil {
		return nil, err
	}
	q := whyQuery{s: s, ctx: ctx, req: req, state: st, view: v, sees: sees}
	resp, err := q.answer()
	if err != nil {
		return nil, err
	}
	resp.Revision, resp.Staleness = st.Revision(), stale
	return resp, nil
}

// whyQuery holds the state of one Why call.
type whyQuery struct {
	s     *Server
	ctx   context.Context
	req   *ztv1.WhyRequest
	state *state.State
	view  *view.View
	sees  func(namespaces ...string) bool
}

func (q *whyQuery) answer() (*ztv1.WhyResponse, error) {
	test, err := q.test()
	if err != nil {
		return nil, err
	}
	namespace := cmp.Or(q.req.Namespace, namespaceOf(test.As.Workload))
	index, _ := q.view.Index.WithoutExpired(q.s.cfg.Now())
	caller, _ := spec.ParseRef(test.As.Workload, namespace) // zero unless the caller is given as a workload
	if test.As.SpiffeId != "" {
		caller, _ = index.WorkloadOf(test.As.SpiffeId)
	}
	call := q.call(index.WithKnownClaims(q.req.KnownClaims), caller)
	call.Namespace, call.Test = namespace, test
	resp, err := why.Follow(call)
	if err != nil {
		return nil, apierr.Errorf(codes.InvalidArgument, "%s", err)
	}
	return resp, nil
}

// call returns the evidence for diagnosing the calls of a workload, which may be the zero Ref.
func (q *whyQuery) call(index *policy.Index, caller spec.Ref) *why.Call {
	c := q.evidence(index)
	c.Network, c.Unresolved = q.network(index, caller), q.s.cfg.Hosts.Unresolved()
	return c
}

// evidence is like call, but omits what only the diagnosis of a route needs.
func (q *whyQuery) evidence(index *policy.Index) *why.Call {
	return &why.Call{
		Index: index, Revision: q.state.Revision(), Now: q.s.cfg.Now(), Unreachable: q.s.cfg.Proxies.Unreachable(),
		Instances: q.instances, Read: q.read, Denied: q.denied, Rows: q.rows, Taken: q.taken, Credential: q.credential,
		Certificates: q.publicCertificates, ProviderProblem: q.providerProblem,
	}
}

// rows implements why.Call.Rows.
func (q *whyQuery) rows(caller, service spec.Ref, port string) []*ztv1.TrafficRow {
	resp, _ := q.recentTraffic(&ztv1.TrafficQuery{Caller: caller.String(), Service: service.String()}) // the other checks report missing evidence
	return slices.DeleteFunc(resp.GetRows(), func(r *ztv1.TrafficRow) bool { return r.Port != port })
}

// recentTraffic returns the time series of the last five minutes that the admin may read, by caller, service, port and
// grant. The rows with failures come first.
func (q *whyQuery) recentTraffic(query *ztv1.TrafficQuery) (*ztv1.GetTrafficResponse, error) {
	query.Window, query.Step = durationpb.New(recentcalls.Window), durationpb.New(10*time.Second)
	query.GroupBy = []ztv1.TrafficLabel{
		ztv1.TrafficLabel_TRAFFIC_LABEL_CALLER, ztv1.TrafficLabel_TRAFFIC_LABEL_SERVICE, ztv1.TrafficLabel_TRAFFIC_LABEL_PORT, ztv1.TrafficLabel_TRAFFIC_LABEL_GRANT,
	}
	read, err := readRequestOf(query, q.view.Index)
	if err != nil {
		return nil, err
	}
	read.Namespaces, read.Restricted = q.ownNamespaces()
	return q.s.cfg.Meter.QueryFailing(q.ctx, read, visibleEdges(read, q.view.Index))
}

// ownNamespaces reports whether the admin may read only some namespaces, and returns them.
func (q *whyQuery) ownNamespaces() (namespaces []string, restricted bool) {
	if q.sees(wholeMesh) {
		return nil, false
	}
	admin, _ := q.s.adminOf(q.state, callOf(q.ctx).principal.Name)
	return admin.GetNamespaces(), true
}

func (q *whyQuery) taken(grant spec.Ref) bool {
	_, taken := q.view.Document(spec.Key{Kind: spec.KindGrant, Namespace: grant.Namespace, Name: grant.Name})
	return taken
}

// credential returns the status of a Credential, or nil if the admin may not read it.
func (q *whyQuery) credential(ref spec.Ref) *ztv1.CredentialStatus {
	resp, err := q.s.ListCredentials(q.ctx, &ztv1.ListCredentialsRequest{Namespace: ref.Namespace, Name: ref.Name, Stale: true})
	if err != nil || len(resp.Credentials) == 0 {
		return nil
	}
	return resp.Credentials[0]
}

// providerProblem implements why.Call.ProviderProblem.
func (q *whyQuery) providerProblem(gateway spec.Ref) (problem string, reserved bool) {
	err := q.s.cfg.Logins.Probe(q.ctx, q.view, gateway)
	if err == nil {
		return "", false
	}
	return strings.ToValidUTF8(err.Error(), "?"), errors.Is(err, fetch.ErrReserved)
}

// publicCertificates returns the gateways' certificates, as the status shows them to every role.
func (q *whyQuery) publicCertificates() []*ztv1.GatewayCertificate {
	return q.s.snapshot(q.state, q.view).Certificates()
}

func (q *whyQuery) instances(workload spec.Ref) (out []*why.Instance) {
	for i := range q.state.InstancesOf(workload.String()) {
		out = append(out, q.instance(i))
	}
	return out
}

// The read method queries the agents of several proxies concurrently, to explain a call from "caller" to
// "service". If the requesting admin may not read such calls, no agent is queried and each result contains an
// error.
func (q *whyQuery) read(caller, service spec.Ref, questions []why.Question) map[string]*ztv1.ProxyReading {
	out := map[string]*ztv1.ProxyReading{}
	_, external := q.view.Index.External(service)
	c := recordedCall{caller: policy.ID(q.state.TrustDomain(), caller), service: service.String(), byCaller: external}
	if !(trafficFilter{q.view.Index, q.sees}).shows(c) {
		for _, of := range questions {
			out[of.Instance] = &ztv1.ProxyReading{Error: "you may inspect only calls to or from your own namespaces"}
		}
		return out
	}
	var wg sync.WaitGroup
	var mu sync.Mutex // guards out
	for _, of := range questions {
		wg.Go(func() {
			r := q.s.cfg.Proxies.Read(q.ctx, of.Instance, of.Clusters)
			mu.Lock()
			defer mu.Unlock()
			out[of.Instance] = r
		})
	}
	wg.Wait()
	return out
}

// denied returns the recent denials of requests from caller to service.
func (q *whyQuery) denied(caller, service spec.Ref) (out []*ztv1.Denial) {
	if !q.sees(caller.Namespace, service.Namespace) {
		return nil
	}
	since := q.s.cfg.Now().Add(-recent)
	asked := newDenialQuery(&ztv1.ListDeniedRequest{Service: service.String(), Caller: caller.String(), Since: timestamppb.New(since)}, q.view.Index, q.state)
	for _, d := range q.s.cfg.Denials.All(q.ctx, since).Denied {
		asked.complete(d)
		if !d.Passed && asked.matches(d, "", "") && (trafficFilter{q.view.Index, q.sees}).showsDenial(d) {
			out = append(out, d)
		}
	}
	return out
}

// test converts the request to a why.Call.Test. It validates everything except the description of the call, which
// package why parses. A caller that is given by its address is outside the mesh, unless a pod with a sidecar has that
// address.
func (q *whyQuery) test() (*ztv1.Test, error) {
	can := &ztv1.CanRequest{
		Caller: q.req.Caller, Request: "GET any/any /", Namespace: q.req.Namespace, User: q.req.User, Source: q.req.Source, Headers: maps.Clone(q.req.Headers),
	}
	delete(can.Headers, "host")
	address, notAddress := netip.ParseAddr(q.req.Caller)
	if notAddress == nil {
		can.Caller, can.Source = "any/any", address.Unmap().String()
	}
	test, err := testOf(can)
	if err != nil {
		return nil, err
	}
	if test.Request, test.Headers = q.req.Request, q.req.Headers; notAddress == nil {
		test.As.Workload = ""
		for _, i := range q.instancesAt(address.Unmap(), func(i *logv1.Instance) bool { return q.sees(namespaceOf(i.Workload)) }) {
			if i.Pod != "" && (test.As.Workload == "" || i.Connected) { // a new pod may have the address of one that has ended
				test.As.Workload = i.Workload
			}
		}
	}
	return test, nil
}

func (q *whyQuery) instance(i *logv1.Instance) *why.Instance {
	h, _ := q.s.cfg.Proxies.Status(i.Id)
	return &why.Instance{Proxy: q.s.proxy(i), Egress: i.EgressAddress, Record: i, Applications: h.GetApplications(), Hosts: h.GetHosts()}
}

// instancesAt returns the instances that claim an address. The status does not show the private address of an instance
// behind a NAT, so such an address counts only if the "reveals" function returns true for the instance.
func (q *whyQuery) instancesAt(address netip.Addr, reveals func(*logv1.Instance) bool) (out []*why.Instance) {
	text := address.String()
	for i := range q.state.Instances() {
		if state.DialAddress(i) == text || i.Pod.GetSecondAddress() == text || i.Address == text && reveals(i) {
			out = append(out, q.instance(i))
		}
	}
	return out
}

// instancesAtFurther returns the instances that report a further address. If there are none, it returns the instances of
// the Workloads that list the address itself, because any of them may hold it.
func (q *whyQuery) instancesAtFurther(ix *policy.Index, address netip.Addr, reveals func(workload string) bool) (out []*why.Instance) {
	var possible []*why.Instance
	for i := range q.state.Instances() {
		if !reveals(i.Workload) {
			continue
		}
		if slices.Contains(view.ReportedAddresses(i), address) {
			out = append(out, q.instance(i))
		} else if w, ok := ix.Workload(view.Instance(i).Workload); ok && view.AcceptsEverywhere(i) && slices.Contains(w.ListedAddresses(), address) {
			possible = append(possible, q.instance(i))
		}
	}
	if out == nil {
		return possible
	}
	return out
}

// hasWorkload reports whether any workload behind a Kubernetes Service satisfies a condition.
func hasWorkload(s *logv1.KubernetesService, wanted func(workload string) bool) bool {
	for e := range view.PodsWithoutSidecar(s) {
		if wanted(e.Workload) {
			return true
		}
	}
	return s.Service != "" && wanted(s.Service) || slices.ContainsFunc(s.Backends, func(b *logv1.KubernetesBackend) bool { return wanted(b.Workload) })
}

// network returns the addresses that a caller may dial, limited to those that the admin may inspect.
//
// An editor may inspect the addresses of the editor's own workloads. An editor of the caller's namespace may also
// inspect what the caller itself can discover: the workloads that it may call, the Kubernetes Services of its cluster,
// and the instances on its hosts.
func (q *whyQuery) network(ix *policy.Index, caller spec.Ref) why.Network {
	account, _ := q.view.ServiceAccount(caller)
	n := why.Network{Cluster: account.Cluster, Partial: !q.sees(caller.Namespace), Number: q.state.VirtualAddress}
	n.Nodes = q.state.KubernetesNodes(n.Cluster)
	callable, hosts := map[string]bool{}, map[string]bool{}
	if !n.Partial {
		for _, d := range ix.Destinations(caller) {
			callable[d.Service.String()] = true
		}
		for i := range q.state.InstancesOf(caller.String()) {
			hosts[i.Address] = true
		}
	}
	visible := func(workload string) bool { return callable[workload] || q.sees(namespaceOf(workload)) }
	for s := range q.state.KubernetesServices() {
		if !n.Partial && s.Cluster == n.Cluster || hasWorkload(s, visible) {
			n.Services = append(n.Services, s)
		}
	}
	// The callbacks cache their results, because they run for each calling instance and scan all instances.
	at := map[netip.Addr][]*why.Instance{}
	n.At = func(a netip.Addr) []*why.Instance {
		if _, known := at[a]; !known {
			at[a] = q.instancesAt(a, func(i *logv1.Instance) bool { return visible(i.Workload) || hosts[i.Address] })
			for _, i := range q.instancesAtFurther(ix, a, visible) {
				if !slices.ContainsFunc(at[a], func(o *why.Instance) bool { return o.Instance == i.Instance }) {
					at[a] = append(at[a], i)
				}
			}
		}
		return at[a]
	}
	n.SourcesAt = view.NewSources(q.state, ix)
	n.ServiceAt = func(dialed netip.AddrPort, host string) (spec.Ref, string) {
		return q.view.ServiceAt(q.state, caller, dialed, host)
	}
	type dial struct {
		to      netip.AddrPort
		fromPod bool
		network string
	}
	type outcome struct {
		id  string
		err error
	}
	peers := map[dial]outcome{}
	n.PeerAt = func(from *why.Instance, dialed netip.AddrPort) (string, error) {
		k := dial{dialed, from.Pod != "", from.Network}
		if _, known := peers[k]; !known || dialed.Addr() == view.Localhost() {
			peer, err := q.view.PeerAt(q.state, ix, caller, from.Record, dialed)
			peers[k] = outcome{peer.Instance.GetId(), err}
		}
		return peers[k].id, peers[k].err
	}
	return n
}
