package direct

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"sync"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/ztmesh/ztmesh/agent/intercept"
	"github.com/ztmesh/ztmesh/agent/internal/tcptable"
)

// kernel finds connections in the kernel's socket and connection tracking tables.
type kernel struct {
	// origins caches the origin of each socket by its cookie, because it costs up to three queries and never changes.
	origins   map[uint64]origin
	envoyPIDs func() []int
}

func newKernel(envoyPIDs func() []int) host { return &kernel{envoyPIDs: envoyPIDs} }

// origin describes how a socket's connection came about. The zero value means that Envoy opened it.
type origin struct {
	accepted, dialed bool
	envoy            netip.AddrPort // the redirect target of a dialed connection
	tracked          bool           // see connection.tracked
}

// scan holds the state of one call to kernel.connections.
type scan struct {
	intercept.State
	diag, conntrack *tcptable.Netlink
	own             map[netip.Addr]bool          // the host's addresses
	listeners       map[uint16][]tcptable.Socket // by port
	passed          map[ends]passedEntry
	envoySockets    func() map[uint32]bool // see socketsOf
	found           []connection
}

func (k *kernel) connections(state intercept.State, passed map[ends]passedEntry) (_ []connection, err error) {
	defer func() {
		// The kernel responds with these errors if it lacks a module, or if a sandbox denies the request.
		if n, ok := errors.AsType[unix.Errno](err); ok && slices.Contains([]unix.Errno{unix.EPROTONOSUPPORT, unix.EAFNOSUPPORT, unix.ENOENT, unix.EINVAL, unix.EPERM, unix.EACCES}, n) {
			err = fmt.Errorf("%w: %w", errors.ErrUnsupported, err)
		}
	}()
	s := &scan{State: state, passed: passed, listeners: map[uint16][]tcptable.Socket{}}
	s.envoySockets = sync.OnceValue(func() map[uint32]bool { return socketsOf(k.envoyPIDs()) })
	if s.own, err = ownAddresses(); err != nil {
		return nil, err
	}
	if s.diag, err = tcptable.Open(unix.NETLINK_INET_DIAG); err != nil {
		return nil, err
	}
	defer s.diag.Close()
	if s.conntrack, err = tcptable.Open(unix.NETLINK_NETFILTER); err != nil {
		return nil, err
	}
	defer s.conntrack.Close()

	var unknown []tcptable.Socket
	origins := make(map[uint64]origin, len(k.origins))
	listenerErr := s.diag.EachSocket(tcptable.Listening, func(c tcptable.Socket) { s.listeners[c.Local.Port()] = append(s.listeners[c.Local.Port()], c) })
	err = s.diag.EachSocket(tcptable.Connected, func(c tcptable.Socket) {
		if !c.InUse() {
			return
		}
		if o, known := k.origins[c.Cookie]; known {
			origins[c.Cookie] = o
			s.add(c, o)
		} else if s.mayBeInbound(c) || s.mayBeOutbound(c) {
			unknown = append(unknown, c)
		}
	})
	if err := errors.Join(listenerErr, err); err != nil {
		return nil, fmt.Errorf("list sockets: %w", err)
	}
	for _, c := range unknown {
		o, known, err := s.originOf(c)
		if err != nil {
			return nil, err
		}
		if known {
			origins[c.Cookie] = o
			s.add(c, o)
		}
	}
	k.origins = origins
	if len(state.Containers) > 0 {
		err = s.addContainers()
	}
	return s.found, err
}

func ownAddresses() (map[netip.Addr]bool, error) {
	all, err := net.InterfaceAddrs()
	own := map[netip.Addr]bool{}
	for _, a := range all {
		if p, err := netip.ParsePrefix(a.String()); err == nil {
			own[p.Addr()] = true
		}
	}
	return own, err
}

func (s *scan) onHost(a netip.Addr) bool { return a.IsLoopback() || s.own[a] }

func within(ranges []netip.Prefix, a netip.Addr) bool {
	return slices.ContainsFunc(ranges, func(p netip.Prefix) bool { return p.Contains(a) })
}

