package decisions

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net/netip"
	"strings"
	"sync"
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	accesslogservicev3 "github.com/envoyproxy/go-control-plane/envoy/service/accesslog/v3"
	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	grpcmetadata "google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/nodeheader"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// maxStreams limits the number of access log streams per instance. Envoy opens one stream per worker thread
// and port.
const maxStreams = 512

// Reporter identifies the proxy that sent a report.
type Reporter struct {
	Instance string
	Workload string // "shop/orders"
	ID       string // the workload's SPIFFE ID
}

// Config configures a Receiver. All fields except ServiceAt, AdmittedRecently, InstancesAt, OnLost, Added,
// LastRemoval, Index and Keep are required.
type Config struct {
	// Identify returns the proxy that opened a stream, based on the peer's certificate. It is called before
	// each message is processed. Errors are logged but never sent to the proxy.
	Identify func(context.Context) (Reporter, error)
	// ServiceFor returns the service and port that a request was addressed to. The arguments are the workload
	// whose proxy reported the request, the proxy port that accepted the request, and the request's
	// authority. The boolean result is false if that proxy is not responsible for authorizing calls to the
	// service. The Receiver ignores such requests.
	ServiceFor func(workload string, local uint32, authority string) (service, port string, ok bool)
	// ServiceAt returns the service and port that a workload's intercepted request was meant for, given the dialed
	// address and the request's authority. The service is empty if the address selects none. If ServiceAt is nil, the
	// authority alone identifies the service.
	ServiceAt func(workload string, dialed netip.AddrPort, authority string) (service, port string)
	// AdmittedRecently reports whether a caller has recently had access to a port. The denied health checks of such a caller
	// are not recorded. If AdmittedRecently is nil, only the current policy counts.
	AdmittedRecently func(current *policy.Index, callee spec.Ref, port, callerID string, now time.Time) bool
	// InstancesAt returns the instances that have an address. If it is nil, stalled health checks count as denials.
	InstancesAt func(netip.Addr) []policy.Instance
	// Added is true in the first run of a server that has joined a cluster, which therefore lacks no earlier reports.
	Added bool
	// LastRemoval returns when a server last left the cluster with its reports, or the zero time.
	LastRemoval func() time.Time
	// OnCut is called for each connection that a proxy has terminated.
	OnCut func(Reporter, Cut)
	// OnLost is called if an agent reports that its proxy's log entries from a period may not have reached a server.
	OnLost func(who Reporter, from, until time.Time)
	// Keep is called with the record of each decision and must not block. If Keep is nil, no records are
	// created.
	//
	// Index returns the policy index that this server currently serves, or nil.
	Keep    func(*ztv1.DecisionRecord)
	Index   func() *policy.Index
	Logger  *slog.Logger
	Metrics prometheus.Registerer
	Now     func() time.Time
}

// Receiver implements Envoy's access log service.
type Receiver struct {
	accesslogservicev3.UnimplementedAccessLogServiceServer

	cfg       Config
	counters  *counters
	denials   *denials      // of callers with a mesh identity
	nonMesh   *denials      // of all other callers, and the refusals outside the policy; neither may displace the entries in denials
	leaving   *denials      // of calls to destinations outside the mesh, apart from the requests to external services
	passed    *denials      // calls that would be denied if other destinations were refused
	warnings  *rate.Limiter // rate-limits the log lines that a proxy can trigger
	entries   *prometheus.CounterVec
	overflows *prometheus.CounterVec
	plaintext *plaintextCallers
	started   time.Time

	plaintextCalls *prometheus.CounterVec
	direct         directConnections
	destinations   destinations

	mu      sync.Mutex     // guards streams
	streams map[string]int // number of streams of each instance
}

