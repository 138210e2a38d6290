package meter

import (
	"maps"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
	meterv1 "github.com/ztmesh/ztmesh/proto/zt/meter/v1"
)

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
	g := group{l.Caller, l.Service, l.Port, l.Grant}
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
