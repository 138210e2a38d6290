// Package leases ends the open streams of an instance's proxy when they lose their authorization. Envoy keeps one
// ext_proc call open to the agent for each stream, and resets the stream when the agent fails that call. The agent
// passes the streams to a server, which evaluates them again after every relevant change.
//
// Invariants:
//   - The agent enforces the expiration of tokens, and the last deadline from a server, without a server.
//   - Losing a server ends no stream. The next server evaluates all leases against its current state.
//   - Only a server's approval replaces the token of a tunnel. A failed extension changes nothing.
//   - No payload passes through the agent, and tokens appear in no log entry.
package leases

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"log/slog"
	"maps"
	"sync"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	extprocv3 "github.com/envoyproxy/go-control-plane/envoy/service/ext_proc/v3"
	typev3 "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/internal/wire/leasecall"
	"github.com/ztmesh/ztmesh/internal/wire/opencalls"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
)

const (
	// unaryTime is how long a stream that does not wait for the agent must last before a server hears of it. Most
	// unary gRPC calls and most responses end sooner.
	unaryTime = 250 * time.Millisecond
	// verdictTimeout is how long the start of a response waits for a server's verdict. A later verdict still applies.
	verdictTimeout = 1500 * time.Millisecond
	// maxAbsence exceeds the time for which Envoy keeps a stream while it retries the stream's call without reaching an agent.
	maxAbsence = 15 * time.Second
	// externalInterval is the time between two calls of Config.CheckExternal for a stream.
	externalInterval = time.Second
)

// Config configures a Holder. All fields are required.
type Config struct {
	// Servers returns the addresses of the servers, in the order in which to try them.
	Servers func() []string
	// Connect opens a connection to a server for the duration of the use function.
	Connect func(ctx context.Context, server string, use func(context.Context, grpc.ClientConnInterface) error) error
	// CheckExternal returns why a request to an external service must end, or "". Two consecutive results end it.
	CheckExternal func(*opencalls.Call) string
	Logger        *slog.Logger
}

// Holder holds the leases of one proxy. Its methods are safe for concurrent use.
type Holder struct {
	extprocv3.UnimplementedExternalProcessorServer

	cfg    Config
	queued chan struct{} // signaled when unsent gains an entry

	mu      sync.Mutex // guards the following fields, and the fields of all leases
	lastID  uint64
	leases  map[uint64]*lease
	tunnels map[string]*lease // by key
	unsent  map[uint64]bool   // the leases that were opened, changed or closed since the last message to the server
	index   uint64            // the newest log index from a server
	settled uint64            // the last index at which a server had evaluated all of the leases that it knew
	offline bool              // the last attempt to reach a server failed
	ended   map[string]uint64
}

// A lease is a stream that has been registered for verification by a server.
type lease struct {
	message  *edgev1.Lease // replaced, but never modified
	label    string        // see request.label
	key      string        // lets the client extend a tunnel; empty for other streams, and for a tunnel without a token
	expires  time.Time     // when the token expires; zero if there is none
	verdict  *edgev1.LeaseVerdict
	verified bool          // the verdict is from the current server
	changed  chan struct{} // signaled when the verdict changes
	// known is true once the current server has responded to the lease. Until then, the lease holds Holder.Index at settled,
	// which is the value of Holder.settled from when the lease was registered or lost its server.
	known   bool
	settled uint64
}

// New returns a Holder. It contacts the servers only after Envoy has opened a stream.
func New(cfg Config) *Holder {
	return &Holder{
		cfg: cfg, queued: make(chan struct{}, 1), leases: map[uint64]*lease{}, tunnels: map[string]*lease{}, unsent: map[uint64]bool{}, ended: map[string]uint64{},
	}
}

// Register adds the service that Envoy calls to a gRPC server.
func (h *Holder) Register(s grpc.ServiceRegistrar) { extprocv3.RegisterExternalProcessorServer(s, h) }

// Process holds the lease of one stream. If it returns nil, the stream continues without a lease.
// While the agent is paused, its calls stay open, so no stream ends and no WebSocket or tunnel starts.
func (h *Holder) Process(call extprocv3.ExternalProcessor_ProcessServer) error {
	first, err := call.Recv()
	if err != nil {
		return err
	}
	md, _ := metadata.FromIncomingContext(call.Context()) // nil has no values
	r, err := readRequest(first, md)
	if errors.Is(err, errNoLease) {
		return nil
	} else if err != nil {
		h.cfg.Logger.Error("a stream is denied, because the agent cannot read its description", "error", err)
		return status.Error(codes.InvalidArgument, err.Error())
	}
	s := &stream{holder: h, call: call, request: r, waiting: !first.GetObservabilityMode(), retryable: first.GetObservabilityMode()}
	messages := s.receive()
	if s.checkExternal(); !s.waiting && !s.outlast(unaryTime, messages) {
		return nil
	}
	return s.hold(messages)
}

