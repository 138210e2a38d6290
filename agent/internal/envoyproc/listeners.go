package envoyproc

import (
	"context"
	"encoding/json"
	"maps"
	"net/netip"
	"slices"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"
)

// ListenersByName returns the addresses of each active listener that has a socket.
func (c *Admin) ListenersByName(ctx context.Context) (map[string][]netip.AddrPort, error) {
	ctx, cancel := context.WithTimeout(ctx, AdminTimeout)
	defer cancel()
	body, err := c.Get(ctx, "/listeners?format=json")
	if err != nil {
		return nil, err
	}
	type address struct {
		Socket struct {
			Address string `json:"address"`
			Port    uint16 `json:"port_value"`
		} `json:"socket_address"`
	}
	var response struct {
		Listeners []struct {
			Name   string    `json:"name"`
			First  address   `json:"local_address"`
			Others []address `json:"additional_local_addresses"`
		} `json:"listener_statuses"`
	}
	if err := json.Unmarshal(body, &response); err != nil {
		return nil, err
	}
	out := map[string][]netip.AddrPort{}
	for _, l := range response.Listeners {
		for _, at := range append(l.Others, l.First) {
			if ip, err := netip.ParseAddr(at.Socket.Address); err == nil { // internal listeners have no IP address
				out[l.Name] = append(out[l.Name], netip.AddrPortFrom(ip.Unmap(), at.Socket.Port))
			}
		}
	}
	return out, nil
}

// ListenerAddresses returns the addresses that Envoy listens on.
func (c *Admin) ListenerAddresses(ctx context.Context) ([]netip.AddrPort, error) {
	byName, err := c.ListenersByName(ctx)
	return slices.Concat(slices.Collect(maps.Values(byName))...), err
}

// AddrPort converts an Envoy address, and reports whether it is a valid IP address and port.
func AddrPort(a *corev3.Address) (netip.AddrPort, bool) {
	s := a.GetSocketAddress()
	ip, err := netip.ParseAddr(s.GetAddress())
	return netip.AddrPortFrom(ip.Unmap(), uint16(s.GetPortValue())), err == nil && s.GetPortValue() < 1<<16
}

// WithListener returns a copy of a resource that contains the given listener.
func WithListener(resource *discoveryv3.Resource, l *listenerv3.Listener) (*discoveryv3.Resource, error) {
	out := proto.CloneOf(resource)
	out.Resource = &anypb.Any{}
	return out, anypb.MarshalFrom(out.Resource, l, proto.MarshalOptions{Deterministic: true})
}
