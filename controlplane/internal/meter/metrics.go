package meter

import "github.com/prometheus/client_golang/prometheus"

// metrics describe the health of a Meter. They are served without authentication, so they must not name any workload.
type metrics struct {
	counted, repeated, throttled            prometheus.Counter
	overLimit, unconfirmed, droppedByProxy  prometheus.Counter
	implausible, rejectedScrapes            prometheus.Counter
	edges, historyBytes, diskBytes, failing prometheus.Gauge
}

func newMetrics(registry prometheus.Registerer) metrics {
	counter := func(name, help string) prometheus.Counter {
		c := prometheus.NewCounter(prometheus.CounterOpts{Name: name, Help: help})
		registry.MustRegister(c)
		return c
	}
	gauge := func(name, help string) prometheus.Gauge {
		g := prometheus.NewGauge(prometheus.GaugeOpts{Name: name, Help: help})
		registry.MustRegister(g)
		return g
	}
	reports := prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "zt_meter_reports_total",
		Help: "Number of traffic reports, by result. \"counted\": the report was added to the metrics. \"repeated\": the report had been " +
			"counted before. \"throttled\": the report was rejected because its instance exceeded the rate limit.",
	}, []string{"result"})
	unattributed := prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "zt_meter_unattributed_total",
		Help: "Number of requests and connections that lack their correct labels, by reason. \"limit\": a limit on edges was reached. " +
			"\"spec\": the spec does not confirm a reported name. \"proxy\": the proxy or its agent reached a limit.",
	}, []string{"reason"})
	registry.MustRegister(reports, unattributed)
	return metrics{
		counted: reports.WithLabelValues("counted"), repeated: reports.WithLabelValues("repeated"), throttled: reports.WithLabelValues("throttled"),
		overLimit: unattributed.WithLabelValues("limit"), unconfirmed: unattributed.WithLabelValues("spec"), droppedByProxy: unattributed.WithLabelValues("proxy"),
		implausible:     counter("zt_meter_invalid_samples_total", "Number of reported samples that were discarded because their values are impossible."),
		rejectedScrapes: counter("zt_meter_rejected_scrapes_total", "Number of requests for traffic metrics that lacked a valid bearer token."),
		edges:           gauge("zt_meter_edges", "Number of combinations of caller, service, port, grant and subset in the traffic history."),
		historyBytes:    gauge("zt_meter_history_bytes", "Size of the traffic history in memory, in bytes."),
		diskBytes:       gauge("zt_meter_disk_bytes", "Size of the traffic history on disk, in bytes."),
		failing:         gauge("zt_meter_failing", "1 if the traffic history currently cannot be written to disk, otherwise 0."),
	}
}
