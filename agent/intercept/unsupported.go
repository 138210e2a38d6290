//go:build !linux

package intercept

import (
	"context"
	"errors"
	"log/slog"
	"net/netip"
	"syscall"
)

// A Table maintains one workload's rules in the kernel. It works only on Linux.
type Table struct{}

// Open returns an error, because nftables is available only on Linux.
func Open(*slog.Logger) (*Table, error) {
	return nil, errors.New("interception is supported only on Linux; on this system, configure applications to connect to Envoy's listener directly")
}

func (*Table) Apply(Rules) error { return nil }

func (*Table) Try(Rules) error { return nil }

func (*Table) TryAll(Rules) error { return nil }

func (*Table) Run(context.Context) error { return nil }

func (*Table) Remove(string) error { return nil }

func (*Table) EndWithProcess() error { return nil }

func (*Table) Close() {}

func (*Table) Damaged() bool { return false }

func (*Table) SetExternal([]netip.AddrPort) error { return nil }

func (*Table) State() State { return State{} }

func (*Table) Changed() <-chan struct{} { return nil }

func (*Table) Reject([]Flow) error { return nil }

func (*Table) KeepDirect([]Flow) error { return nil }

func (*Table) RefusedUDP() []netip.AddrPort { return nil }

func (*Table) PassedUDP() []netip.AddrPort { return nil }

func (*Table) Unanswered() []netip.AddrPort { return nil }

// ConnectChecks holds connections until their destinations have been checked. It works only on Linux.
type ConnectChecks struct{}

func (*Table) CheckConnects() (*ConnectChecks, error) { return nil, errors.ErrUnsupported }

func (*ConnectChecks) Run(context.Context, func(Connect)) error { return nil }

func (*ConnectChecks) Reachable(netip.AddrPort) error { return nil }

func (*ConnectChecks) Resume(Connect) error { return nil }

func (*ConnectChecks) Refuse(Connect) error { return nil }

// String returns an nft comment stating that interception requires Linux.
func (Rules) String() string { return "# interception is supported only on Linux\n" }

func (Pod) String() string { return Rules{}.String() }

// Load returns an error, like Open.
func (Pod) Load(string) error {
	_, err := Open(nil)
	return err
}

// CheckLoaded returns an error, like Open.
func (p Pod) CheckLoaded(namespace string) error { return p.Load(namespace) }

// ActualDestination returns its argument, because only Linux balances connections at the socket.
func ActualDestination(to netip.AddrPort) (netip.AddrPort, error) { return to, nil }

// OriginalDestination returns an error, because conntrack is available only on Linux.
func OriginalDestination(string, netip.AddrPort, netip.AddrPort) (netip.AddrPort, error) {
	return netip.AddrPort{}, errors.ErrUnsupported
}

// ExemptQuery does nothing, because queries are redirected only on Linux.
func ExemptQuery(string, string, syscall.RawConn) error { return nil }

// DNSAgents returns no agents, because queries are redirected only on Linux.
func DNSAgents() (running []netip.AddrPort, complete bool) { return nil, true }
