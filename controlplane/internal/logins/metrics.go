package logins

import (
	"github.com/prometheus/client_golang/prometheus"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// The values of the label "reason" of zt_logins_failures_total.
const (
	failedRequest  = "request"  // the visitor's request or code is invalid
	failedProvider = "provider" // the provider is unavailable
	failedSettings = "settings" // an operator must correct the spec, the client or the server
	failedBlocked  = "blocked"
	failedLimit    = "limit"
	failedRefresh  = "refresh" // the login has no refresh token
)

// The values of the label "result" of zt_logins_rechecks_total.
const (
	recheckConfirmed = "confirmed"
	recheckEnded     = "ended"
	recheckFailed    = "failed"
)

// causeLabels holds the values of the label "cause" of zt_logins_ended_total.
var causeLabels = map[logv1.EndCause]string{
	logv1.EndCause_END_CAUSE_LOGOUT: "logout", logv1.EndCause_END_CAUSE_PROVIDER: "provider",
	logv1.EndCause_END_CAUSE_RECHECK: "recheck", logv1.EndCause_END_CAUSE_ADMIN: "admin",
}

type metrics struct {
	logins                    prometheus.Counter
	failures, ended, rechecks *prometheus.CounterVec
}

func (m *Manager) registerMetrics() {
	counters := func(name, help, label string, values ...string) *prometheus.CounterVec {
		c := prometheus.NewCounterVec(prometheus.CounterOpts{Name: name, Help: help}, []string{label})
		for _, v := range values {
			c.WithLabelValues(v)
		}
		return c
	}
	m.metrics = metrics{
		logins: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "zt_logins_completed_total", Help: "Number of logins at gateways that this server completed. Each host counts separately.",
		}),
		failures: counters("zt_logins_failures_total", `Number of steps of logins at gateways that failed on this server, by reason. Any visitor can cause "request".`,
			"reason", failedRequest, failedProvider, failedSettings, failedBlocked, failedLimit, failedRefresh),
		ended: counters("zt_logins_ended_total", "Number of sessions and users whose logins this server ended, by cause.", "cause"),
		rechecks: counters("zt_logins_rechecks_total", "Number of times that this server asked a provider about a session, by result.",
			"result", recheckConfirmed, recheckEnded, recheckFailed),
	}
	for _, cause := range causeLabels {
		m.metrics.ended.WithLabelValues(cause)
	}
	m.cfg.Metrics.MustRegister(m.metrics.logins, m.metrics.failures, m.metrics.ended, m.metrics.rechecks,
		prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Name: "zt_logins_sessions", Help: "Number of sessions at gateways that this server keeps.",
		}, func() float64 { return float64(m.sessions.size()) }),
		prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Name: "zt_logins_unchecked_sessions", Help: "Number of sessions that this server should recheck at the provider, but cannot.",
		}, func() (n float64) {
			for _, h := range m.Health(nil).GetGateways() {
				n += float64(h.GetUnchecked())
			}
			return n
		}))
}
