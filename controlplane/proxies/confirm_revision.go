package proxies

import (
	"context"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
	"github.com/ztmesh/ztmesh/xds/serve"
)

const (
	// If Envoy has ACKed a configuration but not activated it yet, the server pauses and then queries the
	// agent again. The pause starts at firstConfirmPause and doubles each time, because a listener or cluster
	// can stay in the warming state for a long time.
	firstConfirmPause = 50 * time.Millisecond
	maxConfirmPause   = 2 * time.Second
	// responseTimeout is the time limit for an agent's response. It allows for the agent's query to Envoy,
	// which takes at most 5 s.
	responseTimeout = 20 * time.Second
)

var (
	errNewerCall  = status.Error(codes.Aborted, "the agent has opened a newer stream")
	errNoResponse = status.Error(codes.DeadlineExceeded, "the agent did not respond in time")
)

// agentCall is a NodeService.Confirm stream, over which an instance's agent responds to the server's queries.
// Only the goroutine that handles the RPC sends on the stream.
type agentCall struct {
	stream    ztv1.NodeService_ConfirmServer
	changed   chan struct{} // signals that the proxy's status has changed; capacity 1
	inquiries chan *inquiry
	renew     chan struct{} // signals that the instance must renew its certificates; capacity 1
	end       context.CancelCauseFunc
	ended     <-chan struct{}
	receive   func() (*ztv1.ConfirmRequest, error) // returns the agent's next response
	report    atomic.Pointer[ztv1.ListeningReport] // the agent's latest report
	asked     atomic.Pointer[time.Time]            // when the pending query was sent; nil if there is none
}

// Confirm implements api.Proxies. Each time the instance's Envoy sends an ACK to this server, Confirm polls
// the agent until Envoy's active configuration matches the ACKed configuration.
func (t *Tracker) Confirm(stream ztv1.NodeService_ConfirmServer, instance string, allowed func() error) error {
	ctx, end := context.WithCancelCause(stream.Context())
	defer end(nil)
	c := t.beginCall(ctx, instance, stream, end)
	defer t.endCall(instance, c)
	c.receiveReports(func() { t.applicationsChanged(instance) })
	asked, backoff := uint64(0), wait.Backoff{First: firstConfirmPause, Max: maxConfirmPause}
	for {
		if err := allowed(); err != nil {
			return err
		}
		if address := t.otherServer(instance); address != "" {
			return c.send(ctx, &ztv1.ConfirmResponse{Elsewhere: address})
		}
		t.cfg.Fleet.SetAgentConnected(instance, true) // repeated because the fleet does not carry this flag over to a new ADS stream
		t.cfg.Fleet.SetNotListening(instance, c.report.Load().GetNotListening())
		t.cfg.Fleet.SetInterceptionError(instance, c.report.Load().GetInterceptionError())
		var again <-chan time.Time
		if ack, ok := t.cfg.Fleet.Unconfirmed(instance); ok {
			if ack != asked {
				asked = ack
				backoff.Reset()
			}
			enforced, err := t.confirm(ctx, c, instance, ack, allowed)
			if err != nil {
				return err
			}
			if !enforced {
				again = time.After(backoff.Next())
			}
		}
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case q := <-c.inquiries:
			answer, err := c.ask(ctx, q.query)
			if err != nil {
				return err
			}
			q.answer <- answer
		case <-c.renew:
			if _, err := c.ask(ctx, &ztv1.ConfirmResponse{Renew: true}); err != nil {
				return err
			}
		case <-c.changed:
		case <-again:
		}
	}
}

// reportInterval limits how often one agent's reports change its proxy's status, which the other servers also receive.
const reportInterval = time.Second

// receiveReports separates the agent's reports from its responses. It calls changed when the reports of the applications
// may have changed.
func (c *agentCall) receiveReports(changed func()) {
	var failure error // set before responses is closed
	responses := make(chan *ztv1.ConfirmRequest)
	c.receive = func() (*ztv1.ConfirmRequest, error) {
		if m, open := <-responses; open {
			return m, nil
		}
		return nil, failure
	}
	go func() {
		defer close(responses)
		for next := time.Now(); ; {
			m, err := c.stream.Recv()
			var deliver chan<- *ztv1.ConfirmRequest
			var due <-chan time.Time
			if failure = err; err != nil {
				return
			} else if m.Listening == nil {
				deliver = responses
			} else {
				due = time.After(time.Until(next))
			}
			select {
			case deliver <- m:
			case <-due:
				m.Listening.Applications, m.Listening.Hosts = boundedReports(m.Listening.Applications), boundedLookups(m.Listening.Hosts)
				if d := m.Listening.Drains; d != nil { // drops unknown fields
					m.Listening.Drains = &ztv1.ListenerDrains{DrainTime: durationpb.New(d.DrainTime.AsDuration()), Listeners: d.Listeners}
				}
				if before := c.report.Swap(m.Listening); affectsStatus(before) || affectsStatus(m.Listening) {
					changed()
				}
				wait.Wake(c.changed)
				next = time.Now().Add(reportInterval)
			case <-c.ended:
				failure = context.Canceled
				return
			}
		}
	}()
}