// outlast waits for a time, and reports whether the stream still needs a lease.
func (s *stream) outlast(d time.Duration, messages <-chan *extprocv3.ProcessingRequest) bool {
	for elapsed := time.After(d); ; {
		select {
		case <-elapsed:
			return true
		case m, open := <-messages:
			if !open || !s.update(m) {
				return false
			}
		}
	}
}

// update applies a further message from Envoy to the request, and reports whether the stream still needs this lease.
func (s *stream) update(m *extprocv3.ProcessingRequest) bool {
	r := s.request
	kind, peer := r.GetKind(), cmp.Or(attribute(m, leasecall.Callee), r.GetPeer()) // a gRPC call learns its callee late
	if r.pending && m.GetResponseHeaders() != nil {
		if r.GetService() != "" { // a gateway's response gets its own lease
			return false
		}
		r.pending, r.responded, kind = false, time.Now(), responseKind(m)
	}
	if kind != r.GetKind() || peer != r.GetPeer() {
		r.Lease = proto.CloneOf(r.Lease)
		r.Kind, r.Peer = kind, peer
	}
	return true
}

// checkExternal returns why a request to an external service must end, if the previous call has found a reason too.
func (s *stream) checkExternal() string {
	if s.request.external == nil {
		return ""
	}
	reason, suspect := s.holder.cfg.CheckExternal(s.request.external), s.suspect
	if s.suspect = reason != ""; suspect {
		return reason
	}
	return ""
}

// stream is the state of one call from Envoy.
type stream struct {
	holder  *Holder
	call    extprocv3.ExternalProcessor_ProcessServer
	request *request
	waiting bool // Envoy holds back the response until the agent replies
	// Until the agent has sent the call's headers, Envoy repeats a broken call, which moves the stream to the next agent.
	retryable bool
	suspect   bool // see checkExternal
}

// hold registers the lease, and returns when the stream ends or must end.
func (s *stream) hold(messages <-chan *extprocv3.ProcessingRequest) error {
	h := s.holder
	l, offline := h.open(s.request)
	defer h.close(l)
	var checks <-chan time.Time
	if s.request.external != nil {
		checks = time.Tick(externalInterval)
	}
	patience, deadline := time.NewTimer(verdictTimeout), time.NewTimer(0)
	defer patience.Stop()
	defer deadline.Stop()
	for proceed := offline; ; {
		v, expires := h.limitsOf(l)
		if v.GetReleased() {
			return nil
		}
		cause, reason, at := s.end(v, expires)
		if cause != "" && !time.Now().Before(at) {
			return s.terminate(cause, reason)
		}
		if deadline.Stop(); cause != "" {
			deadline.Reset(s.prepareEnd(time.Until(at)))
		}
		if s.waiting && (proceed || v != nil && !v.GetUndecided()) {
			s.waiting = false
			s.send(&extprocv3.ProcessingResponse{Response: &extprocv3.ProcessingResponse_ResponseHeaders{ResponseHeaders: tunnelHeaders(l.key, v)}})
		}
		select {
		case <-l.changed:
		case <-deadline.C:
		case <-patience.C:
			proceed = true
		case <-checks:
			if reason := s.checkExternal(); reason != "" {
				return s.terminate(leasecall.Route, reason)
			}
		case m, open := <-messages:
			if !open || !s.update(m) {
				return nil
			}
			if m.GetResponseTrailers() != nil {
				s.send(&extprocv3.ProcessingResponse{Response: &extprocv3.ProcessingResponse_ResponseTrailers{ResponseTrailers: &extprocv3.TrailersResponse{}}})
			}
			h.describe(l, s.request)
		}
	}
}

// prepareEnd takes the time that the stream has left, and returns when to look at the stream again. A stream that could
// expire while no agent is running must end with this agent.
func (s *stream) prepareEnd(left time.Duration) time.Duration {
	if s.retryable && left > maxAbsence {
		return left - maxAbsence
	}
	if s.retryable {
		s.retryable = false
		_ = s.call.SendHeader(nil) // after a failure, Recv fails too
	}
	return left
}

// receive returns a channel with Envoy's further messages, which is closed when the call ends.
func (s *stream) receive() <-chan *extprocv3.ProcessingRequest {
	out := make(chan *extprocv3.ProcessingRequest)
	go func() {
		defer close(out)
		for {
			m, err := s.call.Recv()
			if err != nil {
				return
			}
			select {
			case out <- m:
			case <-s.call.Context().Done():
				return
			}
		}
	}()
	return out
}

func (s *stream) send(r *extprocv3.ProcessingResponse) {
	_ = s.call.Send(r) // after a failure, Recv fails too
}

