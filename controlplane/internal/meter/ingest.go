package meter

import (
	"context"
	"errors"
	"io"
	"slices"
	"strings"
	"time"

	collectorv1 "go.opentelemetry.io/proto/otlp/collector/metrics/v1"
	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// ExportMethod is the gRPC method to which a proxy without an agent sends its counts.
const ExportMethod = "/" + exportService + "/Export"

const (
	exportService = "opentelemetry.proto.collector.metrics.v1.MetricsService"
	// maxThrottle is the longest time for which the rate limit delays a report. Beyond that, the report is rejected.
	maxThrottle = 2 * time.Second
	// punctualAge is the age up to which a report counts at the time of its arrival. An agent holds each count for up to
	// one interval. Dating such a report back would add to a slot that queries already show as complete.
	punctualAge = trafficstats.ReportInterval * 3 / 2
	// recheckAfter is how long the labels of an edge are accepted without consulting the spec again.
	recheckAfter = time.Minute
)

var (
	errUnavailable = status.Error(codes.Unavailable, "this server is starting or stopping; send the report again")
	errThrottled   = status.Error(codes.ResourceExhausted, "this instance has exceeded the rate limit for traffic reports; send the report again later")
	errNotEnrolled = status.Error(codes.PermissionDenied, "not enrolled")
)

// Reporter is the instance that a client certificate identifies.
type Reporter struct{ Instance, Workload string }

// report is the content of an agent's report or of a proxy's flush.
type report struct {
	mark
	age     time.Duration
	samples []*ztv1.TrafficSample
	dropped uint64
}

// Receive counts and acknowledges the reports on an agent's stream. The stream must check the agent's certificate and key
// again for each message.
func (m *Meter) Receive(stream ztv1.NodeService_ReportTrafficServer) error {
	ctx := stream.Context()
	who, err := m.cfg.Identify(ctx)
	if err != nil {
		return errNotEnrolled
	}
	m.agents.Add(1)
	defer m.agents.Add(-1)
	for {
		if err := m.throttle(ctx, who); err != nil {
			return err
		}
		req, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		r := report{mark{req.Epoch, req.Sequence}, req.Age.AsDuration(), req.Samples, req.Dropped}
		if !m.cfg.Enrolled(who) { // the instance was deregistered after the stream opened
			return errNotEnrolled
		}
		m.awaitLogged(ctx, who, r)
		if err := m.count(who, r); err != nil {
			return err
		}
		resp := &ztv1.ReportTrafficResponse{Sequence: req.Sequence}
		if interval := trafficstats.ReportIntervalFor(int(m.agents.Load())); interval > trafficstats.ReportInterval {
			resp.Interval = durationpb.New(interval)
		}
		if err := stream.Send(resp); err != nil {
			return err
		}
	}
}

// Register registers the OTLP services for metrics and logs with s.
//
// Export is a unary method, but it is registered as a stream, which looks the same to clients. gRPC decodes a unary
// request before any interceptor runs. As a stream, the request is decoded only after its sender has been authenticated,
// and within the node port's memory limits.
func (m *Meter) Register(s grpc.ServiceRegistrar) {
	for service, export := range map[string]func(grpc.ServerStream) error{exportService: m.export, logsService: m.exportLogs} {
		s.RegisterService(&grpc.ServiceDesc{ServiceName: service, Streams: []grpc.StreamDesc{{
			StreamName: "Export", ServerStreams: true, // without a streaming direction, gRPC would skip the stream interceptors
			Handler: func(_ any, stream grpc.ServerStream) error { return export(stream) },
		}}}, nil)
	}
}

// export counts one flush of a proxy without an agent.
func (m *Meter) export(stream grpc.ServerStream) error {
	who, err := m.cfg.Identify(stream.Context())
	if err != nil {
		return errNotEnrolled
	}
	if err := m.throttle(stream.Context(), who); err != nil {
		return err
	}
	var req collectorv1.ExportMetricsServiceRequest
	if err := stream.RecvMsg(&req); err != nil {
		return err
	}
	flush := trafficstats.Read(&req)
	for _, s := range flush.Samples {
		s.Incomplete = 0 // this proxy does not recognize long polls
	}
	r := report{mark: mark{flush.ID, 1}, samples: flush.Samples, dropped: flush.Dropped}
	m.awaitLogged(stream.Context(), who, r)
	if !flush.Time.IsZero() {
		if err := checkAwaited(stream.Context(), m.cfg.Now().Sub(flush.Time)); err != nil {
			return err
		}
	}
	if err := m.count(who, r); err != nil {
		return err
	}
	return stream.SendMsg(&collectorv1.ExportMetricsServiceResponse{})
}

// throttle waits until the rate limit allows an instance to send another report.
func (m *Meter) throttle(ctx context.Context, who Reporter) error {
	m.mu.Lock()
	turn := m.senders.sender(who.Instance, m.cfg.Now()).limiter.Reserve()
	m.mu.Unlock()
	switch delay := turn.Delay(); {
	case delay > maxThrottle:
		turn.Cancel()
		m.metrics.throttled.Inc()
		return errThrottled
	case delay > 0:
		if err := wait.Sleep(ctx, delay); err != nil {
			return status.FromContextError(err).Err()
		}
	}
	return nil
}

// labeled is a sample with the labels under which it is counted.
type labeled struct {
	*ztv1.TrafficSample
	labels Labels
	// stale is true if the spec has not confirmed the labels recently, and valid is true if it has confirmed them for
	// this report.
	stale, valid bool
}

// count adds a report to the edges, unless the report has been counted before.
func (m *Meter) count(who Reporter, r report) error {
	if len(r.samples) == 0 && r.dropped == 0 {
		return nil
	}
	now := m.cfg.Now()
	samples, implausible, err := m.label(who, r, now)
	if err != nil {
		return err
	}
	at := now
	if r.age > punctualAge {
		at = now.Add(-min(r.age, retention.duration()))
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	if m.closed {
		return errUnavailable
	}
	sender := m.senders.sender(who.Instance, now)
	if extra := len(r.samples) / samplesPerReport; extra > 0 {
		sender.limiter.ReserveN(time.Now(), min(extra, reportBurst)) // delays the next report
	}
	if !m.senders.isNew(sender, r.mark) {
		m.metrics.repeated.Inc()
		return nil
	}
	if at.Before(m.since) { // queries would otherwise skip the time of the report
		m.since = at
	}
	m.metrics.counted.Inc()
	m.lastCounted = time.Now()
	m.metrics.implausible.Add(float64(implausible))
	m.metrics.droppedByProxy.Add(float64(min(r.dropped, maxCount)))
	if sender.queue != nil && r.age <= loggedMemory {
		samples = sender.logged(now).label(samples)
	}
	limited := r.dropped > 0
	for _, s := range samples {
		if !m.edges.hasRoom(s.labels) {
			s.labels, limited = s.labels.anonymous(), true
			m.metrics.overLimit.Add(float64(s.Count))
		} else if s.stale && !s.valid {
			m.metrics.unconfirmed.Add(float64(s.Count))
		}
		e := m.edges.edge(s.labels)
		if s.valid {
			*e.checkedFor(s.TrafficSample) = now
		}
		m.edges.add(e, slotAt(at), s.TrafficSample)
	}
	if limited {
		m.gaps.add(gapKey{CauseLimit, who.Workload}, period{at.Add(-trafficstats.ReportInterval), at})
	}
	return nil
}

// label returns the plausible samples with their labels, and the number of other samples. It consults the spec only for
// labels that have not been confirmed recently, and does not hold the lock meanwhile.
func (m *Meter) label(who Reporter, r report, now time.Time) (out []labeled, implausible int, err error) {
	ix := m.cfg.Index()
	if ix == nil {
		return nil, 0, errUnavailable
	}
	samples := m.withGateDenials(ix, who, r, now)
	out = make([]labeled, 0, len(samples))
	subset := m.cfg.Subset(ix, who)
	for _, s := range samples {
		if isPlausible(s) {
			l := claimedLabels(ix, who.Workload, s)
			if strings.Contains(l.Port, "/") { // only a gateway has such ports
				l = forwardedLabels(m.specs.update(ix, now), l)
			}
			if !l.ByCaller && l.Service == who.Workload {
				l.Subset = subset
			}
			out = append(out, labeled{TrafficSample: s, labels: l})
		}
	}
	m.mu.Lock()
	for i, s := range out {
		e := m.edges.byLabels[s.labels]
		out[i].stale = e == nil || now.Sub(*e.checkedFor(s.TrafficSample)).Abs() >= recheckAfter
	}
	m.mu.Unlock()
	var specs checkers
	for i, s := range out {
		if !s.stale {
			continue
		}
		if specs == nil {
			specs = newCheckers(m.specs.update(ix, now))
		}
		out[i].labels, out[i].valid = specs.check(s.labels, s.Denied)
	}
	return out, len(samples) - len(out), nil
}

const (
	// lateAge is the age from which a proxy may have given up on a flush. A proxy without an agent closes its connection if
	// the server takes a second to respond to a ping.
	lateAge = 750 * time.Millisecond
	// closeTime is how long the server takes at most to notice that a connection has been closed.
	closeTime = 250 * time.Millisecond
)

// checkAwaited returns an error if the proxy no longer waits for the response to a flush of the given age.
//
// If this server or the network has stalled, the proxy closes the connection and repeats the flush to another server.
// The original flush still arrives when the stall ends, immediately followed by the end of the connection. Counting it
// would count the traffic twice. A proxy with a wrong clock is merely delayed.
func checkAwaited(ctx context.Context, age time.Duration) error {
	for age.Abs() >= lateAge {
		start := time.Now()
		if wait.Sleep(ctx, closeTime) != nil {
			break
		}
		age = time.Since(start) // the server may have stalled again
	}
	return status.FromContextError(ctx.Err()).Err()
}

const (
	// An instance may send reportRate reports per second, with a burst of reportBurst. Every samplesPerReport samples
	// count as an additional report. Only the largest proxies and backlogs come close to the limit.
	reportRate       = 50
	reportBurst      = 600
	samplesPerReport = 100
	// An instance's latest minMarks marks are remembered, and up to maxMarks as long as they are younger than markMemory.
	// A proxy without an agent needs one mark for each request, and splits a large flush into many requests.
	minMarks, maxMarks = 32, 1024
	markMemory         = 2 * minute
	// senderMemory is how long an instance is remembered after its last report.
	senderMemory = 24 * time.Hour
)

// mark identifies a report. A report has been counted if its sender has a mark with the same epoch and at least the same
// sequence number. Each request of a proxy without an agent is an epoch of its own, because retries can arrive out of
// order.
type mark struct{ epoch, sequence uint64 }

// datedMark is a mark with the time of its last update.
type datedMark struct {
	mark
	at slot
}

// sender is an instance that has reported to this server.
type sender struct {
	instance string
	limiter  *rate.Limiter
	seen     time.Time
	marks    []datedMark  // most recently updated last
	unsaved  int          // how many of the last marks have not been committed yet
	queue    *loggedQueue // nil until needed; see logged
}

// senderTable holds the senders of a Meter.
type senderTable struct {
	byInstance map[string]*sender
	dirty      []*sender // the senders that have unsaved marks
}

// sender returns the record of an instance, which it creates if necessary.
func (t *senderTable) sender(instance string, now time.Time) *sender {
	s := t.byInstance[instance]
	if s == nil {
		s = &sender{instance: instance, limiter: rate.NewLimiter(reportRate, reportBurst)}
		t.byInstance[instance] = s
	}
	s.seen = now
	return s
}

// isNew reports whether a report has not been counted yet, and records that it has been counted now.
func (t *senderTable) isNew(s *sender, report mark) bool {
	if slices.ContainsFunc(s.marks, func(m datedMark) bool { return m.epoch == report.epoch && m.sequence >= report.sequence }) {
		return false
	}
	if s.unsaved == 0 {
		t.dirty = append(t.dirty, s)
	}
	s.set(report, s.seen)
	s.unsaved = min(s.unsaved+1, len(s.marks))
	return true
}

func (s *sender) set(report mark, now time.Time) {
	s.marks = slices.DeleteFunc(s.marks, func(m datedMark) bool { return m.epoch == report.epoch })
	for len(s.marks) >= maxMarks || len(s.marks) >= minMarks && slotAt(now)-s.marks[0].at > markMemory {
		s.marks = s.marks[1:]
	}
	s.marks = append(s.marks, datedMark{report, slotAt(now)})
}
