package decisions

import (
	"cmp"
	"net/netip"
	"slices"
	"strings"
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// These constants, together with MaxText, limit the length of the strings in a decision record.
// maxRecordedPath is larger than MaxPath because recorded requests are later evaluated against other
// policies, and a truncated path could change the result.
const (
	maxRecordedPath = 1024
	maxID           = 64
)

// report is a decision record that is being built from an access log entry.
type report struct {
	*ztv1.DecisionRecord
	who      Reporter
	workload spec.Ref
	index    *policy.Index
}

// newReport returns a report filled in with the fields that all access log entries share. The boolean result
// is false if no decision record can be created, because records are not being kept, the workload name is
// invalid, or the policy index is not available.
func (r *Receiver) newReport(who Reporter, common *accesslogv3.AccessLogCommon) (p report, ok bool) {
	if r.cfg.Keep == nil {
		return p, false
	}
	workload, err := spec.ParseRef(who.Workload, "")
	began := common.GetStartTime()
	if now := r.cfg.Now(); !began.IsValid() || began.AsTime().After(now) || stillOpen(common) {
		began = timestamppb.New(now)
	}
	began = timestamppb.New(began.AsTime().Truncate(time.Microsecond))
	p = report{who: who, workload: workload, index: r.cfg.Index(), DecisionRecord: &ztv1.DecisionRecord{
		First: began, Last: began, Count: 1, SamplePercent: 100, Service: who.Workload,
		Caller: peerURI(common.GetTlsProperties()), Plaintext: xds.LoggedWithoutTLS(common),
		Source: common.GetDownstreamDirectRemoteAddress().GetSocketAddress().GetAddress(),
	}}
	return p, err == nil && p.index != nil
}

// stillOpen reports whether an entry is a periodic report about a connection or a request that has not ended.
func stillOpen(common *accesslogv3.AccessLogCommon) bool {
	t := common.GetAccessLogType()
	return t == accesslogv3.AccessLogType_TcpPeriodic || t == accesslogv3.AccessLogType_DownstreamPeriodic
}

// byCaller marks the record as an outbound call that was evaluated by the caller's own proxy.
func (p report) byCaller(service, port string) {
	p.ByCaller, p.Caller, p.Plaintext, p.Source, p.Service, p.Port = true, p.who.ID, false, "", service, port
}

// sampled stores the proxy's sampling rate, as a percentage, in the record.
func (p report) sampled() {
	p.SamplePercent = cmp.Or(p.index.Settings(p.workload).SamplePercent, xds.DefaultSamplePercent)
}

// keepRequest creates the decision record for a request. It skips the request unless the proxy evaluated it
// and is responsible for authorizing it.
func (r *Receiver) keepRequest(who Reporter, e *accesslogv3.HTTPAccessLogEntry) {
	r.keepForwarded(who, e, "")
}

// keepForwarded is like keepRequest. If the proxy is an egress gateway, the last parameter names the external service.
func (r *Receiver) keepForwarded(who Reporter, e *accesslogv3.HTTPAccessLogEntry, forwarded string) {
	if e.GetCommonProperties().GetMetadata() == nil && e.GetResponse().GetResponseCodeDetails() == "" {
		return // skip entries without a verdict cheaply; one message can contain 500,000 of them
	}
	p, ok := r.newReport(who, e.GetCommonProperties())
	logged := xds.ReadLogged(e)
	if !ok || !p.readVerdict(e, logged.ID) {
		return
	}
	p.Method, p.Host, p.Upgrade = xds.LoggedMethod(e), e.GetRequest().GetAuthority(), logged.Upgrade
	p.identifyUser(e, logged.Provider)
	p.Path, _, _ = strings.Cut(e.GetRequest().GetPath(), "?")
	p.NotFound, p.StillOpen = p.Allowed && logged.NotFound, logged.StillOpen
	switch {
	case forwarded != "":
		p.Service, p.Port = forwarded, xds.ExternalPort
	case logged.Outbound:
		service, port, external := r.outboundService(p, e)
		if r.refusedBeside(service, p.Reason) {
			service, port = "", ""
		}
		ok = external || !p.Allowed
		if p.byCaller(service, port); !p.Allowed && !reason.OutsidePolicy(p.Reason) {
			p.Dialed = r.dialOfRequest(who, e).Proto()
		}
	default:
		called := targetOf(e)
		p.Host, called.authority = called.authority, ""
		p.Service, p.Port, ok = r.serviceFor(who, called)
		p.identifyClient(e)
	}
	if p.Allowed && !logged.Always && (p.Shadow == nil || p.Shadow.Allowed) {
		p.sampled()
	}
	if ok && !p.awaitsResponse(e) {
		r.cfg.Keep(bounded(p.DecisionRecord))
	}
}

// awaitsResponse reports whether the entry describes a running request that must not be recorded yet. The response may
// still be a 404, and "ztctl suggest" would already have derived a path pattern from the record.
//
// A gRPC stream is recorded anyway, because it may send no response headers for weeks. So is a request from outside the
// mesh, because an Exception has no paths.
func (p report) awaitsResponse(e *accesslogv3.HTTPAccessLogEntry) bool {
	return p.StillOpen && e.GetResponse().GetResponseCodeDetails() != reason.DetailsUpstream && !p.Plaintext && !p.mayBeGRPC()
}

// mayBeGRPC reports whether the request has the form of a gRPC call, and its port can carry such a call.
func (p report) mayBeGRPC() bool {
	if p.Method != "POST" || strings.Count(p.Path, "/") != 2 {
		return false
	}
	service, _ := spec.ParseRef(p.Service, "") // an invalid name has no ports
	if external, ok := p.index.External(service); ok {
		return external.Protocol != policy.HTTP
	}
	w, ok := p.index.Workload(service)
	return !ok || !slices.ContainsFunc(w.Ports, func(port policy.Port) bool { return port.Name == p.Port && port.Protocol == policy.HTTP })
}

// outboundService returns the service and port to record for an outbound request, and reports whether the
// caller's proxy authorized the request as a call to an external service.
//
// Editors can read the records of their namespaces' services. An external service that the caller has not
// accepted is therefore recorded only for explicit calls that were routed to it. Otherwise, a namespace could
// read the requests of other namespaces by declaring their hosts.
func (r *Receiver) outboundService(p report, e *accesslogv3.HTTPAccessLogEntry) (service, port string, external bool) {
	if dialed, byAddress := xds.LoggedWithoutGrant(e); byAddress && r.cfg.ServiceAt != nil {
		service, port = r.cfg.ServiceAt(p.who.Workload, dialed, p.Host)
		return service, port, false
	}
	service, port, external = r.cfg.ServiceFor(p.who.Workload, xds.EgressPort, strings.TrimSuffix(p.Host, "."))
	explicit := localPort(e) == xds.EgressPort && p.Reason != xds.ActionNotAccepted
	if external && (explicit || p.Allowed) {
		return service, port, true
	}
	if ref, name, known := p.index.ServiceOfCall(p.workload, p.Host); known && !p.index.Unaccepted(p.workload, ref) {
		return ref.String(), name, external
	}
	return "", "", false
}

// readVerdict sets the enforced and shadow verdicts, and reports whether a policy decided the request.
func (p report) readVerdict(e *accesslogv3.HTTPAccessLogEntry, id string) bool {
	rbac := e.GetCommonProperties().GetMetadata().GetFilterMetadata()[metadata].GetFields()
	details := e.GetResponse().GetResponseCodeDetails()
	why, detail, denied := denialReason(p.who.Workload, e)
	switch {
	case denied:
		p.Reason, p.Detail = why, detail
	case rbac[enforcedResult].GetStringValue() == allowed && details != reason.DetailsNoRoute:
		p.Allowed, p.Reason = true, rbac[enforcedPolicy].GetStringValue()
	default:
		return false
	}
	if id != "" && !p.Allowed {
		p.Ids = []string{truncate(id, maxID)}
	}
	// Omit the shadow verdict in two cases:
	//   - The destination has no shadow rules, for example because the caller has no grant for the host. The
	//     shadow filter then reports xds.ActionMesh, which is not a real verdict.
	//   - The external authorizer denied the request, or the refusal lies outside the policy. The shadow verdict
	//     reflects neither.
	would := rbac[shadowResult].GetStringValue()
	if by := rbac[shadowPolicy].GetStringValue(); would != "" && by != xds.ActionMesh && reason.Parse(p.Reason).Kind != reason.External && !reason.OutsidePolicy(p.Reason) {
		p.Shadow = &ztv1.ShadowVerdict{Allowed: would == allowed, Reason: reason.FromAction(by)}
	}
	return true
}

// keepAllowedConnection creates the decision record for an open TCP connection. For a connection to an
// external service, the caller's proxy sends the report, and the "external" parameter names the service. For
// all other connections, the parameter is empty.
func (r *Receiver) keepAllowedConnection(who Reporter, common *accesslogv3.AccessLogCommon, external string) {
	p, ok := r.newReport(who, common)
	if !ok {
		return
	}
	service := p.workload
	if external == "" {
		p.Service, p.Port, ok = r.cfg.ServiceFor(who.Workload, common.GetDownstreamLocalAddress().GetSocketAddress().GetPortValue(), "")
	} else {
		p.byCaller(external, xds.ExternalPort)
		service, _ = spec.ParseRef(external, "") // an invalid name matches none of the workload's external services
		ok = slices.ContainsFunc(p.index.Externals(p.workload), func(e policy.External) bool { return e.Service == service })
	}
	if !ok {
		return
	}
	p.Tcp, p.Allowed, p.StillOpen = true, true, stillOpen(common)
	p.sampled()
	// Envoy does not log which rule allowed a connection, so evaluate the connection again to find the rule
	// and store it as the record's reason. If the current policy would deny the connection, the record has no
	// reason.
	source, _ := netip.ParseAddr(p.Source)
	if d := p.index.Decide(policy.Request{
		CallerID: p.Caller, Service: service, Port: p.Port, TCP: true, Plaintext: p.Plaintext, Source: source, Time: common.GetStartTime().AsTime(),
	}); d.Allowed {
		p.Reason = d.Reason
	}
	r.cfg.Keep(bounded(p.DecisionRecord))
}

// keepDeniedConnection creates the decision record for a connection that was denied before any request.
func (r *Receiver) keepDeniedConnection(who Reporter, common *accesslogv3.AccessLogCommon, port, why, detail string) {
	p, ok := r.newReport(who, common)
	if !ok {
		return
	}
	p.Port, p.Reason, p.Detail = port, why, detail
	if w, ok := p.index.Workload(p.workload); ok {
		p.Tcp = slices.ContainsFunc(w.Ports, func(o policy.Port) bool { return o.Name == port && o.Protocol == policy.TCP })
	}
	r.cfg.Keep(bounded(p.DecisionRecord))
}

// bounded truncates the strings in a record and replaces unprintable characters.
func bounded(r *ztv1.DecisionRecord) *ztv1.DecisionRecord {
	bound := func(s *string, limit int) {
		short := truncate(*s, limit)
		*s, r.Truncated = short, r.Truncated || short != *s
	}
	bound(&r.Path, maxRecordedPath)
	for _, s := range []*string{&r.Host, &r.Caller, &r.Source, &r.Method, &r.Upgrade, &r.Reason, &r.Detail, &r.Provider, &r.Subject} {
		bound(s, MaxText)
	}
	if r.Shadow != nil {
		bound(&r.Shadow.Reason, MaxText)
	}
	return r
}

// identifyUser records the user of a request that had a JWT from the given provider. See xds.Logged.
func (p report) identifyUser(e *accesslogv3.HTTPAccessLogEntry, provider string) {
	if provider != "" {
		p.Provider, p.Subject = provider, xds.LoggedClaim(e, provider, p.index.SubjectClaim(provider))
	}
}