// mayBeInbound reports whether the rules protect a socket's connection, provided that the socket was accepted. The agent
// of a workload on the same host reports that workload's connections, because only it can tell their caller.
// Another workload's container calls from an address that no instance has, so only an Exception keeps its connection open.
func (s *scan) mayBeInbound(c tcptable.Socket) bool {
	return s.Rules.Served[c.Local.Port()] != 0 && !s.onHost(c.Peer.Addr()) && !within(s.Containers, c.Peer.Addr())
}

// mayBeEnvoys reports whether Envoy may have accepted a socket. Without interception, Envoy listens on the served ports
// itself, and it keeps those connections when interception is turned on.
// The sockets of an external Envoy are unknown, so root's inbound connections then stay open unless Rules.Users has root.
func (s *scan) mayBeEnvoys(c tcptable.Socket) bool {
	if !c.Owned || !slices.Contains(s.Rules.EnvoyUsers, c.UID) || slices.Contains(s.Rules.Users, c.UID) {
		return false
	}
	return c.UID != 0 || s.envoySockets() == nil || s.envoySockets()[c.Inode] // applications run as root too
}

// socketsOf returns the inodes of the sockets that some processes hold, or nil if they are unknown.
func socketsOf(pids []int) (inodes map[uint32]bool) {
	for _, pid := range pids {
		dir := fmt.Sprintf("/proc/%d/fd/", pid)
		files, err := os.ReadDir(dir)
		if errors.Is(err, os.ErrNotExist) {
			continue
		} else if err != nil {
			return nil
		}
		if inodes == nil {
			inodes = map[uint32]bool{}
		}
		for _, f := range files {
			target, err := os.Readlink(dir + f.Name())
			if errors.Is(err, os.ErrPermission) {
				return nil
			}
			var inode uint32
			if _, err := fmt.Sscanf(target, "socket:[%d]", &inode); err == nil {
				inodes[inode] = true
			}
		}
	}
	return inodes
}

// mayBeOutbound reports whether the rules may protect a socket's connection, provided that the socket was dialed.
func (s *scan) mayBeOutbound(c tcptable.Socket) bool {
	return c.Owned && slices.Contains(s.Rules.Users, c.UID) && s.isCall(c.Peer) &&
		(!s.onHost(c.Peer.Addr()) || !s.applicationListens(c.Peer.Port()) && !s.applicationListens(c.Local.Port()))
}

// applicationListens reports whether only the workload's users listen on a port.
func (s *scan) applicationListens(port uint16) bool {
	all := s.listeners[port]
	return len(all) > 0 && !slices.ContainsFunc(all, func(l tcptable.Socket) bool { return !slices.Contains(s.Rules.Users, l.UID) })
}

// isCall reports whether a connection to a destination is subject to the Grants.
func (s *scan) isCall(to netip.AddrPort) bool {
	if dns := s.Rules.DNS; to.Port() == 53 && (dns == nil || !dns.Restricted || slices.Contains(dns.Resolvers, to.Addr()) || slices.Contains(dns.Servers, to.Addr())) {
		return false
	}
	return !s.Rules.Virtual.Contains(to.Addr()) && (!s.onHost(to.Addr()) || s.Rules.Served[to.Port()] == 0)
}

func (s *scan) add(c tcptable.Socket, o origin) {
	flow := intercept.Flow{Local: c.Local, Peer: c.Peer}
	switch {
	case o.accepted && s.mayBeInbound(c) && !s.mayBeEnvoys(c):
		s.found = append(s.found, connection{Flow: flow, port: c.Local.Port(), tracked: o.tracked})
	case o.dialed && s.mayBeOutbound(c):
		s.addOutbound(flow, o)
	}
}

func (s *scan) addOutbound(flow intercept.Flow, o origin) {
	c := connection{Flow: flow, outbound: true, onHost: s.onHost(flow.Peer.Addr()), port: flow.Peer.Port(), envoy: o.envoy, tracked: o.tracked}
	if o.envoy.IsValid() {
		e, passed := s.passed[ends{flow.Local, flow.Peer}]
		if !passed {
			return
		}
		c.passedAs, c.host = e.protocol, e.host
	}
	s.found = append(s.found, c)
}

