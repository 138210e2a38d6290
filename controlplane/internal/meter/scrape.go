package meter

import (
	"bufio"
	"slices"
	"strconv"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
	meterv1 "github.com/ztmesh/ztmesh/proto/zt/meter/v1"
)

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
	s.writeHistograms(w, "zt_traffic_request_duration_seconds", "Duration of the HTTP requests and gRPC calls that were not denied.")
	s.writeCounters(w, "zt_traffic_connections_total", "Number of TCP connections.", meterv1.Family_FAMILY_CONNECTIONS)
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

// start appends a name and the labels that all series have.
func (b line) start(name, mesh string, g group) line {
	b = append(append(append(append(b, name...), `{mesh="`...), mesh...), '"')
	b = b.label("caller", g.caller).label("caller_namespace", namespaceOf(g.caller))
	return b.label("service", g.service).label("service_namespace", namespaceOf(g.service)).label("port", g.port)
}

func (b line) label(name, value string) line {
	return append(append(append(append(append(b, ','), name...), `="`...), value...), '"')
}

func (b line) value(n uint64) line {
	return append(strconv.AppendUint(append(b, "} "...), n, 10), '\n')
}
