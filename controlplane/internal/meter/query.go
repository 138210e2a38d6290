package meter

import (
	"cmp"
	"context"
	"errors"
	"io"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	defaultWindow = time.Minute
	defaultRows   = 1000
	// maxPoints limits the points of all rows together. A query that would exceed the limit gets a longer step.
	maxPoints = 100_000
	// clockAllowance is how long a query waits before it includes a slot that has ended, because the slot may not have
	// ended yet by another server's clock.
	clockAllowance = time.Second
	// foundingTime is how long after the first server the other servers of a new cluster may start. A server whose
	// history starts even later may have lost its history, unless it reports that it was added then.
	foundingTime = 10 * time.Minute
)

// Peers provides connections to the other servers.
type Peers interface {
	// Addresses returns the servers' cluster addresses, by server ID.
	Addresses() map[string]string
	Conn(address string) (*grpc.ClientConn, error)
}

// span is the period of a query.
type span struct{ from, until, step slot }

// spanOf returns a period that ends at the given slot, and that the history can resolve. Its step is 0 if the requested
// step is. At the finest resolution, the period consists of whole steps. At other resolutions, the last step is shorter,
// because it would otherwise have to omit the latest traffic.
func spanOf(until, window, step slot) span {
	step = min(step, window)
	t := tiers[0]
	if step > 0 && window.roundUp(step) <= t.window {
		window = window.roundUp(step)
	}
	for _, t = range tiers {
		if window <= t.window {
			break
		}
	}
	return span{(until - window).roundDown(t.resolution), until, step.roundUp(t.resolution)}
}

func slotsIn(d time.Duration) slot { return slot((d + slotLength - 1) / slotLength) }

// Query merges the traffic of all servers. The request's period is ignored, because Query derives the period from the
// window. A limit of 0 selects the default.
//
// A punctual report belongs to the slot in which it arrives. A slot is therefore complete when it has ended, and
// leaving out the current slot is enough to avoid rates that are too low.
func (m *Meter) Query(ctx context.Context, req *ztv1.ReadTrafficRequest, limit int, visible Visible) (*ztv1.GetTrafficResponse, error) {
	return m.query(ctx, req, limit, visible, rows.busiest)
}

// QueryFailing is like Query, but omits the rows with failures last, so that busy edges cannot hide a quiet one that fails.
func (m *Meter) QueryFailing(ctx context.Context, req *ztv1.ReadTrafficRequest, visible Visible) (*ztv1.GetTrafficResponse, error) {
	return m.query(ctx, req, 0, visible, rows.failing)
}

