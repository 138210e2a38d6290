// Package capability lists the capabilities that a proxy declares in the node metadata of its bootstrap configuration.
// The servers use a capability only if the proxy declares it, so that proxies of earlier releases keep working, and
// keep their listeners when the servers are upgraded.
//
// To add a capability, add a field to Set and a row to Table. Agents, agentless bootstraps, receipts and the simulated
// proxies of ztbench then have it. Only a capability that depends on a setting also needs a line where the setting is.
package capability

import "slices"

// A Capability is a row of Table.
type Capability struct {
	// Key is the key in the node metadata. It must never change.
	Key string
	// Field returns the capability's field of a Set.
	Field func(*Set) *bool
	// Since is the first release that declares the capability.
	Since Release
	// On lists the kinds of hosts that can have the capability, and When is the condition under which they have it.
	On   Host
	When Condition
	// Requires lists the keys of the prerequisites. A test checks that every proxy with the capability has them.
	Requires []string
	// InStatus is true if the API's Proxy message has a field named Key, which the servers then set.
	InStatus bool
	// Without is the effect of the capability's absence. It completes a warning's sentence "These instances ...".
	Without string
}

// Named returns the row that has a key. It panics if there is none, so call it to initialize a package-level variable.
func Named(key string) Capability {
	i := slices.IndexFunc(Table, func(c Capability) bool { return c.Key == key })
	if i < 0 {
		panic("capability.Table has no row with the key " + key)
	}
	return Table[i]
}

// A Release identifies a release of ztmesh. Later releases have greater values.
type Release int

// The releases are named by their commits.
const (
	Release8df4afc Release = iota // declares no capabilities
	Release5dc71841
	Release624cc9fd
	ReleaseC678d4a8
	Current // this build, which is the release of all capabilities that have not been released yet
)

// A Host is a set of kinds of hosts.
type Host int

// The kinds of hosts.
const (
	Agentless    Host = 1 << iota // an Envoy whose bootstrap configuration comes from "ztctl bootstrap"
	Explicit                      // an agent that intercepts nothing, so that applications call the proxy's ports
	Intercepting                  // an agent that intercepts the connections of a VM
	Sidecar                       // an agent in a pod

	Agents = Explicit | Intercepting | Sidecar
)

// A Condition specifies whether a capability depends on settings.
type Condition int

// Each condition includes the capabilities of the previous one.
const (
	Always    Condition = iota
	ByDefault           // a setting or a missing privilege can remove the capability
	Optional            // only a setting or a property of the host adds the capability
)

// Of returns the capabilities that a release declares on one kind of host. With Always, the result is the least that such
// a proxy can have, and with Optional, it is the most.
func Of(release Release, host Host, upTo Condition) (s Set) {
	for _, c := range Table {
		*c.Field(&s) = c.Since <= release && c.On&host != 0 && c.When <= upTo
	}
	return s
}

// Bits encodes a set with one bit for each row of Table. Servers exchange the result, so rows must only be appended.
func (s Set) Bits() (bits uint64) {
	for i, c := range Table {
		if *c.Field(&s) {
			bits |= 1 << i
		}
	}
	return bits
}

// FromBits is the inverse of Set.Bits.
func FromBits(bits uint64) (s Set) {
	for i, c := range Table {
		*c.Field(&s) = bits&(1<<i) != 0
	}
	return s
}