// end returns why and when the stream must end, given its token's expiration. The cause is empty if the stream has no limit.
func (s *stream) end(v *edgev1.LeaseVerdict, token time.Time) (cause, reason string, at time.Time) {
	expires, until := s.request.expiration(token), v.GetUntil().AsTime()
	if v.GetCause() == leasecall.Token {
		until = s.request.expiration(until)
	}
	switch {
	case v.GetCause() != "" && v.GetUntil() == nil:
		return v.GetCause(), v.GetReason(), time.Time{}
	case v.GetCause() != "" && !until.IsZero() && (expires.IsZero() || until.Before(expires)):
		return v.GetCause(), v.GetReason(), until
	case !expires.IsZero():
		return leasecall.Token, "the token has expired", expires
	}
	return "", "", time.Time{}
}

// terminate makes Envoy end the stream.
// If the callee's gate closes the connection first, the agent neither logs nor counts the end of the stream.
func (s *stream) terminate(cause, reason string) error {
	h, r := s.holder, s.request
	h.mu.Lock()
	h.ended[cause]++
	h.mu.Unlock()
	h.cfg.Logger.Info("ended an open stream", "cause", cause, "reason", reason, "kind", r.label(), "service", r.GetService(), "port", r.GetPort(),
		"host", r.GetAuthority(), "peer", r.GetPeer(), "user", r.user, "request_id", r.id, "started", r.GetStarted().AsTime())
	if s.waiting { // the client can still get a status
		code := typev3.StatusCode_Forbidden
		if cause == leasecall.Logout || cause == leasecall.Token {
			code = typev3.StatusCode_Unauthorized
		} else if cause == leasecall.Limit {
			code = typev3.StatusCode_ServiceUnavailable
		}
		s.send(&extprocv3.ProcessingResponse{Response: &extprocv3.ProcessingResponse_ImmediateResponse{
			ImmediateResponse: &extprocv3.ImmediateResponse{Status: &typev3.HttpStatus{Code: code}, Details: "lease_" + cause, Headers: &extprocv3.HeaderMutation{
				SetHeaders: []*corev3.HeaderValueOption{{Header: &corev3.HeaderValue{Key: leasecall.RevokedHeader, RawValue: []byte("true")}}},
			}},
		}})
	}
	return status.Error(codes.PermissionDenied, "lease_"+cause) // Envoy logs the text as the response code details
}

// open returns the lease of a request, and queues it for the server. It also reports whether no server is reachable.
func (h *Holder) open(r *request) (l *lease, offline bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	l = &lease{label: r.label(), expires: r.expires, changed: make(chan struct{}, 1)}
	if r.GetKind() == leasecall.Tunnel && !r.expires.IsZero() {
		l.key = rand.Text()
		h.tunnels[l.key] = l
	}
	h.register(l, r.Lease)
	return l, h.offline
}

func (h *Holder) close(l *lease) {
	h.mu.Lock()
	defer h.mu.Unlock()
	delete(h.tunnels, l.key)
	h.unregister(l)
}

// register gives a lease its message with a new ID, and queues it. The caller must hold h.mu.
func (h *Holder) register(l *lease, m *edgev1.Lease) {
	h.lastID++
	m.Id, l.message = h.lastID, m
	l.known, l.settled = false, h.settled
	h.leases[m.Id] = l
	h.queue(m.Id)
}

// unregister undoes register.
func (h *Holder) unregister(l *lease) {
	id := l.message.GetId()
	delete(h.leases, id)
	if h.offline {
		delete(h.unsent, id) // the next server starts without leases
	} else {
		h.queue(id)
	}
}

// describe copies the changes of stream.update to a lease.
func (h *Holder) describe(l *lease, r *request) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if l.label = r.label(); r.GetPeer() != l.message.GetPeer() || r.GetKind() != l.message.GetKind() {
		l.message = proto.CloneOf(l.message)
		l.message.Peer, l.message.Kind = r.GetPeer(), r.GetKind()
		h.queue(l.message.GetId())
	}
}

// queue marks a lease as unsent. The caller must hold h.mu.
func (h *Holder) queue(id uint64) {
	h.unsent[id] = true
	signal(h.queued)
}

func (h *Holder) limitsOf(l *lease) (v *edgev1.LeaseVerdict, expires time.Time) {
	h.mu.Lock()
	defer h.mu.Unlock()
	return l.verdict, l.expires
}

// denied reports whether a server has ended the lease, which is final.
func (l *lease) denied() bool { return l.verdict.GetCause() != "" && l.verdict.GetUntil() == nil }

func signal(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// Status counts the leases of a Holder.
type Status struct {
	Open       map[string]int    // by kind
	Unverified int               // the open leases that no connected server has evaluated
	Ended      map[string]uint64 // the streams that the agent has ended, by cause
}

// Status returns the current counts.
func (h *Holder) Status() Status {
	h.mu.Lock()
	defer h.mu.Unlock()
	s := Status{Open: map[string]int{}, Ended: maps.Clone(h.ended)}
	for _, l := range h.leases {
		s.Open[l.label]++
		if !l.verified {
			s.Unverified++
		}
	}
	return s
}
