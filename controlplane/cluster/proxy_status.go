package cluster

import (
	"context"
	"iter"
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// peer represents another server. The fields below the "stop" field are guarded by Cluster.mu.
type peer struct {
	address string
	wake    chan struct{} // ends the pause after a failure; capacity 1
	stop    context.CancelFunc

	reachable  bool
	diskFull   bool
	revision   uint64                     // the revision that the peer serves
	proxies    map[string]*ztv1.HeldProxy // the proxies connected to the peer, by instance
	cuts       map[CutKey]*ztv1.HeldCuts
	newestHash *ztv1.StateHash      // state hash from the peer's latest proxy status message; nil if unknown
	report     *report              // the latest report, which is never modified; nil until the first report arrives
	departed   map[string]departure // by instance
	swept      time.Time            // when the old departures were last dropped
}

// A departure records that a proxy has left a peer, or that the peer has stopped reporting.
type departure struct {
	revision uint64 // of the peer
	at       time.Time
}

// departureMemory is how long a departure is remembered at least. It exceeds the time that any update takes.
const departureMemory = 10 * time.Minute

// depart records the departure of some proxies at the peer's current revision. The caller must hold Cluster.mu.
func (p *peer) depart(instances iter.Seq[string], now time.Time) {
	if now.Sub(p.swept) > departureMemory {
		old := p.departed
		p.departed, p.swept = map[string]departure{}, now
		for i, d := range old {
			if now.Sub(d.at) <= departureMemory {
				p.departed[i] = d
			}
		}
	}
	for i := range instances {
		p.departed[i] = departure{p.revision, now}
	}
}

// ProxyRevision returns the newest revision that a peer is known to have served while an instance's proxy was connected to
// it. It returns 0 if the proxy has not been connected to a peer recently.
func (c *Cluster) ProxyRevision(instance string) (revision uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, p := range c.peers {
		if p.proxies[instance] != nil {
			revision = max(revision, p.revision)
		}
		revision = max(revision, p.departed[instance].revision)
	}
	return revision
}

// watchProxies subscribes to a peer's proxy status, and reconnects after errors until ctx is canceled.
func (c *Cluster) watchProxies(ctx context.Context, id string, p *peer) {
	const pause = 500 * time.Millisecond
	for ctx.Err() == nil {
		conn, err := c.Conn(p.address)
		if err == nil {
			err = c.receiveProxies(ctx, conn, p)
		}
		if ctx.Err() != nil {
			return
		}
		if next, _ := c.Conn(p.address); next != conn {
			continue // the stream used a retired connection, so its end does not show that the peer is unreachable
		}
		c.mu.Lock()
		wasReachable := p.reachable
		p.depart(maps.Keys(p.proxies), time.Now())
		p.reachable, p.proxies, p.newestHash = false, nil, nil
		c.mu.Unlock()
		if wasReachable {
			c.cfg.Logger.Warn("server out of reach", "server", id, "address", p.address, "error", err)
			c.Changed.Send()
		}
		_ = wait.SleepUnless(ctx, pause, p.wake) // the loop checks ctx
	}
}

// receiveProxies receives messages about a peer's proxies until the stream fails.
func (c *Cluster) receiveProxies(ctx context.Context, conn *grpc.ClientConn, p *peer) error {
	stream, err := ztv1.NewPeerServiceClient(conn).WatchProxies(ctx, &ztv1.WatchProxiesRequest{Deltas: true})
	if err != nil {
		return err
	}
	for reported := false; ; reported = true {
		m, err := stream.Recv()
		if err != nil {
			if reported && c.OnPeerLost != nil {
				c.OnPeerLost(p.address)
			}
			return err
		}
		if c.OnClaims != nil {
			c.OnClaims(p.address, m.Claims)
		}
		c.mu.Lock()
		p.reachable, p.revision, p.diskFull = true, m.Revision, m.DiskFull
		if m.HashKind == state.HashKind {
			p.newestHash = m.State
		}
		changed, connected := p.updateProxies(m)
		c.mu.Unlock()
		c.OnProxyChange(changed, connected)
		c.Changed.Send()
	}
}

// updateProxies applies a peer's proxy status message. It returns the affected instances and, separately,
// those that have just connected to the peer. The caller must hold Cluster.mu.
func (p *peer) updateProxies(m *ztv1.WatchProxiesResponse) (changed, connected []string) {
	now := time.Now()
	p.depart(slices.Values(m.Gone), now)
	if !m.Delta || p.proxies == nil {
		p.depart(maps.Keys(p.proxies), now)
		p.proxies, p.cuts = make(map[string]*ztv1.HeldProxy, len(m.Held)), map[CutKey]*ztv1.HeldCuts{}
	}
	for _, c := range m.Cuts {
		if len(c.GetEpisodes()) > 0 {
			p.cuts[CutKey{c.Instance, c.Caller, c.Port}] = c
		}
	}
	if len(p.cuts) > MaxCuts {
		dropOldest(p.cuts, MaxCuts*3/4)
	}
	for _, h := range m.Held {
		i := h.GetProxy().GetInstance()
		if i == "" {
			continue
		}
		if p.proxies[i] == nil {
			connected = append(connected, i)
		}
		p.proxies[i] = h
		changed = append(changed, i)
	}
	for _, i := range m.Gone {
		delete(p.proxies, i)
	}
	return append(changed, m.Gone...), connected
}

// ProxyStatus returns the status of an instance's proxy, as reported by a peer, along with that peer's
// revision. If several peers report the proxy, ProxyStatus uses the peer to which the proxy connected most
// recently. It returns nil if the proxy is not connected to any reachable peer.
func (c *Cluster) ProxyStatus(instance string) (h *ztv1.HeldProxy, revision uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, p := range c.peers {
		if o := p.proxies[instance]; o != nil && (h == nil || NewerStream(o, h)) {
			h, revision = o, p.revision
		}
	}
	return h, revision
}

// NewerStream reports whether the first status describes a newer stream than the second status. Both statuses
// must describe the same proxy.
func NewerStream(a, b *ztv1.HeldProxy) bool {
	return a.Proxy.GetConnectedSince().AsTime().After(b.Proxy.GetConnectedSince().AsTime())
}

// Connected returns the instances whose proxies are connected to a peer.
func (c *Cluster) Connected() map[string]bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	out := map[string]bool{}
	for _, p := range c.peers {
		for i := range p.proxies {
			out[i] = true
		}
	}
	return out
}

