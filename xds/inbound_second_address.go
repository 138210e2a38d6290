package xds

import (
	"fmt"
	"slices"
	"strings"

	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
)

// Proxies always connect to a dual-stack pod at the address of its instance, so only callers outside the mesh arrive at
// its second address. That address has copies of the inbound listeners, because adding it to the listeners themselves
// would drain their connections.

// SecondAddress returns a pod's second address if the pod's proxy must listen there, and "" otherwise. That requires an
// Exception with peers in the address's IP family. Without one, the connect must fail, so that clients try the other family.
//
// If the mesh routes by name, the IPv6 calls of other pods bypass their proxies, and depend on that failure too.
func (c *Config) SecondAddress(f Features, address string) string {
	if address == "" || !f.Pod || !f.DualStack || !c.ByAddress {
		return ""
	}
	for i := range c.Inbound {
		for _, p := range c.Inbound[i].Plaintext {
			if slices.ContainsFunc(p.CIDRs, func(peers string) bool { return anyAddress(peers) == anyAddress(address) }) {
				return address
			}
		}
	}
	return ""
}

// addSecondListeners adds a copy of each inbound listener at the given address. It does nothing if the address is empty.
func (b *builder) addSecondListeners(listeners []*unboundListener, address string) {
	if address == "" {
		return
	}
	for _, l := range listeners {
		if l.port != 0 && (l.Name == podInbound || strings.HasPrefix(l.Name, InboundListener(""))) {
			name := l.Name + secondSuffix
			tail := b.encode(&listenerv3.Listener{Name: name, Address: socketAddress(address, l.port)}) // replaces the name in the body
			b.addResource(&Resource{Type: ListenerType, Name: name, Version: version(fmt.Append(nil, l.Version, tail)), Body: l.Body, pieces: l.pieces, tail: tail})
		}
	}
}
