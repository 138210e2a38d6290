package cluster

import (
	"context"
	"crypto/tls"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/internal/util/broadcast"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store"
	"github.com/ztmesh/ztmesh/store/state"
)

// Config configures a Cluster.
type Config struct {
	Self    string // this server's ID
	Version string // this program's version
	Store   *store.Store
	TLS     *tls.Config // for connections to the other servers' cluster ports
	// WrapCredentials, if set, wraps the transport credentials of those connections.
	WrapCredentials func(credentials.TransportCredentials) credentials.TransportCredentials
	// CredentialsVersion, if set, returns a value that changes whenever this server's certificate or the
	// cluster's roots change. Calls that start after a change use new connections.
	CredentialsVersion func() string
	// Check is how often this server requests a report from each peer.
	Check  time.Duration
	Logger *slog.Logger
	Now    func() time.Time
}

// Cluster tracks the other servers (peers) and changes the cluster's membership. It implements api.Cluster.
type Cluster struct {
	cfg Config
	// Changed is signaled whenever a peer's report or this server's own report changes.
	Changed *broadcast.Signal
	// MaybeAlive, if set, returns the latest time at which a member may have been running although it did not
	// respond to Raft. The autopilot does not count the member as dead before that time.
	MaybeAlive func(id string) time.Time
	// OnProxyChange is called when a peer reports on its proxies. The "changed" argument lists the instances
	// whose status changed. The "connected" argument lists the instances that have just connected to the
	// peer. OnProxyChange must be set before Run is called.
	OnProxyChange func(changed, connected []string)
	// OnClaims is called with the instance claims in each report from a peer, and OnPeerLost is called when the
	// reports of a peer stop. Both identify the peer by its cluster address. They are optional, and must be
	// set before Run is called.
	OnClaims   func(peer string, claims []*ztv1.InstanceClaims)
	OnPeerLost func(peer string)
	// SPIRE returns the status of synchronizing SPIRE's registration entries with the spec, or nil if this
	// server is not the leader. The field must be set before Run is called.
	SPIRE    func() *ztv1.SPIREStatus
	diskFull atomic.Bool // the value that this server reports to its peers

	mu           sync.Mutex                       // guards the fields below; never held while calling other packages
	conns        map[string]*grpc.ClientConn      // by address; nil after this server stops
	connsVersion string                           // the CredentialsVersion of conns
	connsSince   time.Time                        // when conns was last emptied
	retired      map[*grpc.ClientConn]*time.Timer // replaced connections, and the timers that close them
	peers        map[string]*peer                 // by server ID
	differing    map[string]bool                  // servers whose state has diverged or may have diverged; see WatchHashes
}

// New returns a Cluster.
func New(cfg Config) *Cluster {
	return &Cluster{
		cfg: cfg, Changed: broadcast.New(), peers: map[string]*peer{},
		conns: map[string]*grpc.ClientConn{}, connsSince: time.Now(), retired: map[*grpc.ClientConn]*time.Timer{},
	}
}

// Run tracks the cluster's membership and monitors every peer until ctx is canceled.
func (c *Cluster) Run(ctx context.Context) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	defer c.close()
	return c.cfg.Store.Watch(ctx, func(st *state.State, changed state.Changes) error {
		if !changed.Servers && len(c.peers) > 0 {
			return nil
		}
		addresses := map[string]string{}
		for s := range st.Servers() {
			if s.Id != c.cfg.Self && s.ClusterAddress != "" {
				addresses[s.Id] = s.ClusterAddress
			}
		}
		c.mu.Lock()
		defer c.mu.Unlock()
		for id, p := range c.peers {
			if addresses[id] != p.address {
				p.stop()
				delete(c.peers, id)
			}
		}
		for id, address := range addresses {
			if c.peers[id] == nil {
				ctx, stop := context.WithCancel(ctx)
				p := &peer{address: address, stop: stop, wake: make(chan struct{}, 1)}
				c.peers[id] = p
				wg.Go(func() { c.watchProxies(ctx, id, p) })
				wg.Go(func() { c.pollReports(ctx, id, p) })
			}
		}
		return nil
	})
}

// LeaderConn implements api.Cluster.
func (c *Cluster) LeaderConn() (grpc.ClientConnInterface, error) {
	id, address := c.cfg.Store.Leader()
	if id == "" || id == c.cfg.Self {
		return nil, apierr.ErrNoLeader
	}
	return c.Conn(address)
}

// Server returns the record of a member.
func (c *Cluster) Server(id string) (*logv1.Server, bool) { return c.cfg.Store.State().Server(id) }

// Heard implements api.Cluster.
func (c *Cluster) Heard(id string, format uint32) { c.cfg.Store.Heard(id, format) }

// Lowest implements api.Cluster.
func (c *Cluster) Lowest() uint32 { return c.cfg.Store.Lowest() }

// Readable implements api.Cluster.
func (c *Cluster) Readable(f state.Feature) error { return c.cfg.Store.Readable(f) }
