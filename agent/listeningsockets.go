package agent

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"net/netip"
	"os"
	"slices"

	"github.com/ztmesh/ztmesh/agent/internal/hostnet"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// maxSockets is the maximum number of sockets that an agent reports.
const maxSockets = 256

// Socket is a listening TCP socket. Its fields are the Address and the UID of the Unix user that opened the socket.
type Socket = hostnet.Socket

// Network describes a network namespace and its listening sockets.
type Network struct {
	ID      string // unique per host and namespace; empty if unknown
	Sockets []Socket
}

// ownNetwork returns the network namespace of this process.
func ownNetwork() (Network, error) {
	sockets, err := hostnet.ListeningSockets()
	n := Network{Sockets: sockets}
	boot, _ := os.ReadFile("/proc/sys/kernel/random/boot_id") // on error, the ID stays empty
	if namespace, err := os.Readlink("/proc/self/ns/net"); err == nil && len(boot) > 0 {
		sum := sha256.Sum256(append(boot, namespace...))
		n.ID = hex.EncodeToString(sum[:16])
	}
	return n, err
}

// hostSockets lists this host's listening sockets, except those on loopback addresses. It marks a socket as
// protected if this agent's proxy handles the connections that other hosts open to the socket. It does not
// connect to any socket.
func (a *Agent) hostSockets(ctx context.Context) *ztv1.HostSockets {
	return a.socketsOf(ctx, func(uint32) bool { return true })
}

// openPorts returns the response to xds.OpenPortsReading. Only an agent with interception knows the application's users. If
// the agent cannot list the sockets, the result is one host that has the cause instead of an address.
func (a *Agent) openPorts(ctx context.Context) (out []*ztv1.HostReading) {
	if a.interceptor == nil || !a.interceptor.Loaded() { // without the rules, the declared ports would count too
		return nil
	}
	own := a.socketsOf(ctx, a.interceptor.Intercepts)
	if own.Error != "" {
		return []*ztv1.HostReading{{Refused: own.Error}}
	}
	for _, s := range own.Sockets {
		if !s.Protected {
			out = append(out, &ztv1.HostReading{Address: s.Address})
		}
	}
	return out
}

// socketsOf is like hostSockets for the sockets of some Unix users.
func (a *Agent) socketsOf(ctx context.Context, selected func(uid uint32) bool) *ztv1.HostSockets {
	if a.cfg.inPod() {
		// A pod redirects all inbound connections to Envoy and cannot start without its rules.
		return &ztv1.HostSockets{LoopbackOnly: a.apps.LoopbackOnly()}
	}
	network, err := a.cfg.Network()
	if err != nil {
		return &ztv1.HostSockets{Error: fmt.Sprintf("the agent cannot list the host's sockets: %v", err)}
	}
	protected, err := a.protectedAddresses(ctx)
	if err != nil {
		return &ztv1.HostSockets{Error: err.Error()}
	}
	out := &ztv1.HostSockets{Network: network.ID, LoopbackOnly: a.apps.LoopbackOnly()}
	seen := map[netip.AddrPort]bool{} // with SO_REUSEPORT, each worker has its own socket
	for _, s := range network.Sockets {
		if s.Address.Addr().IsLoopback() || seen[s.Address] || !selected(s.UID) {
			continue
		}
		if seen[s.Address] = true; len(seen) > maxSockets {
			out.Truncated = true
			break
		}
		out.Sockets = append(out.Sockets, &ztv1.ListeningSocket{Address: s.Address.String(), Uid: s.UID, Protected: protected(s.Address)})
	}
	return out
}

// protectedAddresses returns a predicate on local addresses. The predicate reports whether Envoy handles
// the connections that other hosts open to the address. The agent's metrics port also counts as protected,
// because it does not lead to an application and has its own access control.
func (a *Agent) protectedAddresses(ctx context.Context) (func(netip.AddrPort) bool, error) {
	var own []netip.AddrPort
	var err error
	if !a.cfg.Proxyless {
		if own, err = a.envoy.ListenerAddresses(ctx); err != nil {
			return nil, fmt.Errorf("the agent cannot query Envoy: %w", err)
		}
	}
	return func(at netip.AddrPort) bool {
		return slices.Contains(own, at) || a.servesMetricsAt(at) || a.interceptor != nil && a.interceptor.Redirects(at.Port())
	}, nil
}