func (m *Meter) query(ctx context.Context, req *ztv1.ReadTrafficRequest, limit int, visible Visible, choose func(rows, int) []*row) (*ztv1.GetTrafficResponse, error) {
	req, limit = proto.CloneOf(req), cmp.Or(limit, defaultRows)
	if req.Query == nil {
		req.Query = &ztv1.TrafficQuery{}
	}
	// An older server rejects the label for subsets, and ignores the filter. Its rows have no subset, so merge can filter them.
	isSubset := func(l ztv1.TrafficLabel) bool { return l == ztv1.TrafficLabel_TRAFFIC_LABEL_SUBSET }
	req.BySubset = req.Query.Subset != nil || slices.ContainsFunc(req.Query.GroupBy, isSubset)
	req.Query.GroupBy = slices.DeleteFunc(req.Query.GroupBy, isSubset)
	until := slotAt(m.cfg.Now().Add(-clockAllowance))
	window, step := slotsIn(cmp.Or(req.Query.Window.AsDuration(), defaultWindow)), slotsIn(req.Query.Step.AsDuration())

	// The first round reads only totals. They determine the period, the rows, and how many points each row can have.
	period := spanOf(until, window, 0)
	totals, err := m.merge(ctx, req, period, m.cfg.Peers.Addresses(), visible)
	if err != nil {
		return nil, err
	}
	start := totals.startOfHistory()
	if start.After(period.from.time()) { // a longer period would lower the rates
		window = max(1, min(window, until-slotAt(start)))
		period = spanOf(until, window, 0)
	}
	top, gaps, servers := choose(totals.rows, limit), totals.gaps, totals.servers
	if step > 0 {
		expected := max(1, narrow(req, totals.rows, top))
		period = spanOf(until, window, max(step, slotsIn(window.duration()/time.Duration(max(1, maxPoints/expected-1)))))
		series, err := m.merge(ctx, req, period, totals.peers, visible)
		if err != nil {
			return nil, err
		}
		top, servers = choose(series.rows, limit), series.servers
		gaps = append(gaps, slices.DeleteFunc(series.gaps, func(gap *ztv1.TrafficGap) bool { return gap.Cause != CauseUnreachable })...)
	}
	from := period.from.time()
	if step == 0 && start.After(from) && start.Before(until.time()) { // only a time series needs a rounded start
		from = start.Truncate(time.Second)
	}
	gaps = slices.DeleteFunc(gaps, func(gap *ztv1.TrafficGap) bool {
		since := gap.Until.AsTime()
		return gap.Cause == CauseHistory && (!since.After(from) || since.Sub(start) < foundingTime || gap.From.AsTime().Equal(since))
	})
	resp := &ztv1.GetTrafficResponse{
		Omitted: uint32(max(0, len(totals.rows)-len(top))), From: timestamppb.New(from), Until: timestamppb.New(until.time()),
		LatencyBoundsSeconds: trafficstats.LatencyBounds[:], Servers: servers, Gaps: summarizeGaps(gaps),
	}
	if period.step > 0 {
		resp.Step = durationpb.New(period.step.duration())
	}
	for _, r := range top {
		resp.Rows = append(resp.Rows, r.toProto())
	}
	return resp, nil
}

// narrow restricts a request to the services of the top rows, if it can. It returns the number of rows that the request
// then selects.
func narrow(req *ztv1.ReadTrafficRequest, all rows, top []*row) (selected int) {
	if len(top) == len(all) || !slices.Contains(req.Query.GroupBy, ztv1.TrafficLabel_TRAFFIC_LABEL_SERVICE) {
		return len(all)
	}
	services := map[string]bool{}
	for _, r := range top {
		services[r.service] = true
	}
	req.Services = slices.Collect(maps.Keys(services))
	for g := range all {
		if services[g.service] {
			selected++
		}
	}
	return selected
}

// merged is the traffic of all servers.
type merged struct {
	rows    rows
	gaps    []*ztv1.TrafficGap
	servers []string          // the IDs of the servers that responded, sorted
	peers   map[string]string // the addresses of the other servers that responded, by ID
}

// startOfHistory returns the start of the longest history.
func (r merged) startOfHistory() (start time.Time) {
	for _, gap := range r.gaps {
		if since := gap.Until.AsTime(); gap.Cause == CauseHistory && (start.IsZero() || since.Before(start)) {
			start = since
		}
	}
	return start
}

// merge reads a period from this server and from the given peers, concurrently.
func (m *Meter) merge(ctx context.Context, req *ztv1.ReadTrafficRequest, period span, peers map[string]string, visible Visible) (merged, error) {
	req.From, req.Until = timestamppb.New(period.from.time()), timestamppb.New(period.until.time())
	if req.Query.Step = nil; period.step > 0 {
		req.Query.Step = durationpb.New(period.step.duration())
	}
	type share struct {
		*ztv1.ReadTrafficResponse
		err error
	}
	var wg sync.WaitGroup
	shares := map[string]*share{}
	for id, address := range peers {
		s := &share{}
		shares[id] = s
		wg.Go(func() { s.ReadTrafficResponse, s.err = m.readPeer(ctx, address, req) })
	}
	own, gaps, err := m.read(ctx, req, visible)
	wg.Wait()
	if err = cmp.Or(err, ctx.Err()); err != nil {
		return merged{}, err
	}
	out := merged{own, gaps, []string{m.cfg.Server}, map[string]string{}}
	for id, s := range shares {
		switch {
		case status.Code(s.err) == codes.Unimplemented:
			out.gaps = append(out.gaps, serverGap(CauseOutdated, id))
		case s.err != nil:
			out.gaps = append(out.gaps, serverGap(CauseUnreachable, id))
		default:
			for _, r := range s.Rows {
				if (selection{ReadTrafficRequest: req}).hasSubset(r.Subset) {
					out.rows.addProto(r)
				}
			}
			out.gaps, out.servers, out.peers[id] = append(out.gaps, s.Gaps...), append(out.servers, id), peers[id]
		}
	}
	slices.Sort(out.servers)
	return out, nil
}

