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
	// history starts even later may have replaced a server or lost its disk.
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
	req, limit = proto.CloneOf(req), cmp.Or(limit, defaultRows)
	if req.Query == nil {
		req.Query = &ztv1.TrafficQuery{}
	}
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
	top, gaps, servers := totals.rows.busiest(limit), totals.gaps, totals.servers
	if step > 0 {
		expected := max(1, narrow(req, totals.rows, top))
		period = spanOf(until, window, max(step, slotsIn(window.duration()/time.Duration(max(1, maxPoints/expected-1)))))
		series, err := m.merge(ctx, req, period, totals.peers, visible)
		if err != nil {
			return nil, err
		}
		top, servers = series.rows.busiest(limit), series.servers
		gaps = append(gaps, slices.DeleteFunc(series.gaps, func(gap *ztv1.TrafficGap) bool { return gap.Cause != CauseUnreachable })...)
	}
	from := period.from.time()
	if step == 0 && start.After(from) && start.Before(until.time()) { // only a time series needs a rounded start
		from = start.Truncate(time.Second)
	}
	gaps = slices.DeleteFunc(gaps, func(gap *ztv1.TrafficGap) bool {
		since := gap.Until.AsTime()
		return gap.Cause == CauseHistory && (!since.After(from) || since.Sub(start) < foundingTime)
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
				out.rows.addProto(r)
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
