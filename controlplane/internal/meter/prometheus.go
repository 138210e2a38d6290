package meter

import (
	"bufio"
	"compress/gzip"
	"context"
	"io"
	"maps"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/common/expfmt"
	"golang.org/x/sync/semaphore"

	"github.com/ztmesh/ztmesh/internal/net/bearer"
	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
	meterv1 "github.com/ztmesh/ztmesh/proto/zt/meter/v1"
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

// maxHidden is the age up to which a new series can be shown as zero. The traffic of an older series would appear as a
// burst.
const maxHidden = 5 * time.Minute

// scrape is a copy of the series at one moment. It writes the Prometheus text format itself, because the client library
// allocates and sorts several objects for every series.
type scrape struct {
	mesh string
	now  time.Time
	// previous is when the same Prometheus scraped last. It is nil for other clients, such as curl.
	previous   *time.Time
	counters   []namedCounters
	histograms []namedHistogram
}

type namedCounters struct {
	group
	all []counter
}

type namedHistogram struct {
	group
	values latencies
}

// hides reports whether to show a series as zero. Prometheus computes increases from pairs of samples, so it would miss
// the traffic in a series' first sample, such as a short burst of errors. A new series is therefore zero in one scrape,
// and has its value in the next. Once any Prometheus has seen the value, the series is never hidden again, because that
// could look like a counter reset.
func (s *scrape) hides(l *life) bool {
	if s.previous == nil {
		return false
	}
	l.revealed = l.revealed || !l.created.After(*s.previous) || s.now.Sub(l.created) > maxHidden
	return !l.revealed
}

// collect copies the series that have not expired.
func (s *scrape) collect(t *counterTable) {
	t.dropExpired(s.now)
	for g, all := range t.counters {
		shown := slices.Clone(all)
		for i := range all {
			if s.hides(&all[i].life) {
				shown[i].count = 0
			}
		}
		s.counters = append(s.counters, namedCounters{g, shown})
	}
	for g, h := range t.histograms {
		shown := namedHistogram{group: g}
		if !s.hides(&h.life) {
			shown.values = h.values
		}
		s.histograms = append(s.histograms, shown)
	}
}

// write writes all series. The writer keeps the first error. Label values need no escaping, because they are DNS labels
// and trust domains from the spec.
func (s *scrape) write(w *bufio.Writer) {
	slices.SortFunc(s.counters, func(a, b namedCounters) int { return a.compare(b.group) })
	slices.SortFunc(s.histograms, func(a, b namedHistogram) int { return a.compare(b.group) })
	s.writeCounters(w, "zt_traffic_requests_total", "Number of HTTP requests and gRPC calls.", meterv1.Family_FAMILY_REQUESTS)
	s.writeHistograms(w, "zt_traffic_request_duration_seconds", "Time until the response starts, for the HTTP requests and gRPC calls that were not denied.")
	s.writeCounters(w, "zt_traffic_connections_total", "Number of connections to TCP ports, and of denied connections to HTTP ports.", meterv1.Family_FAMILY_CONNECTIONS)
	s.writeCounters(w, "zt_traffic_bytes_total", "Number of bytes sent over TCP connections.", meterv1.Family_FAMILY_REQUEST_BYTES, meterv1.Family_FAMILY_RESPONSE_BYTES)
}

func (s *scrape) writeCounters(w *bufio.Writer, name, help string, families ...meterv1.Family) {
	writeHeader(w, name, help, "counter")
	var b line
	for _, named := range s.counters {
		for _, c := range named.all {
			if !slices.Contains(families, c.family) {
				continue
			}
			b = b[:0].start(name, s.mesh, named.group).label("grant", named.grant)
			switch c.family {
			case meterv1.Family_FAMILY_REQUESTS:
				b = b.label("outcome", string(c.outcome)).label("code", statusLabel(c.code, "other")).label("grpc_status", statusLabel(c.grpc, ""))
			case meterv1.Family_FAMILY_CONNECTIONS:
				b = b.label("outcome", string(c.outcome))
			case meterv1.Family_FAMILY_REQUEST_BYTES:
				b = b.label("direction", "request")
			default:
				b = b.label("direction", "response")
			}
			b = b.value(c.count)
			_, _ = w.Write(b)
		}
	}
}

func (s *scrape) writeHistograms(w *bufio.Writer, name, help string) {
	writeHeader(w, name, help, "histogram")
	var bounds []string
	for _, bound := range trafficstats.LatencyBounds {
		bounds = append(bounds, strconv.FormatFloat(bound, 'f', -1, 64))
	}
	bounds = append(bounds, "+Inf")
	bucket, sum, count := name+"_bucket", name+"_sum", name+"_count"
	var b line
	for _, h := range s.histograms {
		var total uint64
		b = b[:0]
		for i, bound := range bounds {
			total += h.values[1+i]
			b = b.start(bucket, s.mesh, h.group).label("le", bound).value(total)
		}
		b = append(b.start(sum, s.mesh, h.group), "} "...)
		b = append(strconv.AppendFloat(b, float64(h.values[0])/1e6, 'f', -1, 64), '\n')
		b = b.start(count, s.mesh, h.group).value(total)
		_, _ = w.Write(b)
	}
}

func writeHeader(w *bufio.Writer, name, help, kind string) {
	_, _ = w.WriteString("# HELP " + name + " " + help + "\n# TYPE " + name + " " + kind + "\n")
}

// statusLabel returns a status as a number, or the given text if the status is negative.
func statusLabel(status int16, none string) string {
	if status < 0 {
		return none
	}
	return strconv.Itoa(int(status))
}

// line builds lines of the Prometheus text format.
type line []byte

// start appends a name and the labels that all metrics have.
func (b line) start(name, mesh string, g group) line {
	b = append(append(append(append(b, name...), `{mesh="`...), mesh...), '"')
	b = b.label("caller", g.caller).label("caller_namespace", namespaceOf(g.caller))
	b = b.label("service", g.service).label("service_namespace", namespaceOf(g.service)).label("port", g.port)
	if g.subset != "" { // Prometheus treats a missing label as empty
		b = b.label("subset", g.subset)
	}
	return b
}

func (b line) label(name, value string) line {
	return append(append(append(append(append(b, ','), name...), `="`...), value...), '"')
}

func (b line) value(n uint64) line {
	return append(strconv.AppendUint(append(b, "} "...), n, 10), '\n')
}

// seriesIdle is how long a Prometheus series exists after its last change.
const seriesIdle = time.Hour

// life tracks the age of a Prometheus series.
type life struct {
	created, changed time.Time
	// revealed is true once Prometheus may have seen a value other than zero. See scrape.hides.
	revealed bool
}

func (l life) expired(now time.Time) bool { return now.Sub(l.changed) > seriesIdle }

// counter is a Prometheus counter without its names.
type counter struct {
	life
	family meterv1.Family
	resultCount
}

// latencies holds the sum in microseconds, followed by the buckets.
type latencies [1 + trafficstats.Buckets]uint64

// histogram is a Prometheus histogram without its names.
type histogram struct {
	life
	values latencies
}

// counterTable holds the cumulative counts for Prometheus. They are separate from the edges, because several edges can
// add to one series, whose value must not fall when one of the edges expires.
//
// The result of add depends only on its arguments and on earlier calls, so replaying the journal reproduces the values
// that Prometheus has seen.
type counterTable struct {
	counters   map[group][]counter
	histograms map[group]*histogram // the groups have no grant
}

func newCounterTable() counterTable {
	return counterTable{map[group][]counter{}, map[group]*histogram{}}
}

// add adds an edge's new records, and the results of the requests in those records.
func (t *counterTable) add(l Labels, records history, results []resultCount, now time.Time) {
	var sum counts
	for _, encoded := range records.records() {
		sum.addEncoded(encoded)
	}
	g := l.group()
	all := slices.DeleteFunc(t.counters[g], func(c counter) bool { return c.expired(now) })
	for _, r := range results {
		all = increase(all, meterv1.Family_FAMILY_REQUESTS, r, now)
	}
	for _, c := range [...]struct {
		family  meterv1.Family
		outcome trafficstats.Outcome
		count   uint64
	}{
		{meterv1.Family_FAMILY_CONNECTIONS, trafficstats.Success, sum[succeededConnections]},
		{meterv1.Family_FAMILY_CONNECTIONS, trafficstats.ServerError, sum[failedConnections]},
		{meterv1.Family_FAMILY_CONNECTIONS, trafficstats.Denied, sum[deniedConnections]},
		{meterv1.Family_FAMILY_REQUEST_BYTES, "", sum[requestBytes]},
		{meterv1.Family_FAMILY_RESPONSE_BYTES, "", sum[responseBytes]},
	} {
		if c.count > 0 {
			all = increase(all, c.family, resultCount{result{c.outcome, otherCode, noGRPC}, c.count}, now)
		}
	}
	t.counters[g] = all

	if added := latencies(sum[latencyMicroseconds:]); added != (latencies{}) {
		g.grant = ""
		h := t.histograms[g]
		if h == nil || h.expired(now) {
			h = &histogram{life: life{created: now}}
			t.histograms[g] = h
		}
		h.changed = now
		for i, n := range added {
			h.values[i] += n
		}
	}
}

// increase adds to one of the counters of a group, which it creates if necessary.
func increase(all []counter, family meterv1.Family, r resultCount, now time.Time) []counter {
	switch i := slices.IndexFunc(all, func(c counter) bool { return c.family == family && c.result == r.result }); {
	case i >= 0:
		all[i].count, all[i].changed = all[i].count+r.count, now
		return all
	case len(all) >= maxResults && r.result != r.withoutStatus():
		return increase(all, family, resultCount{r.withoutStatus(), r.count}, now)
	}
	return append(all, counter{life{created: now, changed: now}, family, r})
}

// dropExpired frees the memory of the expired series.
func (t *counterTable) dropExpired(now time.Time) {
	for g, all := range t.counters {
		if t.counters[g] = slices.DeleteFunc(all, func(c counter) bool { return c.expired(now) }); len(t.counters[g]) == 0 {
			delete(t.counters, g)
		}
	}
	maps.DeleteFunc(t.histograms, func(_ group, h *histogram) bool { return h.expired(now) })
}
