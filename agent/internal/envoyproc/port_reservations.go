package envoyproc

import (
	"context"
	"errors"
	"io"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"syscall"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// Reservations lets the two Envoy processes of an upgrade share their ports through SO_REUSEPORT, and keeps every
// other proxy away from those ports.
//
// The kernel would let any proxy of the same user join a shared port. The agent therefore enables the option only for
// addresses that it has reserved, by binding a socket that excludes all others. That socket never accepts a connection.
// If the reservation fails, so does Envoy's attempt to bind, and Envoy reports the conflict like any other.
//
// The listeners need no connection balancer, because the kernel spreads connections over the workers about as evenly with
// the option as without it.
type Reservations struct {
	// Listening returns the addresses of the instance's serving Envoy.
	Listening func(context.Context) ([]netip.AddrPort, error)

	mu   sync.Mutex
	held map[netip.AddrPort]reservation
}

type reservation struct {
	socket   io.Closer
	listener string
}

// Share returns copies of the listeners, with SO_REUSEPORT on those whose addresses it could reserve.
func (r *Reservations) Share(ctx context.Context, listeners []*discoveryv3.Resource) (out []*discoveryv3.Resource, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	out = slices.Clone(listeners)
	for n, resource := range listeners {
		var l listenerv3.Listener
		if resource.GetResource().UnmarshalTo(&l) != nil || l.GetAddress().GetSocketAddress() == nil {
			continue
		}
		switch err := r.reserve(ctx, &l); {
		case err == nil:
			l.EnableReusePort = wrapperspb.Bool(true)
		case errors.Is(err, syscall.EADDRINUSE), errors.Is(err, syscall.EADDRNOTAVAIL):
			preventBinding(&l)
		default: // Envoy's file may have a capability that the agent lacks
			continue
		}
		if out[n], err = WithListener(resource, &l); err != nil {
			return nil, err
		}
	}
	return out, nil
}

// preventBinding makes a listener conflict with itself. Its address may become available before Envoy tries it, and
// Envoy would then keep a socket that it cannot share. The servers resend a rejected listener.
func preventBinding(l *listenerv3.Listener) {
	l.AdditionalAddresses = append(l.AdditionalAddresses, &listenerv3.AdditionalAddress{
		Address: l.Address,
		SocketOptions: &corev3.SocketOptionsOverride{SocketOptions: []*corev3.SocketOption{{
			Level: syscall.SOL_SOCKET, Name: syscall.SO_REUSEADDR, Value: &corev3.SocketOption_IntValue{IntValue: 0},
		}}},
	})
}

// reserve replaces the reservations of a listener, unless it cannot get all of its addresses. The caller must hold r.mu.
func (r *Reservations) reserve(ctx context.Context, l *listenerv3.Listener) (err error) {
	addresses := []*corev3.Address{l.Address}
	for _, more := range l.AdditionalAddresses {
		addresses = append(addresses, more.Address)
	}
	wanted := map[netip.AddrPort]reservation{}
	for _, address := range addresses {
		at, ok := AddrPort(address)
		socket := r.held[at].socket
		if !ok {
			err = errors.ErrUnsupported
		} else if socket == nil {
			socket, err = r.bind(ctx, binding{at: at, dualStack: address.GetSocketAddress().GetIpv4Compat(), freebind: l.GetFreebind().GetValue()})
		}
		if err != nil {
			for at, added := range wanted {
				if r.held[at].socket == nil {
					added.socket.Close()
				}
			}
			return err
		}
		wanted[at] = reservation{socket, l.Name}
	}
	r.releaseLocked(func(at netip.AddrPort, listener string) bool { return listener == l.Name && wanted[at].socket == nil })
	if r.held == nil {
		r.held = map[netip.AddrPort]reservation{}
	}
	maps.Copy(r.held, wanted)
	return nil
}

// A binding describes how Envoy binds to an address.
type binding struct {
	at                  netip.AddrPort
	dualStack, freebind bool
}

// bind reserves an address that is free, or that an adopted Envoy already shares.
func (r *Reservations) bind(ctx context.Context, b binding) (io.Closer, error) {
	socket, err := reservePort(b, false)
	if !errors.Is(err, syscall.EADDRINUSE) {
		return socket, err
	}
	if socket, err = reservePort(b, true); err != nil {
		return nil, err
	}
	// Ask Envoy last, so that the port cannot change hands between the response and the reservation.
	if own, _ := r.Listening(ctx); !slices.Contains(own, b.at) {
		socket.Close()
		return nil, syscall.EADDRINUSE
	}
	return socket, nil
}

// Release ends the reservations of the named listeners.
func (r *Reservations) Release(listeners []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.releaseLocked(func(_ netip.AddrPort, listener string) bool { return slices.Contains(listeners, listener) })
}

// ReleaseAll ends all reservations.
func (r *Reservations) ReleaseAll() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.releaseLocked(func(netip.AddrPort, string) bool { return true })
}

func (r *Reservations) releaseLocked(selected func(at netip.AddrPort, listener string) bool) {
	for at, held := range r.held {
		if selected(at, held.listener) {
			held.socket.Close()
			delete(r.held, at)
		}
	}
}
