// Package listenerdrain holds what agents and servers must agree on about the listeners that Envoy has replaced or removed.
// Envoy keeps such a listener for the whole drain time, even without connections, and then closes the remaining ones.
package listenerdrain

import "time"

const (
	// Time is the drain time of an Envoy that an agent has started. It exceeds a login's default lifetime. Revocation does
	// not depend on it, because gates and leases also apply to the connections of a draining listener.
	Time = 12 * time.Hour
	// EnvoyDefault is the drain time of other proxies. It limits how long some of their connections outlive a revocation.
	EnvoyDefault = 10 * time.Minute
	// WithoutPolicy replaces Time for the connections that no policy covers: those to a removed port, and the TCP connections to
	// a port that has become an HTTP port.
	WithoutPolicy = 10 * time.Minute
	// Many is the number of draining listeners in one proxy from which their memory deserves a warning.
	Many = 50
)
