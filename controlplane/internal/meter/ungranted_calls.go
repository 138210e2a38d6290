package meter

import (
	"context"
	"net/netip"
	"slices"
	"strings"
	"time"

	logscollectorv1 "go.opentelemetry.io/proto/otlp/collector/logs/v1"
	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// A proxy counts the calls that it denies for lack of a grant without a service, and logs their destinations separately
// (see xds.Ungranted). The Meter queues the logged calls of each instance, and uses them to label that instance's counts.
// Only the counts determine the totals. If a log entry is lost, its call keeps the service Unknown.

// LogsMethod is the gRPC method to which a proxy sends the destinations of calls without a grant.
const LogsMethod = "/" + logsService + "/Export"

const (
	logsService = "opentelemetry.proto.collector.logs.v1.LogsService"
	// A logged call waits for its count for up to loggedMemory, in a queue that has up to maxLogged elements.
	loggedMemory = trafficstats.MaxReportInterval * 3 / 2
	maxLogged    = 1024
	// logDelay is the default of Config.LogDelay. It is shorter than a stopping agent's timeout for its last report.
	logDelay = 2500 * time.Millisecond
	// An instance may cause lookupRate lookups per second, with a burst of lookupBurst. Each request counts as a lookup,
	// and so does each distinct destination in it.
	lookupRate  = 500
	lookupBurst = 2000
)

// callKind distinguishes the calls that a proxy counts in separate samples.
type callKind struct{ tcp, grpc bool }

// loggedCalls counts the calls with the same labels that a proxy has logged at about the same time.
type loggedCalls struct {
	labels Labels
	kind   callKind
	count  uint64
	at     time.Time
}

// loggedQueue holds the logged calls of one instance whose counts have not arrived yet.
type loggedQueue struct {
	limiter *rate.Limiter
	calls   []loggedCalls // oldest first
	added   chan struct{} // closed and replaced when calls are added
}

// logged returns the sender's queue without expired calls. It creates the queue if necessary.
func (s *sender) logged(now time.Time) *loggedQueue {
	if s.queue == nil {
		s.queue = &loggedQueue{limiter: rate.NewLimiter(lookupRate, lookupBurst), added: make(chan struct{})}
	}
	s.queue.expire(now)
	return s.queue
}

func (q *loggedQueue) expire(now time.Time) {
	q.calls = slices.DeleteFunc(q.calls, func(c loggedCalls) bool { return c.count == 0 || now.Sub(c.at).Abs() > loggedMemory })
	if len(q.calls) == 0 {
		q.calls = nil
	}
}

// add appends calls. If the queue is full, it discards them.
func (q *loggedQueue) add(c loggedCalls) {
	for i := len(q.calls) - 1; i >= 0 && c.at.Sub(q.calls[i].at) < time.Second; i-- {
		if recent := &q.calls[i]; recent.labels == c.labels && recent.kind == c.kind {
			recent.count += c.count
			return
		}
	}
	if len(q.calls) < maxLogged {
		q.calls = append(q.calls, c)
	}
}

// covers reports whether the queue has the wanted number of calls of each kind. A full queue covers everything, because
// waiting would add nothing.
func (q *loggedQueue) covers(wanted map[callKind]uint64) bool {
	have := map[callKind]uint64{}
	for _, c := range q.calls {
		have[c.kind] += c.count
	}
	for kind, count := range wanted {
		if have[kind] < count {
			return len(q.calls) == maxLogged
		}
	}
	return true
}

// label divides the samples of calls without a grant among the oldest logged calls, and removes those from the queue.
func (q *loggedQueue) label(samples []labeled) []labeled {
	out := make([]labeled, 0, len(samples))
	for _, s := range samples {
		kind, ok := ungrantedKind(s.TrafficSample)
		if !ok {
			out = append(out, s)
			continue
		}
		part := func(l Labels, count uint64) {
			p := labeled{TrafficSample: proto.CloneOf(s.TrafficSample), labels: l}
			p.Count, p.RequestBytes, p.ResponseBytes = count, 0, 0
			out = append(out, p)
		}
		rest := s.Count
		for i := 0; i < len(q.calls) && rest > 0; i++ {
			if c := &q.calls[i]; c.kind == kind && c.count > 0 {
				n := min(c.count, rest)
				part(c.labels, n)
				c.count, rest = c.count-n, rest-n
			}
		}
		if rest > 0 {
			part(s.labels, rest)
		}
	}
	return out
}

// ungrantedKind returns the kind of a sample's calls, and reports whether they were denied for lack of a grant.
func ungrantedKind(s *ztv1.TrafficSample) (callKind, bool) {
	return callKind{s.Tcp, s.GrpcStatus != nil}, s.Outbound && s.Denied && s.Peer == "" && s.Reason == policy.ReasonDefault
}

// awaitLogged waits briefly if a report has overtaken the log entries of its calls.
func (m *Meter) awaitLogged(ctx context.Context, who Reporter, r report) {
	wanted := map[callKind]uint64{}
	for _, s := range r.samples {
		if kind, ok := ungrantedKind(s); ok {
			wanted[kind] += s.Count
		}
	}
	if len(wanted) == 0 || r.age > loggedMemory {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, m.cfg.LogDelay)
	defer cancel()
	for ctx.Err() == nil {
		m.mu.Lock()
		now := m.cfg.Now()
		q := m.senders.sender(who.Instance, now).logged(now)
		covered, added := q.covers(wanted), q.added
		m.mu.Unlock()
		if covered {
			return
		}
		select {
		case <-added:
		case <-ctx.Done():
		}
	}
}

// exportLogs receives one request with log entries.
func (m *Meter) exportLogs(stream grpc.ServerStream) error {
	who, err := m.cfg.Identify(stream.Context())
	if err != nil {
		return errNotEnrolled
	}
	if !m.lookupLimiter(who).Allow() {
		return errThrottled
	}
	var req logscollectorv1.ExportLogsServiceRequest
	if err := stream.RecvMsg(&req); err != nil {
		return err
	}
	calls := map[xds.Ungranted]uint64{}
	for _, resource := range req.ResourceLogs {
		for _, scope := range resource.ScopeLogs {
			for _, entry := range scope.LogRecords {
				if call, ok := xds.ReadUngranted(entry.Body.GetStringValue()); ok {
					calls[call]++
				}
			}
		}
	}
	if err := m.addLogged(who, calls); err != nil {
		return err
	}
	return stream.SendMsg(&logscollectorv1.ExportLogsServiceResponse{})
}

func (m *Meter) lookupLimiter(who Reporter) *rate.Limiter {
	m.mu.Lock()
	defer m.mu.Unlock()
	now := m.cfg.Now()
	return m.senders.sender(who.Instance, now).logged(now).limiter
}

// addLogged resolves the destinations of logged calls and queues them. It also queues the calls that select no service,
// so that their counts do not wait.
func (m *Meter) addLogged(who Reporter, calls map[xds.Ungranted]uint64) error {
	ix, limiter := m.cfg.Index(), m.lookupLimiter(who)
	if ix == nil {
		return errUnavailable
	}
	specs, counts := newCheckers([]*policy.Index{ix}), map[loggedCalls]uint64{}
	for call, count := range calls {
		l := Labels{Caller: who.Workload, ByCaller: true, TCP: call.TCP}
		if limiter.Allow() {
			l.Service, l.Port = m.destinationOf(ix, who.Workload, call)
		}
		l, _ = specs.check(l, true)
		l.Service, l.Port = strings.Clone(l.Service), strings.Clone(l.Port) // they may be substrings of a large entry
		counts[loggedCalls{labels: l, kind: callKind{call.TCP, call.GRPC}}] += count
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	now := m.cfg.Now()
	q := m.senders.sender(who.Instance, now).logged(now)
	for c, count := range counts {
		c.count, c.at = count, now
		q.add(c)
	}
	close(q.added)
	q.added = make(chan struct{})
	return nil
}

// destinationOf returns the service and the port that a call was meant for, or empty strings. Like the list of denials,
// it omits an external service that the caller has not accepted, because that service's editors must not see the call.
func (m *Meter) destinationOf(ix *policy.Index, workload string, call xds.Ungranted) (service, port string) {
	if call.Dialed.IsValid() {
		service, port = m.cfg.ServiceAt(workload, call.Dialed, call.Host)
		if ref, err := spec.ParseRef(service, ""); err == nil && call.TCP && ix.VirtualRange().Contains(call.Dialed.Addr()) {
			port = portNumbered(ix, ref, call.Dialed.Port()) // ServiceAt falls back to an HTTP port
		}
		return service, port
	}
	if ref, port := tunnelDestination(ix, call); port != "" {
		return ref.String(), port
	}
	caller, _ := spec.ParseRef(workload, "") // the name comes from the store
	if ref, port, ok := ix.ServiceOfCall(caller, call.Host); ok && !ix.Unaccepted(caller, ref) {
		return ref.String(), port
	}
	return "", ""
}

// tunnelDestination returns the port that a CONNECT request selects by its number, which may be a TCP port.
func tunnelDestination(ix *policy.Index, call xds.Ungranted) (service spec.Ref, port string) {
	name, number, ok := strings.Cut(strings.ToLower(call.Host), ".mesh:")
	labels := strings.Split(name, ".")
	address, err := netip.ParseAddrPort("0.0.0.0:" + number)
	if !call.Tunnel || !ok || len(labels) < 2 || err != nil {
		return spec.Ref{}, ""
	}
	service = spec.Ref{Namespace: labels[len(labels)-1], Name: labels[len(labels)-2]}
	return service, portNumbered(ix, service, address.Port())
}

// portNumbered returns the name of a service's port, or "" if the service has no port with the number.
func portNumbered(ix *policy.Index, service spec.Ref, number uint16) string {
	for _, b := range ix.Backends(service) {
		if b.Number == uint32(number) {
			return b.Port
		}
	}
	return ""
}

// The gate of an HTTP port denies a caller by closing its connections, for example during the first minute of a Block.
// The caller's proxy then counts failed requests, and the callee's proxy counts denied connections, which include health
// checks. Only a server can tell that these counts describe the same denials.

// withGateDenials returns the samples of a report such that each request that a gate has denied counts as one denial.
// It also omits the connections that an egress gateway counts, and an edge gateway's redirects to the login.
func (m *Meter) withGateDenials(ix *policy.Index, who Reporter, r report, now time.Time) []*ztv1.TrafficSample {
	reporter, err := spec.ParseRef(who.Workload, "")
	if err != nil {
		return r.samples
	}
	out := make([]*ztv1.TrafficSample, 0, len(r.samples))
	for _, s := range r.samples {
		switch {
		case !s.Outbound && s.Reason == trafficstats.ReasonLeftToCaller && m.AdmittedRecently(ix, reporter, s.Port, s.Peer, now), leftToGateway(ix, s):
			continue
		case s.Denied && s.Reason == reason.Token && s.Status/100 == 3:
			continue
		case s.Outbound && s.Failed && !s.Tcp && r.age <= specMemory && isShutOut(ix, reporter, s, now):
			k := trafficstats.KeyOf(s)
			k.Failed, k.Denied = false, true
			denied := k.Sample()
			s, denied.Count = denied, s.Count
		}
		out = append(out, s)
	}
	return out
}

// AdmittedRecently reports whether a caller has had a grant for a port within the last two minutes, even if the grant was
// blocked or inactive. Only then is it credible that a denied connection is a health check, or that the caller's proxy
// counts its requests.
func (m *Meter) AdmittedRecently(current *policy.Index, callee spec.Ref, port, callerID string, now time.Time) bool {
	return slices.ContainsFunc(m.specs.update(current, now), func(ix *policy.Index) bool {
		return ix.HasGrant(callee, port, callerID) || ix.Admits(callee, port, callerID, now.Add(-specMemory))
	})
}

// isShutOut reports whether all of a caller's requests to the destination of an outbound sample are denied, because of a
// Block or because the caller's grants are inactive.
func isShutOut(ix *policy.Index, caller spec.Ref, s *ztv1.TrafficSample, now time.Time) bool {
	name, _ := xds.CutSubset(s.Peer)
	service, err := spec.ParseRef(name, "")
	if err != nil {
		return false
	}
	id := policy.ID(ix.TrustDomain(), caller)
	unblocked := func(member spec.Ref) bool {
		if ix.Admits(member, s.Port, id, now) { // much cheaper than Decide
			return true
		}
		if ix.HasGrant(member, s.Port, id) {
			return false
		}
		d := ix.Decide(policy.Request{CallerID: id, Service: member, Port: s.Port, Method: "GET", Path: "/", Time: now})
		return reason.Parse(d.Reason).Kind != reason.Block
	}
	return slices.ContainsFunc(ix.Backends(service), func(b policy.Backend) bool {
		return b.Port == s.Port && len(b.Workloads) > 0 && !slices.ContainsFunc(b.Workloads, unblocked)
	})
}