// confirm asks the agent once for Envoy's active configuration, and reports whether everything that Envoy has
// ACKed is active.
func (t *Tracker) confirm(ctx context.Context, c *agentCall, instance string, ack uint64, allowed func() error) (enforced bool, err error) {
	answer, err := c.ask(ctx, &ztv1.ConfirmResponse{Ask: ack})
	if err != nil {
		return false, err
	}
	if answer.Ask != ack {
		return false, status.Error(codes.InvalidArgument, "the agent's response does not match the pending query")
	}
	if err := allowed(); err != nil {
		return false, err
	}
	return t.cfg.Fleet.Confirm(instance, ack, serve.LiveConfig{
		Digests: answer.Digests, Warming: answer.Warming,
		Versions: map[string]map[string]string{xds.RouteType: answer.Routes, xds.ExtensionType: answer.Extensions, xds.RuntimeType: answer.Layers},
	}), nil
}

// otherServer reports where an instance's Envoy is connected. If Envoy is known to be connected to another
// server, otherServer returns that server's node address. Otherwise it returns "".
func (t *Tracker) otherServer(instance string) string {
	h, _ := t.Status(instance)
	if h == nil || h.Proxy.Server == t.cfg.Self {
		return ""
	}
	if s, ok := t.cfg.Cluster.Server(h.Proxy.Server); ok {
		return s.NodeAddress
	}
	return ""
}

// beginCall registers a new stream from an instance's agent and terminates the agent's previous stream.
func (t *Tracker) beginCall(ctx context.Context, instance string, stream ztv1.NodeService_ConfirmServer, end context.CancelCauseFunc) *agentCall {
	c := &agentCall{
		stream: stream, changed: make(chan struct{}, 1), inquiries: make(chan *inquiry), renew: make(chan struct{}, 1), end: end, ended: ctx.Done(),
		receive: stream.Recv,
	}
	t.mu.Lock()
	previous := t.agents[instance]
	t.agents[instance] = c
	t.mu.Unlock()
	if previous != nil {
		previous.end(errNewerCall)
		t.applicationsChanged(instance)
	}
	if t.cfg.MustRenew(instance) {
		c.askToRenew()
	}
	return c
}

// endCall undoes beginCall, unless the agent has since opened a newer stream.
func (t *Tracker) endCall(instance string, c *agentCall) {
	t.mu.Lock()
	newest := t.agents[instance] == c
	if newest {
		delete(t.agents, instance)
	}
	t.mu.Unlock()
	if newest {
		t.cfg.Fleet.SetAgentConnected(instance, false)
		t.cfg.Fleet.SetNotListening(instance, nil)
		t.cfg.Fleet.SetInterceptionError(instance, "")
		if affectsStatus(c.report.Load()) {
			t.applicationsChanged(instance)
		}
	}
}

// wakeAgents notifies the agent streams of the given instances that their proxy status has changed.
func (t *Tracker) wakeAgents(instances []string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(t.agents) == 0 {
		return
	}
	for _, i := range instances {
		if c := t.agents[i]; c != nil {
			select {
			case c.changed <- struct{}{}:
			default:
			}
		}
	}
}

// ask sends a query to the agent and returns its response.
func (c *agentCall) ask(ctx context.Context, query *ztv1.ConfirmResponse) (*ztv1.ConfirmRequest, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, responseTimeout, errNoResponse)
	defer cancel()
	c.asked.Store(new(time.Now()))
	defer c.asked.Store(nil)
	if err := c.send(ctx, query); err != nil {
		return nil, err
	}
	return withContext(ctx, c.receive)
}

func (c *agentCall) send(ctx context.Context, m *ztv1.ConfirmResponse) error {
	_, err := withContext(ctx, func() (*ztv1.ConfirmRequest, error) { return nil, c.stream.Send(m) })
	return err
}

// withContext calls f and returns its result. If ctx is done before f returns, withContext returns the
// context's cause without waiting, so that a stalled agent cannot block the server. In that case, f remains
// blocked on the agent's stream until the caller ends the RPC.
func withContext[T any](ctx context.Context, f func() (T, error)) (T, error) {
	type result struct {
		value T
		err   error
	}
	done := make(chan result, 1)
	go func() {
		v, err := f()
		done <- result{v, err}
	}()
	select {
	case r := <-done:
		return r.value, r.err
	case <-ctx.Done():
		var none T
		return none, context.Cause(ctx)
	}
}
