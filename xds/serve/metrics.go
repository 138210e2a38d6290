package serve

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

// metrics holds the fleet's Prometheus metrics. Labels must have low cardinality, so never label by proxy or
// resource name.
type metrics struct {
	connected prometheus.Gauge
	streams   *prometheus.GaugeVec
	pushes    *prometheus.CounterVec
	sent      *prometheus.CounterVec
	nacks     *prometheus.CounterVec
	retries   *prometheus.CounterVec
	rejected  *prometheus.CounterVec
	foreign   *prometheus.CounterVec
	waiting   prometheus.Gauge
	admitted  prometheus.Histogram
}

func newMetrics(r prometheus.Registerer) *metrics {
	with := promauto.With(r)
	return &metrics{
		connected: with.NewGauge(prometheus.GaugeOpts{
			Name: "zt_serve_connected_proxies",
			Help: "Instances with at least one xDS stream on this server.",
		}),
		streams: with.NewGaugeVec(prometheus.GaugeOpts{
			Name: "zt_serve_streams",
			Help: "Open xDS streams, by the encoding of their responses.",
		}, []string{"encoding"}),
		pushes: with.NewCounterVec(prometheus.CounterOpts{
			Name: "zt_serve_pushes_total",
			Help: "xDS responses sent, by type.",
		}, []string{"type"}),
		sent: with.NewCounterVec(prometheus.CounterOpts{
			Name: "zt_serve_sent_bytes_total",
			Help: "Size of the xDS responses sent, after encoding, by type.",
		}, []string{"type"}),
		nacks: with.NewCounterVec(prometheus.CounterOpts{
			Name: "zt_serve_nacks_total",
			Help: "xDS responses that a proxy rejected (NACK), by type.",
		}, []string{"type"}),
		retries: with.NewCounterVec(prometheus.CounterOpts{
			Name: "zt_serve_retries_total",
			Help: "Number of xDS resources that the server sent again after a proxy rejected them, by type.",
		}, []string{"type"}),
		rejected: with.NewCounterVec(prometheus.CounterOpts{
			Name: "zt_serve_refused_streams_total",
			Help: "Number of xDS streams that the server rejected or terminated because of the client's behavior, by reason.",
		}, []string{"reason"}),
		foreign: with.NewCounterVec(prometheus.CounterOpts{
			Name: "zt_serve_foreign_names_total",
			Help: "Number of times that a proxy requested an xDS resource that does not belong to it, by resource type.",
		}, []string{"type"}),
		waiting: with.NewGauge(prometheus.GaugeOpts{
			Name: "zt_serve_waiting_streams",
			Help: "New xDS streams that are waiting for admission because many proxies are connecting at once.",
		}),
		admitted: with.NewHistogram(prometheus.HistogramOpts{
			Name: "zt_serve_admission_seconds",
			Help: "Time that new xDS streams waited for admission.", Buckets: []float64{.001, .01, .1, 1, 3, 10, 30},
		}),
	}
}

// countRejected registers gauges for rejected resources. Their values are computed at scrape time.
func (f *Fleet) countRejected(r prometheus.Registerer) {
	with := promauto.With(r)
	count := func(countNacks func([]Nack) int) func() float64 {
		return func() float64 {
			n := 0
			for _, p := range f.all() {
				p.mu.Lock()
				n += countNacks(p.nacks)
				p.mu.Unlock()
			}
			return float64(n)
		}
	}
	with.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "zt_serve_refused_resources",
		Help: "Number of xDS resources that connected proxies currently reject. A proxy " +
			"keeps using the previous version of a rejected resource.",
	}, count(func(n []Nack) int { return len(n) }))
	with.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "zt_serve_refusing_proxies",
		Help: "Number of connected proxies that currently reject at least one resource.",
	}, count(func(n []Nack) int { return min(len(n), 1) }))
}

// Reasons for rejecting streams.
const (
	rejectedSotW   = "sotw"     // the client used the unsupported state-of-the-world protocol
	rejectedAuth   = "identity" // Authorize returned an error
	rejectedNode   = "node"     // node.id differs from the instance in the certificate
	rejectedSilent = "silent"   // the first request did not arrive in time
	rejectedType   = "type"     // an unsupported type URL
	rejectedExcess = "excess"   // too many resource names, or a name that is too long
	rejectedUnread = "unread"   // the peer did not read a response in time
	rejectedBehind = "behind"   // this server may have an older state than the proxy
	rejectedCrowd  = "crowd"    // too many streams are waiting
)
