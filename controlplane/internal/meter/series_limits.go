package meter

import (
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Limits bounds the memory of a Meter. An edge counts against the workload whose proxies report it.
type Limits struct {
	WorkloadEdges, NamespaceEdges int
	// Edges limits the edges of all namespaces. A namespace with fewer than ReservedEdges edges is exempt, so that other
	// namespaces cannot crowd it out.
	Edges, ReservedEdges int
	// HistoryBytes limits the size of all histories. At the limit, the namespaces with the most history lose their oldest
	// records.
	HistoryBytes int
}

var defaultLimits = Limits{WorkloadEdges: 5_000, NamespaceEdges: 20_000, Edges: 50_000, ReservedEdges: 500, HistoryBytes: 128 << 20}

// edge holds the traffic that has the same labels.
type edge struct {
	Labels
	id uint64 // identifies the edge in the journal

	// checked is when the spec last confirmed the labels. For the caller's proxy, the check is stricter for traffic that
	// was not denied, so the array has one time for each case. See checkedFor.
	checked [2]time.Time
	// The counts that have not been committed yet.
	pending []slotCounts
	results []resultCount

	history history // writers hold both of the Meter's locks, and readers hold either one
	// The first oldSize bytes of the history precede the slot oldUntil, so queries for short windows can skip them. The
	// fields are guarded like the history.
	oldSize  int
	oldUntil slot
	saved    bool // whether the journal has the labels; guarded by Meter.committing
}

type slotCounts struct {
	at slot
	counts
}

// result distinguishes the requests of an edge in Prometheus.
type result struct {
	outcome trafficstats.Outcome
	code    int16 // an HTTP status, 0 for no response, or otherCode
	grpc    int16 // a gRPC status or noGRPC
}

const (
	otherCode = -1 // replaces the statuses of a result that exceeds maxResults
	noGRPC    = -1
	// maxResults limits the distinct results between two workloads, because an application chooses its statuses freely.
	maxResults = 32
)

type resultCount struct {
	result
	count uint64
}

func resultOf(s *ztv1.TrafficSample, outcome trafficstats.Outcome) result {
	r := result{outcome, int16(s.Status), noGRPC}
	if s.Status != 0 && (s.Status < 100 || s.Status > 599) {
		r.code = otherCode
	}
	if s.GrpcStatus != nil {
		r.grpc = int16(*s.GrpcStatus)
		if *s.GrpcStatus > trafficstats.MaxGRPCStatus {
			r.grpc = 2 // UNKNOWN, as in gRPC clients
		}
	}
	return r
}

// withoutStatus returns the result that replaces r if r exceeds maxResults.
func (r result) withoutStatus() result { return result{r.outcome, otherCode, noGRPC} }

// checkedFor returns the element of e.checked that applies to a sample.
func (e *edge) checkedFor(s *ztv1.TrafficSample) *time.Time {
	if s.Outbound && s.Denied {
		return &e.checked[1]
	}
	return &e.checked[0]
}

// edgeTable holds the edges of a Meter.
type edgeTable struct {
	limits      Limits
	byLabels    map[Labels]*edge
	dirty       []*edge // the edges that have pending counts
	ofWorkload  map[string]int
	ofNamespace map[string]int
	lastID      uint64
}

func newEdgeTable(limits Limits) edgeTable {
	return edgeTable{limits: limits, byLabels: map[Labels]*edge{}, ofWorkload: map[string]int{}, ofNamespace: map[string]int{}}
}

// hasRoom reports whether the limits allow an edge with the given labels. Anonymous edges are always allowed, because
// each workload has at most four.
func (t *edgeTable) hasRoom(l Labels) bool {
	if t.byLabels[l] != nil || l == l.anonymous() {
		return true
	}
	used := t.ofNamespace[namespaceOf(l.reporter())]
	return t.ofWorkload[l.reporter()] < t.limits.WorkloadEdges && used < t.limits.NamespaceEdges &&
		(len(t.byLabels) < t.limits.Edges || used < t.limits.ReservedEdges)
}

// edge returns the edge with the given labels, which it creates if necessary.
func (t *edgeTable) edge(l Labels) *edge {
	if e := t.byLabels[l]; e != nil {
		return e
	}
	for _, label := range []*string{&l.Caller, &l.Service, &l.Port, &l.Grant, &l.Subset} {
		*label = strings.Clone(*label) // a substring would keep the rest of its string in memory
	}
	t.lastID++
	e := &edge{Labels: l, id: t.lastID}
	t.byLabels[l] = e
	t.account(l, 1)
	return e
}

func (t *edgeTable) remove(e *edge) {
	delete(t.byLabels, e.Labels)
	t.account(e.Labels, -1)
}

func (t *edgeTable) account(l Labels, n int) {
	adjust := func(usage map[string]int, name string) {
		if usage[name] += n; usage[name] == 0 {
			delete(usage, name)
		}
	}
	adjust(t.ofWorkload, l.reporter())
	adjust(t.ofNamespace, namespaceOf(l.reporter()))
}

// add adds a plausible sample to an edge's pending counts.
func (t *edgeTable) add(e *edge, at slot, s *ztv1.TrafficSample) {
	if len(e.pending) == 0 {
		t.dirty = append(t.dirty, e)
	}
	i := len(e.pending) - 1
	for i >= 0 && e.pending[i].at != at {
		i--
	}
	if i < 0 {
		i, e.pending = len(e.pending), append(e.pending, slotCounts{at: at})
	}
	outcome := trafficstats.OutcomeOf(s)
	e.pending[i].addSample(s, outcome)
	if !s.Tcp && s.Count > 0 {
		e.addResult(resultOf(s, outcome), s.Count)
	}
}

func (e *edge) addResult(r result, count uint64) {
	switch i := slices.IndexFunc(e.results, func(c resultCount) bool { return c.result == r }); {
	case i >= 0:
		e.results[i].count += count
	case len(e.results) >= maxResults && r != r.withoutStatus():
		e.addResult(r.withoutStatus(), count)
	default:
		e.results = append(e.results, resultCount{r, count})
	}
}

// historyFrom returns a part of the history that has all records from a slot on.
func (e *edge) historyFrom(from slot) history {
	if from >= e.oldUntil {
		return e.history[e.oldSize:]
	}
	return e.history
}

// pendingRecords returns the counts that have not been committed yet.
func (e *edge) pendingRecords() (h history) {
	for i := range e.pending {
		if p := &e.pending[i]; p.counts != (counts{}) {
			h = h.with(p.at, &p.counts)
		}
	}
	return h
}
