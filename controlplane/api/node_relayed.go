package api

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"time"

	"google.golang.org/grpc/credentials"

	"github.com/ztmesh/ztmesh/controlplane/internal/networks"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/noderelay"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// AcceptRelayed wraps the credentials of the node port, so that they accept the connections that network gateways relay.
func (s *Server) AcceptRelayed(c credentials.TransportCredentials) credentials.TransportCredentials {
	return &relayedCredentials{c, s}
}

type relayedCredentials struct {
	credentials.TransportCredentials
	server *Server
}

func (r *relayedCredentials) Clone() credentials.TransportCredentials {
	return &relayedCredentials{r.TransportCredentials.Clone(), r.server}
}

// ServerHandshake runs a second handshake inside a relayed connection. gRPC's deadline on the raw connection covers both.
func (r *relayedCredentials) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	outer, info, err := r.TransportCredentials.ServerHandshake(raw)
	t, _ := info.(credentials.TLSInfo)
	if err != nil || t.State.ServerName != noderelay.ServerName {
		return outer, info, err
	}
	from := &noderelay.Addr{Key: KeyHash(t.State), Conn: raw}
	if gateway, err := r.server.cfg.Identify(t.State); err == nil && gateway.Role == RoleNode {
		from.Gateway = gateway.Name
	}
	machine, err := noderelay.Accept(outer, func(a netip.Addr) (err error) {
		behind := r.server.follower.Check(context.Background(), func() bool {
			_, err = r.server.vouchedNetwork(from, a)
			return err == nil || from.Gateway == ""
		})
		return cmp.Or(behind, err)
	})
	var inner net.Conn
	open, closed := context.WithCancel(context.Background())
	conn := &relayedConn{outer, from, closed}
	if from.TCPAddr = net.TCPAddrFromAddrPort(machine); err == nil {
		inner, info, err = r.TransportCredentials.ServerHandshake(conn)
	}
	if err != nil {
		return nil, nil, errors.Join(err, conn.Close())
	}
	go r.server.keepVouching(open, from)
	return inner, info, nil
}

type relayedConn struct {
	net.Conn
	from   *noderelay.Addr
	closed context.CancelFunc
}

func (c *relayedConn) RemoteAddr() net.Addr { return c.from }

func (c *relayedConn) Close() error {
	c.closed()
	return c.Conn.Close()
}

// keepVouching closes a relayed connection as soon as its gateway is no longer allowed to vouch for the agent's address.
// Otherwise, an open stream would keep the address proven. The method also returns when ctx is canceled.
func (s *Server) keepVouching(ctx context.Context, from *noderelay.Addr) {
	for wait.Sleep(ctx, proveEvery) == nil {
		if _, err := s.vouchedNetwork(from, from.AddrPort().Addr().Unmap()); err != nil {
			_ = from.Conn.Close() // the agent connects in another way
			return
		}
	}
}

// vouchedNetwork returns the network of the gateway that relays a connection, provided that the gateway may vouch for an
// address. It runs again for each call.
func (s *Server) vouchedNetwork(from *noderelay.Addr, machine netip.Addr) (string, error) {
	st := s.cfg.Log.State()
	v, err := s.cfg.Views.At(st)
	if err != nil {
		return "", err
	}
	var n *policy.Network
	if i, ok := st.Instance(from.Gateway); ok && state.AcceptsInstanceKey(i, from.Key) {
		if by, blocked := v.Index.InstanceBlock(i.Workload, i.Id, s.cfg.Now()); blocked {
			return "", fmt.Errorf("the relay is blocked by %s", by)
		}
		n = v.Index.NetworkOfGateway(view.Instance(i).Workload)
	}
	switch {
	case n == nil:
		return "", errors.New("the relay is not an enrolled instance of a network gateway")
	case !n.Contains(machine):
		return "", fmt.Errorf("%s is outside the cidrs of network %s; add its range in the Mesh", machine, n.Name)
	}
	if by, blocked := v.Index.BlockOf(n.Gateway.Ref, s.cfg.Now()); blocked {
		return "", fmt.Errorf("the gateway of network %s is blocked by %s", n.Name, by)
	}
	return n.Name, nil
}

