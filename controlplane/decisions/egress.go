package decisions

import (
	"slices"
	"strings"
	"sync"
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// Passed returns the calls that proxies have passed through to other destinations since the given time, newest first.
func (r *Receiver) Passed(since time.Time) []*ztv1.Denial {
	passed, _ := r.passed.list(since)
	return passed
}

// recordEgress records calls that left the mesh or tried to. It attributes them to the reporting workload.
func (r *Receiver) recordEgress(who Reporter, common *accesslogv3.AccessLogCommon, o xds.Outgoing, count uint32) {
	ix, dial := r.index(), dialOf(o)
	caller, err := spec.ParseRef(who.Workload, "")
	if ix == nil || err != nil || dial == (policy.Dial{}) {
		return
	}
	service := reportableService(ix, caller, o)
	reason, known := egressReason(ix, caller, service, o.Verdict, r.cfg.Now())
	if !known || o.Verdict == xds.VerdictGrant && (service == (spec.Ref{}) || o.Method != "") { // the decision log has the requests
		return
	}
	d := Denial{Host: hostOf(o, dial), Caller: who.ID, Method: truncate(o.Method, maxID), Reason: reason, Dialed: dial}
	if service != (spec.Ref{}) {
		d.Service, d.Port = service.String(), spec.ExternalPort
	}
	if !r.admit(who, o.Verdict, d, count) {
		return
	}
	if o.Verdict != xds.VerdictGrant {
		r.addDenial(who, d, newCalls(o, count))
	}
	// A refused call cannot be open, so the agent has repeated a report whose calls may have been stored.
	if p, ok := r.newReport(who, common); ok && (o.Forwarded() || !o.StillOpen) {
		p.byCaller(d.Service, d.Port)
		p.Count, p.Allowed, p.Reason, p.StillOpen = uint64(count), o.Forwarded(), reason, o.StillOpen
		p.Host, p.Method, p.Tcp, p.Dialed = d.Host, d.Method, dial.Protocol != policy.HTTP || o.Verdict == xds.VerdictGrant, dial.Proto()
		p.Upgrade = o.Upgrade
		r.cfg.Keep(bounded(p.DecisionRecord))
	}
}

// newCalls returns the number of calls that an entry adds to the list of denials. A report about an open connection
// only keeps the destination in the list.
func newCalls(o xds.Outgoing, count uint32) uint32 {
	if o.StillOpen {
		return 0
	}
	return count
}

func (r *Receiver) index() *policy.Index {
	if r.cfg.Index == nil {
		return nil
	}
	return r.cfg.Index()
}

// dialOf returns the destination of a call, or the zero Dial if the report lacks it. The result has the address
// instead of the name if only the address can be added to the spec.
func dialOf(o xds.Outgoing) policy.Dial {
	d := policy.Dial{
		Host: o.Host, Port: uint32(o.Port), Protocol: o.Protocol,
		SentFirst: o.SentFirst, HTTP2: o.HTTP2, Unresolved: o.Unresolved, ChosenSource: o.ChosenSource, OtherHost: o.OtherHost,
	}
	if o.Host == "" || o.Protocol == policy.UDP || o.Address.IsValid() && spec.Reserved(o.Address) && !o.Address.IsLoopback() && o.Service == "" {
		d.Host, d.Address = "", o.Address
	}
	if d.Port == 0 || d.Host == "" && !d.Address.IsValid() {
		return policy.Dial{}
	}
	return d
}

// hostOf returns the destination with its name, even if the Dial has only the address.
func hostOf(o xds.Outgoing, d policy.Dial) string {
	d.Host = o.Host
	return d.String()
}

// reportableService returns the external service that a report names, or the zero Ref unless the service concerns the
// caller. Editors can read the records of their namespaces' services, so the caller must have accepted the service.
func reportableService(ix *policy.Index, caller spec.Ref, o xds.Outgoing) spec.Ref {
	service, _ := spec.ParseRef(o.Service, "") // an invalid name matches no service
	if _, external := ix.External(service); !external || o.Verdict == xds.VerdictPassed || ix.Unaccepted(caller, service) {
		return spec.Ref{}
	}
	if service.Namespace != caller.Namespace && !slices.ContainsFunc(ix.Externals(caller), func(e policy.External) bool { return e.Service == service }) {
		return spec.Ref{}
	}
	return service
}

// egressReason converts a proxy's verdict to a reason as in policy.Decision. Proxies do not log the name of a Grant or
// Block, so the connection is evaluated again. If the spec has changed in the meantime, the reason has no name.
func egressReason(ix *policy.Index, caller, service spec.Ref, verdict string, now time.Time) (why string, known bool) {
	switch verdict {
	case xds.VerdictGrant, xds.VerdictBlock:
		d := ix.Decide(policy.Request{CallerID: policy.ID(ix.TrustDomain(), caller), Service: service, Port: spec.ExternalPort, TCP: true, Time: now})
		if reason.Parse(d.Reason).Kind == verdict {
			return d.Reason, true
		}
		return verdict, true
	case xds.VerdictNoGrant:
		return policy.ReasonDefault, true
	case xds.VerdictPassed, xds.VerdictRefused, xds.VerdictNotAccepted, xds.VerdictNotInspectable:
		return verdict, true
	}
	return verdict, policy.ConnectionHint(verdict) != ""
}

// refusedBeside reports whether the proxy has refused a request although its Host belongs to the given external service.
// The request then went to another port, and is not a call to that service.
func (r *Receiver) refusedBeside(service, reason string) bool {
	ix := r.index()
	if ix == nil || reason != xds.VerdictRefused {
		return false
	}
	ref, _ := spec.ParseRef(service, "") // an invalid name matches no service
	_, external := ix.External(ref)
	return external
}

// dialOfRequest returns the destination of a denied outbound request, or the zero Dial if the request was meant for the
// mesh.
func (r *Receiver) dialOfRequest(who Reporter, e *accesslogv3.HTTPAccessLogEntry) policy.Dial {
	if o, count := xds.ReadOutgoing(e.GetCommonProperties()); count > 0 && (o.OtherHost || xds.LoggedMethod(e) != "CONNECT") {
		return dialOf(o)
	}
	ix, o := r.index(), xds.ParseDialed(e.GetRequest().GetAuthority())
	if _, byAddress := xds.LoggedWithoutGrant(e); byAddress || ix == nil || !xds.ReadLogged(e).Outbound || o.Address.IsLoopback() {
		return policy.Dial{}
	}
	caller, _ := spec.ParseRef(who.Workload, "")
	named, known := ix.ServiceNamed(caller, o.Host)
	if _, external := ix.External(named); !external && (known || o.Host != "" && !strings.Contains(o.Host, ".") || strings.HasSuffix(o.Host, spec.HostSuffix)) {
		return policy.Dial{}
	}
	switch connect := xds.LoggedMethod(e) == "CONNECT"; {
	case connect && (o.Port == 443 || o.Port == 8443):
		o.Protocol = policy.TLS
	case connect: // the proxy denied the tunnel before the application sent anything through it
		o.Protocol = policy.TCP
	case o.Port == xds.EgressPort: // the application relies on the proxy to add TLS
		o.Protocol, o.Port = policy.HTTP, 443
	case o.Port == 0:
		o.Protocol, o.Port = policy.HTTP, 80
	default:
		o.Protocol = policy.HTTP
	}
	return dialOf(o)
}

// admit reports whether there is room for the destination of a call. It counts the denied calls that do not fit as
// dropped.
func (r *Receiver) admit(who Reporter, verdict string, d Denial, count uint32) bool {
	o := xds.Outgoing{Verdict: verdict, Service: d.Service, Host: d.Dialed.Host, Port: uint16(d.Dialed.Port), Protocol: d.Dialed.Protocol, Method: truncate(d.Method, maxID)}
	o.Address = d.Dialed.Address
	if r.destinations.admit(who.Workload, o, r.cfg.Now()) {
		return true
	}
	if !o.Forwarded() {
		r.leaving.drop(count)
	}
	return false
}

// These constants limit the distinct destinations that a server accepts in each period, in addition to the limits of
// xds.OutgoingCounts for each workload. A namespace below its minimum is exempt from the total.
const (
	destinationsPeriod       = 10 * time.Minute
	maxDestinations          = 1 << 16
	minNamespaceDestinations = 256
)

// destinations limits how many distinct destinations each workload can report. Without the limit, the records of an
// application that scans the network would displace all other records from the disk.
type destinations struct {
	mu         sync.Mutex // guards the fields below
	since      time.Time
	byWorkload map[string]*xds.OutgoingCounts
	usage      usage
	total      int
}

func (d *destinations) admit(workload string, o xds.Outgoing, now time.Time) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.byWorkload == nil || now.Sub(d.since).Abs() >= destinationsPeriod {
		d.since, d.byWorkload, d.usage, d.total = now, map[string]*xds.OutgoingCounts{}, usage{}, 0
	}
	if d.byWorkload[workload] == nil {
		d.byWorkload[workload] = &xds.OutgoingCounts{}
	}
	seen := d.byWorkload[workload]
	if _, known := seen.All()[o]; known {
		return true
	}
	if d.total >= maxDestinations && d.usage[namespaceOf(workload)] >= minNamespaceDestinations || !seen.Add(o, 1) {
		return false
	}
	d.total++
	d.usage.add(workload, 1)
	return true
}
