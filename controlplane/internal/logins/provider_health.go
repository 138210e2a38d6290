package logins

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/view"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	healthInterval = 5 * time.Second
	// failureMemory is how long a failed login is reported, unless a login succeeds on the same server. A refused
	// login is reported for as long, even if others succeed.
	failureMemory = 10 * time.Minute
	// maxRefusals limits the refused logins that a server counts at each gateway.
	maxRefusals = 1000
)

// healthReports holds this server's last failure and recent refusals at each gateway, and the last reports of the other servers.
type healthReports struct {
	mu          sync.Mutex // guards the fields below
	failures    map[string]failure
	refusals    map[string][]time.Time
	peers       []*edgev1.GetLoginHealthResponse
	unreachable []string
}

type failure struct {
	text string
	at   time.Time
}

func (h *healthReports) setFailure(gateway, text string, now time.Time) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.failures == nil {
		h.failures = map[string]failure{}
	}
	h.failures[gateway] = failure{text, now}
}

func (h *healthReports) addRefusal(gateway string, now time.Time) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.refusals == nil {
		h.refusals = map[string][]time.Time{}
	}
	times := h.refusals[gateway]
	h.refusals[gateway] = append(times[max(0, len(times)+1-maxRefusals):], now)
}

func (h *healthReports) clearFailure(gateway string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	delete(h.failures, gateway)
}

// Health implements SessionPeerService.GetLoginHealth. The request may be nil.
func (m *Manager) Health(req *edgev1.GetLoginHealthRequest) *edgev1.GetLoginHealthResponse {
	m.callWitnesses(req.GetDoubted())
	st, now, byGateway := m.cfg.State(), m.cfg.Now(), map[string]*edgev1.LoginHealth{}
	of := func(gateway string) *edgev1.LoginHealth {
		byGateway[gateway] = cmp.Or(byGateway[gateway], &edgev1.LoginHealth{Gateway: gateway})
		return byGateway[gateway]
	}
	responsible := m.isResponsible(st)
	for _, e := range m.sessions.where(func(e entry) bool { return responsible && e.GetProblem() != "" }) {
		if now.Before(e.GetExpires().AsTime()) && !e.hasEnded(st) {
			h := of(e.GetGateway())
			h.Unchecked, h.UncheckedReason = h.Unchecked+1, max(h.UncheckedReason, e.GetProblem())
		}
	}
	m.health.mu.Lock()
	defer m.health.mu.Unlock()
	maps.DeleteFunc(m.health.failures, func(_ string, f failure) bool { return now.Sub(f.at) > failureMemory })
	for gateway, f := range m.health.failures {
		of(gateway).Failure = strings.ToValidUTF8(f.text, "?")
	}
	for gateway, times := range m.health.refusals {
		if first := slices.IndexFunc(times, func(at time.Time) bool { return now.Sub(at) <= failureMemory }); first >= 0 {
			of(gateway).Refused = uint32(len(times) - first)
		} else {
			delete(m.health.refusals, gateway)
		}
	}
	return &edgev1.GetLoginHealthResponse{Gateways: slices.Collect(maps.Values(byGateway)), Evidence: m.evidence.report()}
}

// runHealth collects the other servers' reports in advance, because warnings are computed without waiting. It asks
// more often while rechecks need evidence.
func (m *Manager) runHealth(ctx context.Context) error {
	var asked time.Time
	return m.every(ctx, time.Second, func() {
		req := &edgev1.GetLoginHealthRequest{Doubted: m.evidence.takeDoubted()}
		if req.Doubted == nil && time.Since(asked) < healthInterval {
			return
		}
		asked = time.Now()
		m.evidence.forget(m.cfg.Now())
		m.callWitnesses(req.Doubted)
		var peers []*edgev1.GetLoginHealthResponse
		var unreachable []string
		if m.hasLogins() {
			peers, unreachable = askPeers(ctx, m.peers(), func(ctx context.Context, c edgev1.SessionPeerServiceClient) (*edgev1.GetLoginHealthResponse, error) {
				return c.GetLoginHealth(ctx, req)
			})
		}
		m.evidence.setPeers(peers)
		unreachable = m.coverageOf(nil, unreachable).missing()
		m.health.mu.Lock()
		defer m.health.mu.Unlock()
		m.health.peers, m.health.unreachable = peers, unreachable
	})
}

// GatewayHealth is the sum of all servers' reports about a gateway, together with the gateway's settings.
type GatewayHealth struct {
	*edgev1.LoginHealth
	Login *ztv1.GatewayLogin
}

// MeshHealth returns the health of each gateway that has a login, and the servers whose logins nobody rechecks. A nil
// Manager returns nothing.
func (m *Manager) MeshHealth(v *view.View) (out []GatewayHealth, unreachable []string) {
	gateways := Gateways(v)
	if m == nil || len(gateways) == 0 {
		return nil, nil
	}
	own := m.Health(nil)
	m.health.mu.Lock()
	reports, unreachable := append(slices.Clone(m.health.peers), own), m.health.unreachable
	m.health.mu.Unlock()
	for _, g := range gateways {
		login, _ := loginOf(v, g)
		out = append(out, GatewayHealth{sumHealth(g.String(), reports), login})
	}
	return out, unreachable
}

func sumHealth(gateway string, reports []*edgev1.GetLoginHealthResponse) *edgev1.LoginHealth {
	sum := &edgev1.LoginHealth{Gateway: gateway}
	for _, report := range reports {
		for _, h := range report.GetGateways() {
			if h.GetGateway() == gateway {
				sum.Unchecked, sum.Refused = sum.Unchecked+h.GetUnchecked(), sum.Refused+h.GetRefused()
				sum.UncheckedReason, sum.Failure = max(sum.UncheckedReason, h.GetUncheckedReason()), max(sum.Failure, h.GetFailure())
			}
		}
	}
	return sum
}
