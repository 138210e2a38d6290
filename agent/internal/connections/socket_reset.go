package connections

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/xds"
)

// A Terminator resets TCP connections of Envoy, and returns those that existed. It may return both connections and an
// error.
type Terminator func(ctx context.Context, all []ends) (terminated []ends, err error)

// One resets a single connection. It is not an error if the connection does not exist.
func (t Terminator) One(ctx context.Context, local, peer netip.AddrPort) error {
	_, err := t(ctx, []ends{{peer: peer, local: local}})
	return err
}

var (
	// errNotPermitted is returned when the kernel or Envoy does not let this process terminate connections.
	errNotPermitted = errors.New("not permitted")
	// errNoConnection is returned when the connection to terminate does not exist.
	errNoConnection = errors.New("the connection is already closed")
)

// ThroughKernel returns a terminator that needs CAP_NET_ADMIN. The actual function converts the local address in
// Envoy's access log to the address of the socket.
func ThroughKernel(actual func(logged netip.AddrPort) netip.AddrPort) Terminator {
	return oneByOne(func(local, peer netip.AddrPort) error { return terminateConnection(actual(local), peer) })
}

// oneByOne returns a terminator that calls a function for each connection. The function must return errNoConnection
// if the connection does not exist.
func oneByOne(terminate func(local, peer netip.AddrPort) error) Terminator {
	return func(_ context.Context, all []ends) (terminated []ends, _ error) {
		var errs []error
		for _, at := range all {
			if err := terminate(at.local, at.peer); err == nil {
				terminated = append(terminated, at)
			} else if !errors.Is(err, errNoConnection) {
				errs = append(errs, err)
			}
		}
		return terminated, errors.Join(errs...)
	}
}

// KernelCanTerminate reports whether the kernel lets this process terminate connections. It tries to terminate a
// temporary loopback connection.
func KernelCanTerminate() bool {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return false
	}
	defer l.Close()
	c, err := net.Dial("tcp", l.Addr().String())
	if err != nil {
		return false
	}
	defer c.Close()
	return terminateConnection(c.LocalAddr().(*net.TCPAddr).AddrPort(), c.RemoteAddr().(*net.TCPAddr).AddrPort()) == nil
}

// terminateBatch is the maximum number of connections in one request to Envoy, which buffers the request.
const terminateBatch = 10_000

// Either returns a terminator that passes the second terminator the connections that the first has not found.
func Either(first, second Terminator) Terminator {
	return func(ctx context.Context, all []ends) ([]ends, error) {
		terminated, err := first(ctx, all)
		found := make(map[ends]bool, len(terminated))
		for _, at := range terminated {
			found[at] = true
		}
		more, secondErr := second(ctx, slices.DeleteFunc(slices.Clone(all), func(at ends) bool { return found[at] }))
		return append(terminated, more...), errors.Join(err, secondErr)
	}
}

// ThroughEnvoy returns a terminator that needs no capability. The reset function is like envoyproc.Resetter.Reset.
func ThroughEnvoy(reset func(ctx context.Context, lines string) (string, error)) Terminator {
	return func(ctx context.Context, all []ends) (terminated []ends, err error) {
		for some := range slices.Chunk(all, terminateBatch) {
			byLine := map[string]ends{}
			var request strings.Builder
			for _, at := range some {
				line := xds.TerminateLine(at.local, at.peer)
				byLine[line] = at
				request.WriteString(line + "\n")
			}
			response, err := reset(ctx, request.String())
			if err != nil {
				return terminated, fmt.Errorf("%w: ask Envoy to terminate connections: %w", errNotPermitted, err)
			}
			for line := range strings.SplitSeq(response, "\n") {
				if at, ok := byLine[line]; ok {
					terminated = append(terminated, at)
				}
			}
		}
		return terminated, nil
	}
}
