package meter

import (
	"bufio"
	"compress/gzip"
	"context"
	"io"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/common/expfmt"
	"golang.org/x/sync/semaphore"

	"github.com/ztmesh/ztmesh/internal/net/bearer"
)

const (
	// maxScrapes limits the number of concurrent scrapes, because each holds a copy of the series. Further scrapes wait.
	maxScrapes = 4
	// prometheusHeader is a request header that Prometheus and compatible collectors send.
	prometheusHeader = "X-Prometheus-Scrape-Timeout-Seconds"
)

// EndpointConfig configures an Endpoint. All fields are required.
type EndpointConfig struct {
	// TokenFile contains the bearer token. The file is read for every request, so a new token takes effect immediately.
	TokenFile string
	// Mesh is the value of the label "mesh", which tells the series of several meshes apart.
	Mesh string
	// Others provides the metrics of other packages that must not be served without authentication.
	Others prometheus.Gatherer
}

// Endpoint serves a Meter's counters to Prometheus.
type Endpoint struct {
	meter      *Meter
	cfg        EndpointConfig
	tokenFails atomic.Bool
	scrapes    *semaphore.Weighted
	// scraped is when any Prometheus scraped last. It is guarded by Meter.committing, like the time of each connection.
	scraped time.Time
}

// NewEndpoint returns an Endpoint for the Meter.
func (m *Meter) NewEndpoint(cfg EndpointConfig) *Endpoint {
	return &Endpoint{meter: m, cfg: cfg, scrapes: semaphore.NewWeighted(maxScrapes)}
}

type scrapedKey struct{}

// ConnContext is the function for http.Server.ConnContext. It lets the Endpoint tell several Prometheus servers apart by
// their connections.
func (*Endpoint) ConnContext(ctx context.Context, _ net.Conn) context.Context {
	return context.WithValue(ctx, scrapedKey{}, new(time.Time))
}

// ServeHTTP implements http.Handler.
func (e *Endpoint) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	switch {
	case !e.authenticate(w, r):
	case r.URL.Path != "/metrics":
		http.Error(w, "this port serves only /metrics", http.StatusNotFound)
	case r.Method != http.MethodGet:
		w.Header().Set("Allow", http.MethodGet)
		http.Error(w, "/metrics supports only GET", http.StatusMethodNotAllowed)
	case e.scrapes.Acquire(r.Context(), 1) == nil:
		defer e.scrapes.Release(1)
		e.serveMetrics(w, r)
	}
}

// authenticate reports whether a request has the token. If not, it sends the response.
func (e *Endpoint) authenticate(w http.ResponseWriter, r *http.Request) bool {
	token, err := bearer.Read(e.cfg.TokenFile)
	if failed := e.tokenFails.Swap(err != nil); err != nil {
		if !failed {
			e.meter.cfg.Logger.Error("traffic metrics are not served, because their token file is unusable", "error", err)
		}
		w.Header().Set("Connection", "close")
		http.Error(w, "the server cannot read its token file; see the server's log", http.StatusServiceUnavailable)
		return false
	}
	if bearer.Matches(r.Header.Get("Authorization"), token) {
		return true
	}
	e.meter.metrics.rejectedScrapes.Inc()
	w.Header().Set("WWW-Authenticate", "Bearer")
	w.Header().Set("Connection", "close")
	http.Error(w, `traffic metrics require the header "Authorization: Bearer TOKEN", with the token from the server's --traffic-metrics-token-file`, http.StatusUnauthorized)
	return false
}

func (e *Endpoint) serveMetrics(w http.ResponseWriter, r *http.Request) {
	s := e.scrape(r)
	if s == nil {
		http.Error(w, "the server is stopping", http.StatusServiceUnavailable)
		return
	}
	w.Header().Set("Content-Type", "text/plain; version=0.0.4; charset=utf-8")
	w.Header().Set("Cache-Control", "no-store")
	out := io.Writer(w)
	if strings.Contains(r.Header.Get("Accept-Encoding"), "gzip") {
		w.Header().Set("Content-Encoding", "gzip")
		packed, _ := gzip.NewWriterLevel(w, gzip.BestSpeed) // fails only for an invalid level
		defer packed.Close()
		out = packed
	}
	buffered := bufio.NewWriterSize(out, 64<<10)
	s.write(buffered)
	others, err := e.cfg.Others.Gather() // returns the valid metrics even if others fail
	if err != nil {
		e.meter.cfg.Logger.Warn("some metrics of the traffic metrics port cannot be collected", "error", err)
	}
	for _, family := range others {
		_, _ = expfmt.MetricFamilyToText(buffered, family)
	}
	_ = buffered.Flush() // an error means that the client is gone
}

// scrape returns the current series, or nil if the Meter has stopped. It first makes the values durable, so that a crash
// cannot set a counter back to below a value that Prometheus has seen.
func (e *Endpoint) scrape(r *http.Request) *scrape {
	m := e.meter
	m.committing.Lock()
	defer m.committing.Unlock()
	if m.stopped {
		return nil
	}
	s := &scrape{mesh: e.cfg.Mesh, now: m.cfg.Now()}
	m.commit(s.now, false)
	m.sync(s.now)
	if r.Header.Get(prometheusHeader) != "" {
		previous := e.scraped
		if onConnection, ok := r.Context().Value(scrapedKey{}).(*time.Time); ok {
			if !onConnection.IsZero() {
				previous = *onConnection
			}
			*onConnection = s.now
		}
		s.previous, e.scraped = &previous, s.now
	}
	s.collect(&m.counters)
	return s
}