// originOf determines the origin of a socket. The result is unknown if the connection is closing.
func (s *scan) originOf(c tcptable.Socket) (_ origin, known bool, _ error) {
	original, reply, err := s.conntrack.TrackedFlow(c.Local, c.Peer)
	switch {
	case errors.Is(err, unix.ENOENT):
		// The kernel tracks an old connection only from its next packet. But it also forgets a half-closed connection
		// within minutes, and a socket that Envoy has left behind would then look direct.
		if c.State != tcptable.StateEstablished {
			return origin{}, false, nil
		}
	case err != nil:
		return origin{}, false, fmt.Errorf("query conntrack: %w; load the module on the host with \"modprobe nf_conntrack_netlink\"", err)
	case original.From == c.Local && reply.From != original.To && s.onHost(reply.From.Addr()):
		return origin{dialed: true, envoy: reply.From}, true, nil
	case original.From.Addr().IsLoopback() && original.From != c.Local: // the rules show the caller's address instead of Envoy's
		return origin{}, true, nil
	}
	dialed, certain, err := s.diag.WasDialed(c)
	if errors.Is(err, tcptable.ErrClosed) {
		return origin{}, false, nil
	}
	if !certain {
		dialed = !slices.ContainsFunc(s.listeners[c.Local.Port()], func(l tcptable.Socket) bool {
			return l.Local.Addr().IsUnspecified() || l.Local.Addr() == c.Local.Addr()
		})
	}
	return origin{accepted: !dialed, dialed: dialed, tracked: dialed && original.From == c.Local || !dialed && original.From == c.Peer}, true, err
}

// addContainers adds the IPv4 connections of the workload's containers. Their sockets are in other network namespaces,
// but the host tracks the connections that it forwards.
func (s *scan) addContainers() error {
	flows, err := netlink.ConntrackTableList(netlink.ConntrackTable, unix.AF_INET)
	if err != nil && !errors.Is(err, netlink.ErrDumpInterrupted) {
		return fmt.Errorf("list tracked connections: %w", err)
	}
	end := func(ip net.IP, port uint16) netip.AddrPort {
		a, _ := netip.AddrFromSlice(ip)
		return netip.AddrPortFrom(a.Unmap(), port)
	}
	for _, f := range flows {
		if tcp, ok := f.ProtoInfo.(*netlink.ProtoInfoTCP); !ok || tcp.State < nl.TCP_CONNTRACK_ESTABLISHED || tcp.State > nl.TCP_CONNTRACK_CLOSE_WAIT {
			continue
		}
		caller, dialed, callee := end(f.Forward.SrcIP, f.Forward.SrcPort), end(f.Forward.DstIP, f.Forward.DstPort), end(f.Reverse.SrcIP, f.Reverse.SrcPort)
		switch fromContainer := within(s.Containers, caller.Addr()); {
		case s.onHost(caller.Addr()):
		case !fromContainer && s.onHost(dialed.Addr()) && s.Rules.Served[dialed.Port()] != 0 && !s.onHost(callee.Addr()):
			s.found = append(s.found, connection{Flow: intercept.Flow{Local: callee, Peer: caller, Forwarded: true}, port: dialed.Port()})
		case !fromContainer || !s.Rules.TCP.IsValid() || within(s.Bridges, dialed.Addr()) || !s.isCall(dialed):
		case callee == dialed:
			s.addOutbound(intercept.Flow{Local: caller, Peer: dialed, Forwarded: true}, origin{tracked: true})
		case callee.Addr().IsLoopback():
			s.addOutbound(intercept.Flow{Local: caller, Peer: dialed, Forwarded: true}, origin{envoy: callee})
		}
	}
	return nil
}

func (*kernel) close(local, peer netip.AddrPort) error {
	diag, err := tcptable.Open(unix.NETLINK_INET_DIAG)
	if err != nil {
		return err
	}
	defer diag.Close()
	return diag.Destroy(local, peer)
}