// New returns a Receiver. Call Register to serve it on a gRPC server.
func New(cfg Config) *Receiver {
	r := &Receiver{
		cfg: cfg, counters: newCounters(), denials: newDenials(), nonMesh: newDenials(), warnings: rate.NewLimiter(1, 10),
		leaving: newDenials(), passed: newDenials(),
		streams: map[string]int{}, plaintext: &plaintextCallers{byPort: map[plaintextPort]map[string]*plaintextCaller{}, usage: usage{}},
		started: cfg.Now(),
		entries: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "zt_decisions_entries_total",
			Help: "Number of requests that a shadow policy evaluated, by result. \"counted\": the verdict would " +
				"change. \"same\": the verdict would not change. \"full\": the counter limit was reached. " +
				"\"foreign\": the reporting proxy does not authorize requests for the service.",
		}, []string{"result"}),
		overflows: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "zt_decisions_too_many_total",
			Help: "Number of requests that a workload's proxies rejected because the maxConnections limit was reached.",
		}, []string{"workload"}),
		plaintextCalls: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "zt_decisions_plaintext_calls_total",
			Help: "Number of plaintext calls that were allowed by an Exception. An active connection is counted once per minute.",
		}, []string{"workload", "port"}),
	}
	if cfg.AdmittedRecently == nil {
		r.cfg.AdmittedRecently = (*policy.Index).Admits
	}
	if cfg.Keep != nil {
		r.cfg.Keep = r.unlessForwarded(cfg.Keep)
	}
	held := prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "zt_decisions_counters", Help: "Number of distinct requests whose verdict would change under a shadow " +
			"policy. The server keeps a counter for each of these requests.",
	}, func() float64 {
		r.counters.mu.Lock()
		defer r.counters.mu.Unlock()
		return float64(len(r.counters.byKey))
	})
	cfg.Metrics.MustRegister(r.entries, r.overflows, r.plaintextCalls, held)
	return r
}

// Register registers the access log service with s.
func (r *Receiver) Register(s *grpc.Server) {
	accesslogservicev3.RegisterAccessLogServiceServer(s, r)
}

// Differences returns the shadow differences, most frequent first, and the number of discarded reports.
func (r *Receiver) Differences() ([]*ztv1.ShadowDifference, uint64) { return r.counters.list() }

// Denials returns the requests denied since the given time, newest first. It also returns the number of
// denied requests that have been evicted from memory since the Receiver was created.
func (r *Receiver) Denials(since time.Time) ([]*ztv1.Denial, uint64) {
	inside, dropped := r.denials.list(since)
	outside, alsoDropped := r.nonMesh.list(since)
	leaving, moreDropped := r.leaving.list(since)
	return MergeDenials(inside, outside, leaving), dropped + alsoDropped + moreDropped
}

// Forget discards the differences reported for a workload. Call it when the workload's shadow policy changes.
func (r *Receiver) Forget(workload string) { r.counters.forget(workload) }

// Results for the metric zt_decisions_entries_total.
const (
	resultCounted = "counted"
	resultSame    = "same"
	resultFull    = "full"
	resultForeign = "foreign"
)

// record processes the access log entry of one request.
func (r *Receiver) record(who Reporter, e *accesslogv3.HTTPAccessLogEntry) {
	if o, _ := xds.ReadOutgoing(e.GetCommonProperties()); o.Verdict == xds.VerdictPassed && xds.ReadLogged(e).ID == "" {
		return // the decision log also has the responses with the status 401
	}
	if stillOpen(e.GetCommonProperties()) { // the counters get the request when it ends
		r.keepRequest(who, e)
		return
	}
	if e.GetCommonProperties().GetResponseFlags().GetUpstreamOverflow() {
		if !strings.Contains(e.GetResponse().GetResponseCodeDetails(), reason.DetailsOverflow) {
			return // a caller's retry budget sets the same flag, and the callee's proxy reports the request
		}
		r.overflows.WithLabelValues(who.Workload).Inc()
	}
	if r.recordTunnel(who, e) || isBlockedHealthCheck(who, e) {
		return
	}
	if r.recordMisdialed(who, e) {
		return
	}
	if why, detail, denied := denialReason(who.Workload, e); denied {
		r.recordDenial(who, e, why, detail)
	}
	if d, called, evaluated := difference(e); evaluated {
		r.entries.WithLabelValues(r.recordDifference(who, d, called)).Inc()
	}
	r.keepRequest(who, e)
}

// recordDenial records a denied request. It ignores the report if the proxy is not responsible for
// authorizing calls to the reported service.
func (r *Receiver) recordDenial(who Reporter, e *accesslogv3.HTTPAccessLogEntry, why, detail string) {
	common, called := e.GetCommonProperties(), targetOf(e)
	d := Denial{Caller: callerOf(common), Reason: why, Detail: detail, user: r.userOf(e)}
	d.describe(e)
	var ok bool
	d.Service, d.Port, ok = r.serviceFor(who, called)
	if why == xds.ActionNotAccepted || r.refusedBeside(d.Service, why) {
		d.Service, d.Port = "", "" // see outboundService
	}
	if called.port == xds.EgressPort && d.Service != who.Workload {
		d.Host, d.Caller, ok = called.authority, who.ID, true
	}
	if dialed, byAddress := xds.LoggedWithoutGrant(e); byAddress && r.cfg.ServiceAt != nil {
		d.Host, d.Caller, ok = called.authority, who.ID, true
		if d.Service, d.Port = r.cfg.ServiceAt(who.Workload, dialed, called.authority); d.Service == "" {
			d.Detail = reason.DialedPrefix + dialed.String()
		}
	}
	if d.Host != "" && !reason.OutsidePolicy(why) {
		d.Dialed = r.dialOfRequest(who, e)
	}
	if ok && (d.Dialed == policy.Dial{} || d.Service != "" || r.admit(who, xds.VerdictRefused, d, 1)) {
		r.addDenial(who, d, 1)
	}
}

