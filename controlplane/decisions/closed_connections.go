package decisions

import (
	"net/netip"
	"slices"
	"strconv"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	"github.com/ztmesh/ztmesh/xds"
)

// recordClosed handles an entry about a connection that a proxy did not forward, and reports whether the entry is one.
func (r *Receiver) recordClosed(who Reporter, common *accesslogv3.AccessLogCommon) bool {
	why, serverName := xds.ReadClosed(common)
	local := xds.LoggedLocalAddress(common)
	switch why {
	case reason.Default:
		if d, ok := r.denialOfAddress(who, local); ok {
			r.recordCall(who, common, d, "")
		}
	case reason.Limit:
		if service, port, ok := r.cfg.ServiceFor(who.Workload, uint32(local.Port()), ""); ok && service == who.Workload {
			r.addDenial(who, Denial{Service: service, Port: port, Caller: callerOf(common), Reason: why, Detail: reason.DetailsOverflow}, 1)
			r.keepDeniedConnection(who, common, port, why, reason.DetailsOverflow)
		}
	case reason.Route: // as in recordRefused, the connection gets no decision record
		r.addDenial(who, Denial{Host: serverName, Caller: who.ID, Reason: why, Detail: reason.DetailsNoChain}, 1)
	}
	return why != ""
}

// recordMisdialed records a request that the caller's proxy refused because of the address or the port number that the
// application dialed, and reports whether the entry describes one. The proxy's own details would only show a missing grant, or
// invalid HTTP if the application speaks another protocol.
func (r *Receiver) recordMisdialed(who Reporter, e *accesslogv3.HTTPAccessLogEntry) bool {
	logged, ix := xds.ReadLogged(e), r.index()
	if !logged.Outbound || logged.ID == "" || ix == nil {
		return false
	}
	why, _, _ := denialReason(who.Workload, e)
	dialed, byAddress := xds.LoggedByAddress(e)
	var d Denial
	var ok bool
	switch host := e.GetRequest().GetAuthority(); {
	case byAddress && why == reason.Rejected && host == "":
		d, ok = r.denialOfAddress(who, dialed)
	case byAddress && why == reason.Default:
		d, ok = r.denialOfAddress(who, dialed)
		ok = ok && d.Reason == reason.Port
		d.describe(e)
	case why == reason.Default:
		caller, _ := spec.ParseRef(who.Workload, "") // an invalid name may call nothing
		named := xds.ParseDialed(host)
		service, _ := ix.ServiceNamed(caller, named.Host)
		// A port that receives HTTP by default does so with any number, so only a caller with a grant learns that the number is wrong.
		ok = named.Port != 0 && named.Port != 80 && named.Port != xds.EgressPort && mayCall(ix, caller, service, "") && !ix.ServesNumber(service, strconv.Itoa(int(named.Port)))
		d = Denial{Service: service.String(), Port: strconv.Itoa(int(named.Port)), Host: host, Caller: who.ID, Reason: reason.Port}
		d.describe(e)
	}
	if ok {
		r.recordCall(who, e.GetCommonProperties(), d, logged.ID)
	}
	return ok
}

// denialOfAddress returns the denial of an intercepted connection, given only the dialed address. The result is false if the
// caller may call that address, so that the connection has failed for another reason.
func (r *Receiver) denialOfAddress(who Reporter, dialed netip.AddrPort) (d Denial, denied bool) {
	ix := r.index()
	caller, err := spec.ParseRef(who.Workload, "")
	if ix == nil || err != nil || r.cfg.ServiceAt == nil {
		return d, false
	}
	d = Denial{Host: dialed.String(), Caller: who.ID, Reason: reason.Default}
	d.Service, d.Port = r.cfg.ServiceAt(who.Workload, dialed, "")
	service, err := spec.ParseRef(d.Service, "")
	if err != nil {
		d.Port, d.Detail = "", reason.DialedPrefix+d.Host
		return d, true
	}
	// The name lets the service's editors see the denial.
	number := strconv.Itoa(int(dialed.Port()))
	d.Host = service.Name + "." + service.Namespace + spec.HostSuffix + ":" + number
	if d.Port == "" || ix.VirtualRange().Contains(dialed.Addr()) && !ix.ServesNumber(service, number) { // ServiceAt falls back to an HTTP port
		d.Port, d.Reason = number, reason.Port
		return d, true
	}
	return d, !mayCall(ix, caller, service, d.Port)
}

// mayCall reports whether a caller's proxy has a destination for the named port of a service, or for any port if the name is empty.
func mayCall(ix *policy.Index, caller, service spec.Ref, port string) bool {
	return slices.ContainsFunc(ix.DestinationsIn(caller, service.Namespace), func(d policy.Destination) bool { return d.Service == service && (port == "" || d.Port.Name == port) })
}

// recordCall lists and records a call that the caller's own proxy has refused. The decision ID may be empty.
func (r *Receiver) recordCall(who Reporter, common *accesslogv3.AccessLogCommon, d Denial, id string) {
	r.addDenial(who, d, 1)
	p, ok := r.newReport(who, common)
	if !ok {
		return
	}
	p.byCaller(d.Service, d.Port)
	p.Host, p.Method, p.Path, p.Tcp, p.Reason, p.Detail = d.Host, d.Method, d.Path, d.Method == "", d.Reason, d.Detail
	if id != "" {
		p.Ids = []string{truncate(id, maxID)}
	}
	r.cfg.Keep(bounded(p.DecisionRecord))
}
