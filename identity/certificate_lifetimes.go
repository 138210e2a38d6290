package identity

import "time"

// These constants are the certificate lifetimes:
//   - Node and admin certificates outlive an intermediate CA, so the root signs them directly.
//   - A node certificate lasts long enough that a host can be powered off for two weeks and still renew it,
//     without a new join token.
//   - Intermediates are short-lived, because an attacker can sign workload certificates with a stolen
//     intermediate until it expires.
const (
	RootLife         = 10 * 365 * 24 * time.Hour
	IntermediateLife = 7 * 24 * time.Hour
	ServerLife       = IntermediateLife // a server certificate expires with the intermediate that signed it
	NodeLife         = 30 * 24 * time.Hour
	AdminLife        = 365 * 24 * time.Hour
	MaxWorkloadLife  = 24 * time.Hour // upper limit for Mesh.svidTTL

	// Backdate is subtracted from the start of a certificate's validity period, to allow for clock skew.
	Backdate = time.Minute
)
