package decisions

import (
	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/people"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	"github.com/ztmesh/ztmesh/xds"
)

// recordAtIngress handles an entry about a request from outside the mesh that a gateway denied, and reports whether the
// entry is one. Like any caller's proxy, the gateway can report only its own requests, and only denials.
func (r *Receiver) recordAtIngress(who Reporter, entry *accesslogv3.TCPAccessLogEntry) bool {
	at, ok := xds.ReadIngressDenial(entry.GetCommonProperties())
	if !ok {
		return false
	}
	e := xds.LoggedRequest(entry)
	why, detail, denied := denialReason(who.Workload, e)
	service, err := spec.ParseRef(at.Service, "")
	if err != nil {
		at.Service, at.Port = "", ""
	} else {
		at.Service = service.String()
	}
	if !denied || err != nil && why == reason.Default { // a gateway that is starting denies everything, including health checks
		return true
	}
	method, request := xds.LoggedMethod(e), e.GetRequest()
	path := request.GetPath()
	if gateway, err := spec.ParseRef(who.Workload, ""); err == nil && r.index() != nil && at.Service != "" && why != reason.Form && !reason.OutsidePolicy(why) {
		// The gateway denies a request before it rewrites the path, but every record has the path that grants apply to.
		path = r.index().PathAtBackend(gateway, policy.Request{
			Service: service, Port: at.Port, Method: method, Authority: request.GetAuthority(), Path: path, PlainHTTP: at.PlainHTTP,
		})
	}
	if why != reason.Token || !at.Redirected { // a redirect to the login refuses nothing
		d := Denial{Service: at.Service, Port: at.Port, Caller: who.ID, Host: request.GetAuthority(), Reason: why, Detail: detail}
		d.routine = why == reason.Token || detail == reason.DetailsUpgrade && at.Subject == ""
		d.user = people.ID{Provider: at.Provider, Subject: at.Subject}
		if method != "CONNECT" { // a tunnel is listed as a connection
			d.describe(e)
			d.Path = path
		}
		r.addDenial(who, d, 1)
	}
	logged := xds.ReadLogged(e)
	if p, ok := r.newReport(who, e.GetCommonProperties()); ok && p.readVerdict(e, logged.ID) {
		p.byCaller(at.Service, truncate(at.Port, MaxText))
		p.Method, p.Host, p.Path, p.Upgrade = method, request.GetAuthority(), path, logged.Upgrade
		p.Source, p.Provider, p.Subject = at.Client, at.Provider, at.Subject
		if p.Tcp = method == "CONNECT"; p.Tcp {
			p.Method, p.Path = "", ""
		}
		r.cfg.Keep(bounded(p.DecisionRecord))
	}
	return true
}

// recordTunnel records a gateway's CONNECT request to a TCP port as the connection that it stands for. It reports whether
// the entry describes such a request.
func (r *Receiver) recordTunnel(who Reporter, e *accesslogv3.HTTPAccessLogEntry) bool {
	if xds.LoggedMethod(e) != "CONNECT" {
		return false
	}
	logged := xds.ReadLogged(e)
	service, port, ok := r.serviceFor(who, targetOf(e))
	if !logged.Tunnel || !ok {
		return logged.Tunnel
	}
	if why, detail, denied := denialReason(who.Workload, e); denied {
		r.addDenial(who, Denial{Service: service, Port: port, Caller: callerOf(e.GetCommonProperties()), Reason: why, Detail: detail, user: r.userOf(e)}, 1)
	}
	if d, called, evaluated := difference(e); evaluated {
		d.Method, d.Path, called.authority = "", "", ""
		r.entries.WithLabelValues(r.recordDifference(who, d, called)).Inc()
	}
	if p, ok := r.newReport(who, e.GetCommonProperties()); ok && p.readVerdict(e, logged.ID) {
		p.Service, p.Port, p.Tcp = service, port, true
		p.identifyClient(e)
		p.identifyUser(e, logged.Provider)
		r.cfg.Keep(bounded(p.DecisionRecord))
	}
	return true
}

// serviceFor is like Config.ServiceFor, but also covers the external services to which a gateway connects its clients.
func (r *Receiver) serviceFor(who Reporter, called target) (service, port string, ok bool) {
	if called.external == "" {
		return r.cfg.ServiceFor(who.Workload, called.port, called.authority)
	}
	gateway, _ := spec.ParseRef(who.Workload, "") // an invalid name is not a gateway
	ref, _ := spec.ParseRef(called.external, "")
	return called.external, spec.ExternalPort, r.cfg.Index != nil && r.cfg.Index() != nil && r.cfg.Index().IsTarget(gateway, ref)
}

// identifyClient makes the client the source of a callee's record if the caller is a gateway, because grants compare that
// address with their sourceCIDRs.
func (p report) identifyClient(e *accesslogv3.HTTPAccessLogEntry) {
	if _, isGateway := p.index.GatewayCaller(p.Caller); isGateway {
		p.Source = xds.LoggedClient(e)
	}
}
