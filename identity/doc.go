// Package identity defines the identities in a cluster: names, keys, certificates, join tokens, and the TLS
// configurations that use them.
//
// The package defines the format of every SPIFFE ID, the contents of each kind of certificate, and which CA
// may sign each kind. It records every signature in a journal before signing. It does not decide who is
// entitled to an identity; callers pass in names from their own records.
//
// An instance obtains its certificates as follows. A join [Token] authorizes the instance to enroll. [NewCSR]
// and [CheckCSR] transfer its public key to a server. [Root.Certify] issues the instance's node
// certificate, and [Authority.IssueInstance] issues its workload certificate (an SVID). A [Renewer] replaces
// each certificate before it expires.
//
// Invariants:
//   - A certificate has exactly one URI SAN, chosen by the caller of an Issue function.
//     Only the public key is taken from a certificate request.
//   - Every issuance is logged before signing (Signing.Log). If logging fails, nothing is
//     signed.
//   - The root signs intermediates, node certificates and admin certificates. A server's
//     intermediate signs workload certificates and that server's own certificate. Verifiers
//     accept each role only from the expected issuer, so a stolen server key cannot be used
//     to impersonate an admin or another server.
//   - No certificate outlives its issuer.
//   - Connections use TLS 1.3 without session resumption, because a session ticket would
//     readmit a client whose certificate has expired or been revoked.
//   - Private keys and token secrets print as [redacted] (see package secret). They can only
//     be read by calling Reveal.
//
// All values are safe for concurrent use unless documented otherwise.
//
// Porting from release 8df4afc: the deprecated names give their replacements. PinnedClientConfig lost its
// third argument; to get the root, wrap VerifyConnection and find the peer certificate whose PinOf is the pin.
// JournalError.Line is Record. NewAuthority and Authority.Replace take additional roots.
package identity
