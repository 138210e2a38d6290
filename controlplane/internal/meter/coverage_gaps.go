package meter

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/internal/manual"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// These constants are the values of TrafficGap.cause.
const (
	CauseUnreachable  = "unreachable"
	CauseOutdated     = "outdated"
	CauseRestart      = "restart"
	CauseHistory      = "history"
	CauseRemoved      = "removed"
	CauseLimit        = "limit"
	CauseNotReporting = "not-reporting"
)

const (
	// gapSpacing is the distance below which two gaps are stored as one, which bounds their number.
	gapSpacing = 10 * time.Minute
	// maxWorkloadGaps limits how many workloads a response names for one cause.
	maxWorkloadGaps = 100
	// maxRemoved is the number of former servers beyond which a Meter forgets the oldest.
	maxRemoved = 16
)

// gapKey identifies the gaps that have the same cause and workload. The workload is empty for a gap of the server.
type gapKey struct{ cause, workload string }

type period struct{ from, until time.Time }

// gapTable holds the periods for which this server's history is incomplete.
type gapTable struct {
	periods map[gapKey][]period // oldest first
	dirty   map[gapKey]bool     // the keys whose periods have changed since the last commit
}

func (t *gapTable) add(k gapKey, p period) {
	t.dirty[k] = true
	all := t.periods[k]
	if n := len(all); n > 0 && p.from.Sub(all[n-1].until) < gapSpacing {
		all[n-1] = all[n-1].join(p)
		return
	}
	t.periods[k] = append(all, p)
}

func (p period) join(other period) period {
	if other.from.Before(p.from) {
		p.from = other.from
	}
	if other.until.After(p.until) {
		p.until = other.until
	}
	return p
}

// dropBefore forgets the periods that ended before a time.
func (t *gapTable) dropBefore(oldest time.Time) {
	for k, all := range t.periods {
		if t.periods[k] = slices.DeleteFunc(all, func(p period) bool { return p.until.Before(oldest) }); len(t.periods[k]) == 0 {
			delete(t.periods, k)
		}
	}
}

// after returns the gaps that end after a time. It returns at most one gap for each cause and workload.
func (t *gapTable) after(from time.Time, server string) (out []*ztv1.TrafficGap) {
	for k, all := range t.periods {
		i := slices.IndexFunc(all, func(p period) bool { return p.until.After(from) })
		if i < 0 {
			continue
		}
		p := all[i].join(all[len(all)-1])
		if p.from.Before(from) {
			p.from = from
		}
		out = append(out, newGap(k, server, p))
	}
	return out
}

// noteMembers updates the times at which the servers were last known to be members.
func (m *Meter) noteMembers(now time.Time) {
	if m.cfg.Members == nil {
		return
	}
	present := m.cfg.Members()
	if present == nil {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.present = present
	for _, id := range present {
		m.members[id] = now
	}
	if removed := m.removed(); len(removed) > maxRemoved {
		delete(m.members, removed[0])
	}
}

// removed returns the servers that have left the cluster, in the order in which they left. The caller must hold m.mu.
func (m *Meter) removed() (ids []string) {
	for id := range m.members {
		if m.present != nil && !slices.Contains(m.present, id) {
			ids = append(ids, id)
		}
	}
	slices.SortFunc(ids, func(a, b string) int { return m.members[a].Compare(m.members[b]) })
	return ids
}

// LastRemoval returns approximately when a server last left the cluster, or the zero time if none is known to have left.
func (m *Meter) LastRemoval() time.Time {
	m.mu.Lock()
	defer m.mu.Unlock()
	if removed := m.removed(); removed != nil {
		return m.members[removed[len(removed)-1]]
	}
	return time.Time{}
}

// newGap returns a gap with its message. The period may be zero.
func newGap(k gapKey, server string, p period) *ztv1.TrafficGap {
	gap := &ztv1.TrafficGap{Cause: k.cause, Server: server, Workload: k.workload}
	if !p.until.IsZero() {
		gap.From, gap.Until = timestamppb.New(p.from), timestamppb.New(p.until)
	}
	server = phrase.Truncate(server, 8, "")
	switch k.cause {
	case CauseUnreachable:
		gap.Message = fmt.Sprintf("Server %s did not respond, so the traffic that proxies reported to it is missing. Check the server with \"ztctl members list\".", server)
	case CauseOutdated:
		gap.Message = fmt.Sprintf("Server %s runs an older version that keeps no traffic metrics. Upgrade the server.", server)
	case CauseRestart:
		gap.Message = fmt.Sprintf("Server %s stopped unexpectedly, and may have lost the last reports that it received before it stopped.", server)
	case CauseHistory:
		gap.Message = fmt.Sprintf("Server %s has traffic history only since %s. If it has lost its history, some earlier traffic is missing.",
			server, p.until.UTC().Format(time.RFC3339))
	case CauseRemoved:
		gap.Message = fmt.Sprintf("Server %s left the cluster at about %s, so the traffic that proxies had reported to it is missing.",
			server, p.until.UTC().Format(time.RFC3339))
	case CauseLimit:
		gap.Message = fmt.Sprintf("%s exceeded a limit on traffic metrics, so some of its traffic is missing or has the label \"unknown\". "+
			"The limits are listed in "+manual.URL("docs/reference/metrics.md")+".", k.workload)
	case CauseNotReporting:
		gap.Message = fmt.Sprintf("Some proxies of %s do not count their traffic. Upgrade and restart their agents. "+
			"For a proxy without an agent, write a new bootstrap and restart the proxy.", k.workload)
	}
	return gap
}

// summarizeGaps sorts the gaps of all servers and removes duplicates. If many workloads have gaps with the same cause,
// one gap stands for those beyond maxWorkloadGaps.
func summarizeGaps(gaps []*ztv1.TrafficGap) (out []*ztv1.TrafficGap) {
	compare := func(a, b *ztv1.TrafficGap) int {
		return cmp.Or(cmp.Compare(a.Cause, b.Cause), cmp.Compare(a.Workload, b.Workload), cmp.Compare(a.Server, b.Server))
	}
	slices.SortFunc(gaps, compare)
	named := map[string]int{} // by cause
	for _, gap := range slices.CompactFunc(gaps, func(a, b *ztv1.TrafficGap) bool { return compare(a, b) == 0 }) {
		if gap.Workload != "" {
			named[gap.Cause]++
		}
		switch n := named[gap.Cause]; {
		case n <= maxWorkloadGaps:
			out = append(out, gap)
		case n == maxWorkloadGaps+1:
			out = append(out, &ztv1.TrafficGap{Cause: gap.Cause, Message: "More workloads have gaps with this cause. Select a namespace or a service to see them."})
		}
	}
	return out
}