func serverGap(cause, server string) *ztv1.TrafficGap {
	return newGap(gapKey{cause: cause}, server, period{})
}

// readPeer returns the complete response of another server, or an error.
func (m *Meter) readPeer(ctx context.Context, address string, req *ztv1.ReadTrafficRequest) (*ztv1.ReadTrafficResponse, error) {
	conn, err := m.cfg.Peers.Conn(address)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	silence := time.AfterFunc(m.cfg.PeerSilence, cancel)
	defer silence.Stop()
	stream, err := ztv1.NewPeerServiceClient(conn).ReadTraffic(ctx, req)
	if err != nil {
		return nil, err
	}
	all := &ztv1.ReadTrafficResponse{}
	for {
		resp, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return all, nil
		} else if err != nil {
			return nil, err
		}
		silence.Reset(m.cfg.PeerSilence)
		all.Rows, all.Gaps = append(all.Rows, resp.Rows...), append(all.Gaps, resp.Gaps...)
	}
}

// countsPerMessage is the number of rows and points at which a ReadTraffic message is full.
const countsPerMessage = 2000

// Visible reports whether the user on whose behalf a query runs may read an edge.
type Visible func(Labels) bool

// Read sends this server's share of the traffic in several messages. The last message has the gaps.
func (m *Meter) Read(ctx context.Context, req *ztv1.ReadTrafficRequest, visible Visible, send func(*ztv1.ReadTrafficResponse) error) error {
	found, gaps, err := m.read(ctx, req, visible)
	if err != nil {
		return err
	}
	resp, size := &ztv1.ReadTrafficResponse{}, 0
	for _, r := range found {
		resp.Rows = append(resp.Rows, r.toProto())
		if size += 1 + len(r.points); size >= countsPerMessage {
			if err := send(resp); err != nil {
				return err
			}
			resp, size = &ztv1.ReadTrafficResponse{}, 0
		}
	}
	resp.Gaps = gaps
	return send(resp)
}

// selection is the filter of a ReadTrafficRequest.
type selection struct {
	*ztv1.ReadTrafficRequest
	services map[string]bool // empty to select all services
}

func selectionOf(req *ztv1.ReadTrafficRequest) selection {
	s := selection{req, map[string]bool{}}
	for _, service := range req.Services {
		s.services[service] = true
	}
	if service := req.Query.GetService(); len(req.Services) == 0 && service != "" {
		s.services[service] = true
	}
	return s
}

func (s selection) hasEdge(l Labels) bool {
	q := s.Query
	return (len(s.services) == 0 || s.services[l.Service]) && (q.GetCaller() == "" || q.Caller == l.Caller) && (q.GetGrant() == "" || q.Grant == l.Grant) &&
		s.hasSubset(l.Subset) && (q.GetNamespace() == "" || q.Namespace == namespaceOf(l.Caller) || q.Namespace == namespaceOf(l.Service))
}

func (s selection) hasSubset(name string) bool {
	return s.Query == nil || s.Query.Subset == nil || s.Query.GetSubset() == name
}

// hasGapOf reports whether the user may see a workload's gaps, and whether the query is about that workload.
func (s selection) hasGapOf(workload string) bool {
	q, namespace := s.Query, namespaceOf(workload)
	if s.Restricted && !slices.Contains(s.Namespaces, namespace) {
		return false
	}
	return len(s.services) == 0 && q.GetNamespace() == "" || s.services[workload] || q.GetNamespace() == namespace || q.GetCaller() == workload
}