// recordDifference counts a request that a shadow policy has evaluated. It returns the outcome to report in
// the metric.
func (r *Receiver) recordDifference(who Reporter, d Difference, called target) string {
	if d.Allowed == d.WouldAllow {
		return resultSame
	}
	var ok bool
	if d.Service, d.Port, ok = r.serviceFor(who, called); !ok {
		r.counters.drop(1)
		return resultForeign
	}
	if d.Service != who.Workload {
		d.Caller = who.ID // calls to external services are authorized by the caller's own proxy
	}
	if !r.counters.add(who.Workload, d, r.cfg.Now()) {
		return resultFull
	}
	return resultCounted
}

var errRejected = status.Error(codes.PermissionDenied, "refused")

// StreamAccessLogs implements Envoy's access log service. It sends a response only when the proxy closes the
// stream.
func (r *Receiver) StreamAccessLogs(stream accesslogservicev3.AccessLogService_StreamAccessLogsServer) error {
	ctx := stream.Context()
	who, err := r.cfg.Identify(ctx)
	if err != nil {
		return r.reject("", err)
	}
	if !r.addStream(who.Instance) {
		return status.Error(codes.ResourceExhausted, "too many streams")
	}
	defer r.removeStream(who.Instance)
	if r.cfg.Index != nil && r.cfg.Index() == nil { // the entries would be discarded
		return status.Error(codes.Unavailable, "this server is starting; send the entries again")
	}
	if lost := grpcmetadata.ValueFromIncomingContext(ctx, nodeheader.LostLogs); len(lost) > 0 && r.cfg.OnLost != nil {
		if from, until, ok := nodeheader.ParsePeriod(lost[0], r.cfg.Now()); ok {
			r.cfg.OnLost(who, from, until)
		}
	}

	for {
		m, err := stream.Recv()
		switch {
		case errors.Is(err, io.EOF):
			return stream.SendAndClose(&accesslogservicev3.StreamAccessLogsResponse{})
		case err != nil:
			return err
		}
		if current, err := r.cfg.Identify(ctx); err != nil || current != who {
			return r.reject(who.Instance, err) // the instance was deregistered after the stream opened
		}
		// Proxies are configured to log requests as TCP log entries, but HTTP log entries must be accepted
		// too. A proxy still sends HTTP entries for connections that were opened under an earlier
		// configuration.
		for _, e := range m.GetHttpLogs().GetLogEntry() {
			r.record(who, e)
		}
		for _, e := range m.GetTcpLogs().GetLogEntry() {
			if r.recordClosed(who, e.GetCommonProperties()) || r.recordAtIngress(who, e) || r.recordAtGateway(who, e) {
				continue
			}
			if refused, count := xds.ReadRefused(e); count > 0 {
				r.recordRefused(who, refused, count)
			} else if o, count := xds.ReadOutgoing(e.GetCommonProperties()); count > 0 && !xds.InDecisionLog(e) {
				r.recordEgress(who, e.GetCommonProperties(), o, count)
			} else if request := xds.LoggedRequest(e); request != nil {
				r.record(who, request)
			} else if external, ok := xds.LoggedConnection(e); ok {
				r.keepAllowedConnection(who, e.GetCommonProperties(), external)
			} else {
				r.recordConnection(who, e)
			}
		}
	}
}

// addStream counts a new stream for an instance. It returns false if the instance has reached maxStreams.
func (r *Receiver) addStream(instance string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.streams[instance] >= maxStreams {
		return false
	}
	r.streams[instance]++
	return true
}

func (r *Receiver) removeStream(instance string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.streams[instance]--; r.streams[instance] == 0 {
		delete(r.streams, instance)
	}
}

func (r *Receiver) reject(instance string, err error) error {
	if r.warnings.AllowN(r.cfg.Now(), 1) {
		r.cfg.Logger.Warn("access log stream rejected", "instance", instance, "error", err)
	}
	return errRejected
}