// networks returns the networks of the current state.
func (s *Server) networks() networks.List {
	v, err := s.cfg.Views.At(s.cfg.Log.State())
	if err != nil {
		return nil // the caller's other uses of the view report the error
	}
	return networks.In(v.Index)
}

// serversFor returns the addresses at which an instance reaches the servers, and the number of preferred ones. A machine
// whose address a gateway has proven prefers the gateway's instances. It can still connect directly, so that it receives
// Blocks while the gateway is down.
func (s *Server) serversFor(i *logv1.Instance) (addresses []string, near uint32) {
	addresses, near = s.nodeAddresses(i.Zone)
	n := s.networks().Of(i)
	if n == nil {
		return addresses, near
	}
	if len(n.Servers) > 0 {
		addresses, near = slices.Clone(n.Servers), 0
	}
	if n.Gateway == nil || i.Network != n.Name || networks.IsGateway(n, i) {
		return addresses, near
	}
	gateways := s.relayAddresses(n, func(g *logv1.Instance) bool { return !g.Withdrawn })
	return append(gateways, addresses...), uint32(len(gateways))
}

// relayAddresses returns the addresses at which the selected machines of a network's gateway relay connections.
func (s *Server) relayAddresses(n *policy.Network, selected func(*logv1.Instance) bool) (out []string) {
	for g := range s.cfg.Log.State().InstancesOf(n.Gateway.Ref.String()) {
		if _, blocked, _ := s.instanceBlock(g); g.Pod == nil && !blocked && selected(g) { // vouchedNetwork reports an error
			out = append(out, net.JoinHostPort(g.Address, strconv.Itoa(noderelay.Port)))
		}
	}
	return out
}

// gatewaysFor returns the addresses of the gateways that can prove an instance's address. For a machine in no declared network,
// these are the gateways of all networks whose ranges contain its address. It joins the network whose gateway it can reach.
func (s *Server) gatewaysFor(i *logv1.Instance) (out []string) {
	all := s.networks()
	own := all.Of(i)
	address, _ := netip.ParseAddr(i.Address) // no range contains an invalid address
	for _, n := range all {
		mayJoin := own.Name == spec.DefaultNetwork && !own.Contains(address) && i.Pod == nil && i.DialAddress == "" && n.Contains(address)
		if n.Gateway != nil && (mayJoin || i.Network == n.Name) && !networks.IsGateway(own, i) {
			out = append(out, s.relayAddresses(n, func(*logv1.Instance) bool { return true })...)
		}
	}
	return out
}

// proofLifetime is how long an instance keeps an address that a gateway has proven while it is connected only directly, although
// the gateway has no outage. Without a limit, an editor could keep an address that has passed to another host.
const proofLifetime = time.Hour

// relayedProofs records since when each instance could have renewed the proof of its address, but has not.
type relayedProofs map[string]time.Time

// holds reports whether an instance that is connected only directly keeps its network and its proven address. It also does
// so for a while after its network is removed, so that a rollback restores everything.
func (p relayedProofs) holds(s *Server, i *logv1.Instance) bool {
	if n := s.networks().Of(i); n != nil && n.Name == i.Network && n.Gateway != nil && s.hasOutage(n) {
		delete(p, i.Id)
		return true
	}
	if p[i.Id].IsZero() {
		p[i.Id] = s.cfg.Now()
	}
	return s.cfg.Now().Sub(p[i.Id]) < proofLifetime
}

// hasOutage reports whether the gateway of a network is not blocked, and has either no instances or only disconnected machines.
func (s *Server) hasOutage(n *policy.Network) bool {
	var pods, machines bool
	for g := range s.cfg.Log.State().InstancesOf(n.Gateway.Ref.String()) {
		if g.Pod == nil && s.reportedProxy(g.Id).GetConnected() {
			return false
		}
		pods, machines = pods || g.Pod != nil, machines || g.Pod == nil
	}
	v, err := s.cfg.Views.At(s.cfg.Log.State())
	if err != nil {
		return true // nothing can renew a proof
	}
	_, blocked := v.Index.BlockOf(n.Gateway.Ref, s.cfg.Now())
	return (machines || !pods) && !blocked
}