// read returns this server's share of the traffic.
func (m *Meter) read(ctx context.Context, req *ztv1.ReadTrafficRequest, visible Visible) (rows, []*ztv1.TrafficGap, error) {
	if err := m.readers.Acquire(ctx, 1); err != nil {
		return nil, nil, err
	}
	defer m.readers.Release(1)
	selected := selectionOf(req)
	period := span{slotAt(req.From.AsTime()), slotAt(req.Until.AsTime()), slotsIn(req.Query.GetStep().AsDuration())}
	found := rows{}
	for _, e := range m.snapshot(selected, period.from) {
		if err := ctx.Err(); err != nil {
			return nil, nil, err
		}
		if !visible(e.Labels) { // before grouping, so that no sum includes hidden traffic
			continue
		}
		g := groupOf(e.Labels, req.Query.GetGroupBy())
		if req.BySubset {
			g.subset = e.Subset
		}
		found.addHistory(g, e.committed, period)
		found.addHistory(g, e.pending, period)
	}
	return found, m.gapsOf(selected), nil
}

// edgeSnapshot is the state of an edge at one moment.
type edgeSnapshot struct {
	Labels
	committed, pending history
}

func (m *Meter) snapshot(selected selection, from slot) (out []edgeSnapshot) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for l, e := range m.edges.byLabels {
		if selected.hasEdge(l) {
			out = append(out, edgeSnapshot{l, e.historyFrom(from), e.pendingRecords()})
		}
	}
	return out
}

// gapsOf returns this server's gaps in the selected traffic. The start of the history is always among them, even if it
// precedes the period, because only the server that merges all responses can tell whether any traffic is missing. That
// gap is empty if the server was added at that time.
func (m *Meter) gapsOf(selected selection) []*ztv1.TrafficGap {
	from := selected.From.AsTime()
	m.mu.Lock()
	before := period{from, m.since}
	if m.first {
		before.from = m.since
	}
	gaps := append(m.gaps.after(from, m.cfg.Server), newGap(gapKey{cause: CauseHistory}, m.cfg.Server, before))
	for _, id := range m.removed() {
		if left := m.members[id]; left.After(from) {
			gaps = append(gaps, newGap(gapKey{cause: CauseRemoved}, id, period{from, left}))
		}
	}
	m.mu.Unlock()
	for workload := range m.cfg.NotReporting() {
		gaps = append(gaps, newGap(gapKey{CauseNotReporting, workload}, "", period{}))
	}
	return slices.DeleteFunc(gaps, func(gap *ztv1.TrafficGap) bool { return gap.Workload != "" && !selected.hasGapOf(gap.Workload) })
}

// group holds the names of a row or a Prometheus series. The names that do not distinguish rows or series are empty.
type group struct{ caller, service, port, grant, subset string }

func (l Labels) group() group { return group{l.Caller, l.Service, l.Port, l.Grant, l.Subset} }

func groupOf(l Labels, by []ztv1.TrafficLabel) (g group) {
	for _, label := range by {
		switch label {
		case ztv1.TrafficLabel_TRAFFIC_LABEL_CALLER:
			g.caller = l.Caller
		case ztv1.TrafficLabel_TRAFFIC_LABEL_SERVICE:
			g.service = l.Service
		case ztv1.TrafficLabel_TRAFFIC_LABEL_PORT:
			g.port = l.Port
		case ztv1.TrafficLabel_TRAFFIC_LABEL_GRANT:
			g.grant = l.Grant
		case ztv1.TrafficLabel_TRAFFIC_LABEL_UNSPECIFIED, ztv1.TrafficLabel_TRAFFIC_LABEL_SUBSET: // see ReadTrafficRequest.by_subset
		}
	}
	return g
}