// Unreachable returns the sorted IDs of the peers that cannot be reached.
func (c *Cluster) Unreachable() (ids []string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for id, p := range c.peers {
		if !p.reachable {
			ids = append(ids, id)
		}
	}
	slices.Sort(ids)
	return ids
}

// Addresses returns the peers' cluster addresses, by server ID.
func (c *Cluster) Addresses() map[string]string {
	c.mu.Lock()
	defer c.mu.Unlock()
	out := make(map[string]string, len(c.peers))
	for id, p := range c.peers {
		out[id] = p.address
	}
	return out
}

// MaxCuts limits the total number of terminated-connection reports held for all callers, ports and instances.
const MaxCuts = 10_000

// CutKey identifies a caller's connections to one port of an instance.
type CutKey struct{ Instance, Caller, Port string }

// Cuts returns the peers' reports of terminated connections for k.
func (c *Cluster) Cuts(k CutKey) (out []*ztv1.HeldCuts) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, p := range c.peers {
		if h := p.cuts[k]; h != nil {
			out = append(out, h)
		}
	}
	return out
}

// dropOldest drops the oldest reports of terminated connections until only the given number remain. This
// server must prune its own copies, because peers do not announce which reports they have dropped.
func dropOldest(cuts map[CutKey]*ztv1.HeldCuts, keep int) {
	reported := func(k CutKey) time.Time {
		e := cuts[k].Episodes
		return e[len(e)-1].GetHeard().AsTime()
	}
	oldest := slices.SortedFunc(maps.Keys(cuts), func(a, b CutKey) int { return reported(a).Compare(reported(b)) })
	for _, k := range oldest[:max(0, len(oldest)-keep)] {
		delete(cuts, k)
	}
}
