// Package metrics serves the Prometheus metrics of one workload instance.
//
// Anyone who can reach the port can read the instance's health. A namespace's traffic data is private, so the series
// that reveal traffic require a bearer token. No series names another workload, which also keeps the number of series
// independent of the size of the mesh.
package metrics

import (
	"log/slog"
	"net/http"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/ztmesh/ztmesh/internal/net/bearer"
)

// Path is the HTTP path of the metrics.
const Path = "/metrics"

const (
	// These constants limit the work that clients can cause. The limit on scrapes applies separately to the clients
	// with and without the token.
	maxScrapes    = 8
	scrapeTimeout = 8 * time.Second
)

// Config configures a Handler.
type Config struct {
	State   func() State // returns the agent's current state
	Traffic *Traffic
	// Envoy sends a GET request to Envoy's admin interface. It is nil if the instance has no proxy.
	Envoy Admin
	// OldEnvoy, which may be nil, does the same for the old process of an upgrade. It fails if there is no such process.
	OldEnvoy  Admin
	TokenFile string // contains the bearer token; if empty, the traffic series are not served
	Logger    *slog.Logger
}

// A Handler serves the metrics.
type Handler struct {
	cfg             Config
	public, private http.Handler
	unreadable      atomic.Bool // whether the last attempt to read the token file failed
}

// NewHandler returns a Handler.
func NewHandler(cfg Config) *Handler {
	envoy := &envoyReader{get: cfg.Envoy, getOld: cfg.OldEnvoy}
	serve := func(private bool) http.Handler {
		registry := prometheus.NewRegistry()
		registry.MustRegister(&collector{cfg, envoy, private})
		return promhttp.HandlerFor(registry, promhttp.HandlerOpts{
			MaxRequestsInFlight: maxScrapes, Timeout: scrapeTimeout,
			DisableCompression: true, // the response is small, and a compressor needs a megabyte of memory
		})
	}
	return &Handler{cfg: cfg, public: serve(false), private: serve(true)}
}

// ServeHTTP implements http.Handler. It reads the token file for each request that has a token, so that the token can
// be replaced without a restart.
func (h *Handler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	authorization := r.Header.Get("Authorization")
	if authorization == "" || h.cfg.TokenFile == "" {
		h.public.ServeHTTP(w, r)
		return
	}
	token, err := bearer.Read(h.cfg.TokenFile)
	if failedBefore := h.unreadable.Swap(err != nil); err != nil {
		if !failedBefore {
			h.cfg.Logger.Error("the traffic metrics are not served, because the metrics token cannot be read", "error", err)
		}
		http.Error(w, "the agent cannot read its metrics token; see the agent's log", http.StatusServiceUnavailable)
		return
	}
	if !bearer.Matches(authorization, token) {
		w.Header().Set("WWW-Authenticate", `Bearer realm="ztagent"`)
		http.Error(w, "the bearer token is wrong; send the content of the agent's metrics-token-file, or send no token to get only the health metrics", http.StatusUnauthorized)
		return
	}
	h.private.ServeHTTP(w, r)
}

// A collector produces the series for clients with or without the token.
type collector struct {
	cfg     Config
	envoy   *envoyReader
	private bool
}

// Describe implements prometheus.Collector. It describes nothing, because the series depend on the agent's state.
func (c *collector) Describe(chan<- *prometheus.Desc) {}

// Collect implements prometheus.Collector.
func (c *collector) Collect(ch chan<- prometheus.Metric) {
	state := c.cfg.State()
	out := output{ch, state.Workload}
	state.write(out)
	if c.cfg.Envoy == nil {
		return
	}
	envoy := c.envoy.read()
	envoy.writeHealth(out)
	if c.private {
		envoy.writeTraffic(out)
		c.cfg.Traffic.write(out)
	}
}

// An output receives series. Its methods take the labels as alternating names and values.
type output struct {
	ch       chan<- prometheus.Metric
	workload string
}

func (o output) desc(name, help string, labels []string) *prometheus.Desc {
	all := prometheus.Labels{"workload": o.workload}
	for i := 0; i < len(labels); i += 2 {
		all[labels[i]] = labels[i+1]
	}
	return prometheus.NewDesc("zt_agent_"+name, help, nil, all)
}

// add adds a series. An error fails the scrape instead of the agent.
func (o output) add(m prometheus.Metric, err error) {
	if err != nil {
		m = prometheus.NewInvalidMetric(prometheus.NewInvalidDesc(err), err)
	}
	o.ch <- m
}

func (o output) gauge(name, help string, value float64, labels ...string) {
	o.add(prometheus.NewConstMetric(o.desc(name, help, labels), prometheus.GaugeValue, value))
}

func (o output) counter(name, help string, value uint64, labels ...string) {
	o.add(prometheus.NewConstMetric(o.desc(name, help, labels), prometheus.CounterValue, float64(value)))
}

// flag adds a gauge that is 1 or 0.
func (o output) flag(name, help string, on bool, labels ...string) {
	value := 0.0
	if on {
		value = 1
	}
	o.gauge(name, help, value, labels...)
}

// timestamp adds a gauge unless the time is zero, because alerts would mistake a zero for a time in 1970.
func (o output) timestamp(name, help string, t time.Time, labels ...string) {
	if !t.IsZero() {
		o.gauge(name+"_timestamp_seconds", help, float64(t.Unix()), labels...)
	}
}
