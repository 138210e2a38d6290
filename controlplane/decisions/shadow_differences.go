package decisions

import (
	"cmp"
	"slices"
	"strings"
	"sync"
	"time"
	"unicode"
	"unicode/utf8"

	"google.golang.org/protobuf/types/known/timestamppb"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Limits on the reports that a Receiver holds in memory.
const (
	// MaxCounters limits the number of distinct shadow differences that are counted.
	MaxCounters = 4096
	// MaxCountersPerWorkload limits the number of counters for one workload's proxies, so that a misbehaving
	// workload cannot crowd out other workloads.
	MaxCountersPerWorkload = 1024
	// MaxPath is the maximum length of a path, in bytes. MaxText is the maximum length of every other string.
	MaxPath = 256
	MaxText = 512
)

// Difference describes requests whose verdict a shadow policy would change.
type Difference struct {
	Service, Port string // the destination, such as "shop/orders" and "http"
	Caller        string // SPIFFE ID
	Method, Path  string // Path excludes the query string
	Allowed       bool
	Reason        string // such as "grant:shop/a" or "default-deny"
	WouldAllow    bool
	WouldReason   string
}

// bounded returns a copy of d whose strings are truncated and printable.
func (d Difference) bounded() Difference {
	d.Path, _, _ = strings.Cut(d.Path, "?")
	d.Path = truncate(d.Path, MaxPath)
	for _, s := range []*string{&d.Service, &d.Port, &d.Caller, &d.Method, &d.Reason, &d.WouldReason} {
		*s = truncate(*s, MaxText)
	}
	return d
}

// truncate shortens s to at most limit bytes without splitting a character, and replaces characters that are
// unsafe in logs and terminals.
func truncate(s string, limit int) string {
	if len(s) > limit {
		for limit > 0 && !utf8.RuneStart(s[limit]) {
			limit--
		}
		s = s[:limit]
	}
	if isPrintableASCII(s) {
		return strings.Clone(s) // a substring would keep the whole message in memory
	}
	return strings.Map(func(r rune) rune {
		if r == utf8.RuneError || !unicode.IsPrint(r) {
			return '?' // one byte, so the result never grows
		}
		return r
	}, s)
}

func isPrintableASCII(s string) bool {
	for i := range len(s) {
		if s[i] < ' ' || s[i] > '~' {
			return false
		}
	}
	return true
}

// counter counts the reports of one Difference.
type counter struct {
	count       uint64
	first, last time.Time
}

// counters holds the shadow differences that proxies have reported to this server.
type counters struct {
	mu          sync.Mutex // guards the fields below
	byKey       map[counterKey]*counter
	perWorkload map[string]int // number of counters reported by the proxies of each workload
	usage       usage
	dropped     uint64
}

// counterKey identifies a counter. It combines a shadow difference with the workload whose proxies reported
// the difference.
type counterKey struct {
	workload string
	Difference
}

func newCounters() *counters {
	return &counters{byKey: map[counterKey]*counter{}, perWorkload: map[string]int{}, usage: usage{}}
}

// add counts one occurrence of a shadow difference. Each distinct difference has its own counter. add returns
// false, and drops the occurrence, if the difference is new and there is no room for its counter.
func (c *counters) add(workload string, d Difference, now time.Time) bool {
	k := counterKey{workload, d.bounded()}
	c.mu.Lock()
	defer c.mu.Unlock()
	n := c.byKey[k]
	if n == nil {
		if c.perWorkload[workload] >= MaxCountersPerWorkload || len(c.byKey) >= MaxCounters && !c.makeRoom(workload) {
			c.dropped++
			return false
		}
		n = &counter{first: now}
		c.byKey[k] = n
		c.perWorkload[workload]++
		c.usage.add(workload, 1)
	}
	n.count++
	n.last = now
	return true
}

// makeRoom drops the older half of the counters of a namespace that crowds out a workload. It returns false if
// there is no such namespace. The caller must hold mu.
func (c *counters) makeRoom(workload string) bool {
	namespace, ok := c.usage.crowdsOut(workload)
	if !ok {
		return false
	}
	var keys []counterKey
	for k := range c.byKey {
		if namespaceOf(k.workload) == namespace {
			keys = append(keys, k)
		}
	}
	for _, k := range olderHalf(keys, func(k counterKey) time.Time { return c.byKey[k].last }) {
		c.dropped += c.byKey[k].count
		delete(c.byKey, k)
		c.usage.add(k.workload, -1)
		if c.perWorkload[k.workload]--; c.perWorkload[k.workload] == 0 {
			delete(c.perWorkload, k.workload)
		}
	}
	return true
}

// drop counts n discarded reports.
func (c *counters) drop(n int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.dropped += uint64(n)
}

// forget discards the differences that a workload's proxies reported.
func (c *counters) forget(workload string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.perWorkload[workload] == 0 {
		return
	}
	for k := range c.byKey {
		if k.workload == workload {
			delete(c.byKey, k)
		}
	}
	c.usage.add(workload, -c.perWorkload[workload])
	delete(c.perWorkload, workload)
}

func (c *counters) list() (out []*ztv1.ShadowDifference, dropped uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	out = make([]*ztv1.ShadowDifference, 0, len(c.byKey))
	for k, n := range c.byKey {
		out = append(out, &ztv1.ShadowDifference{
			Service: k.Service, Port: k.Port, Caller: k.Caller, Method: k.Method, Path: k.Path,
			Allowed: k.Allowed, Reason: k.Reason, WouldAllow: k.WouldAllow, WouldReason: k.WouldReason,
			Count: n.count, First: timestamppb.New(n.first), Last: timestamppb.New(n.last),
		})
	}
	sortDifferences(out)
	return out, c.dropped
}

// sortDifferences sorts by count in descending order, and breaks ties deterministically.
func sortDifferences(all []*ztv1.ShadowDifference) {
	slices.SortFunc(all, func(a, b *ztv1.ShadowDifference) int {
		return cmp.Or(cmp.Compare(b.Count, a.Count), compareDifferences(a, b))
	})
}

func compareDifferences(a, b *ztv1.ShadowDifference) int {
	return cmp.Or(
		cmp.Compare(a.Service, b.Service), cmp.Compare(a.Port, b.Port), cmp.Compare(a.Caller, b.Caller),
		cmp.Compare(a.Method, b.Method), cmp.Compare(a.Path, b.Path), cmp.Compare(a.Reason, b.Reason),
		cmp.Compare(a.WouldReason, b.WouldReason), compareBool(a.Allowed, b.Allowed), compareBool(a.WouldAllow, b.WouldAllow),
	)
}

func compareBool(a, b bool) int {
	switch {
	case a == b:
		return 0
	case a:
		return 1
	}
	return -1
}

// MergeDifferences merges the lists of shadow differences from several servers. It sums the counts of equal
// differences and sorts the result by count. It may modify the input messages.
func MergeDifferences(lists ...[]*ztv1.ShadowDifference) []*ztv1.ShadowDifference {
	all := merge(lists, compareDifferences, func(sum, d *ztv1.ShadowDifference) {
		sum.Count += d.Count
		if d.First.AsTime().Before(sum.First.AsTime()) {
			sum.First = d.First
		}
		if d.Last.AsTime().After(sum.Last.AsTime()) {
			sum.Last = d.Last
		}
	})
	sortDifferences(all)
	return all
}

// merge concatenates and sorts the lists. It combines items that compare as equal by calling the "add"
// function.
func merge[T any](lists [][]T, compare func(a, b T) int, add func(sum, item T)) []T {
	all := slices.Concat(lists...)
	slices.SortStableFunc(all, compare)
	out := all[:0]
	for _, item := range all {
		if n := len(out); n > 0 && compare(out[n-1], item) == 0 {
			add(out[n-1], item)
		} else {
			out = append(out, item)
		}
	}
	return out
}
