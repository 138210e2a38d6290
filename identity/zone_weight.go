package identity

import "github.com/ztmesh/ztmesh/identity/names"

// MaxWeight is the maximum load-balancing weight of an instance. The default weight is 100.
const MaxWeight = 1000

// IsZone reports whether s is a valid zone for an instance or a server: a DNS label, or empty for no zone.
func IsZone(s string) bool { return s == "" || names.Label(s) }