func (g group) compare(other group) int {
	return cmp.Or(cmp.Compare(g.service, other.service), cmp.Compare(g.subset, other.subset), cmp.Compare(g.caller, other.caller),
		cmp.Compare(g.port, other.port), cmp.Compare(g.grant, other.grant))
}

// row is a ztv1.TrafficRow that is being summed up.
type row struct {
	group
	total  counts
	points map[slot]*counts // by the start of the step
}

func (r *row) point(at slot) *counts {
	c := r.points[at]
	if c == nil {
		if r.points == nil {
			r.points = map[slot]*counts{}
		}
		c = new(counts)
		r.points[at] = c
	}
	return c
}

func (r *row) toProto() *ztv1.TrafficRow {
	out := &ztv1.TrafficRow{Caller: r.caller, Service: r.service, Port: r.port, Grant: r.grant, Subset: r.subset, Counts: r.total.toProto()}
	for _, at := range slices.Sorted(maps.Keys(r.points)) {
		out.Points = append(out.Points, &ztv1.TrafficPoint{Time: timestamppb.New(at.time()), Counts: r.points[at].toProto()})
	}
	return out
}

// rows sums up traffic by group.
type rows map[group]*row

func (rs rows) row(g group) *row {
	r := rs[g]
	if r == nil {
		r = &row{group: g}
		rs[g] = r
	}
	return r
}

// addHistory adds the records of a period to a row. It creates the row only if there are any.
func (rs rows) addHistory(g group, h history, period span) {
	var sum counts // of consecutive records in the same step
	var start slot
	flush := func() {
		if sum == (counts{}) {
			return
		}
		r := rs.row(g)
		if r.total.add(&sum); period.step > 0 {
			r.point(start).add(&sum)
		}
		sum = counts{}
	}
	for at, encoded := range h.records() {
		if at < period.from || at >= period.until {
			continue
		}
		if period.step > 0 && (at < start || at >= start+period.step) {
			flush()
			start = period.from + (at - period.from).roundDown(period.step)
		}
		sum.addEncoded(encoded)
	}
	flush()
}

// addProto adds a row that a server has computed.
func (rs rows) addProto(p *ztv1.TrafficRow) {
	r := rs.row(group{p.Caller, p.Service, p.Port, p.Grant, p.Subset})
	r.total.addProto(p.Counts)
	for _, point := range p.Points {
		r.point(slotAt(point.Time.AsTime())).addProto(point.Counts)
	}
}

// busiest returns up to limit rows, starting with the row that has the most requests and connections.
func (rs rows) busiest(limit int) []*row {
	all := slices.SortedFunc(maps.Values(rs), func(a, b *row) int {
		if order := cmp.Compare(b.total.requests()+b.total.connections(), a.total.requests()+a.total.connections()); order != 0 {
			return order
		}
		return a.compare(b.group)
	})
	return all[:min(len(all), limit)]
}

// failing returns up to limit rows, sorted by their edge's share of failed or denied calls. The other rows of a failing caller
// come next, because the successful calls to a Service are counted under its workloads.
func (rs rows) failing(limit int) []*row {
	type share struct{ bad, all float64 }
	ofEdge, failingCallers := map[[2]string]share{}, map[string]float64{}
	for _, r := range rs {
		c, s := &r.total, ofEdge[[2]string{r.caller, r.service}]
		s.bad += float64(c[serverErrors] + c[failedConnections] + c[incomplete] + c[deniedRequests] + c[deniedConnections])
		s.all += float64(c.requests() + c.connections() + c[incomplete])
		if ofEdge[[2]string{r.caller, r.service}] = s; s.bad > 0 {
			failingCallers[r.caller] = 1
		}
	}
	rate := func(r *row) float64 {
		s := ofEdge[[2]string{r.caller, r.service}]
		return s.bad/max(s.all, 1) + failingCallers[r.caller]
	}
	all := rs.busiest(len(rs))
	slices.SortStableFunc(all, func(a, b *row) int { return cmp.Compare(rate(b), rate(a)) })
	return all[:min(len(all), limit)]
}
