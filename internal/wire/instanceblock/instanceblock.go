// Package instanceblock defines what servers, proxies, agents and ztctl must agree on to block a single instance.
//
// The instances of a workload share one SPIFFE ID, so each workload certificate also has a mark in its subject, which
// names the instance. A stolen key keeps its mark wherever it is used. A Block on the instance has three effects:
//
//   - Callees deny the mark, and their agents terminate its open connections (see SubjectKey).
//   - Callers lose the instance's endpoints, and their agents terminate the connections to it (see PeerKey).
//   - The instance's own proxy denies all calls, and its agent terminates all connections (see IsolatedKey).
//
// The first two effects do not depend on the instance, which may be in an attacker's hands.
package instanceblock

import (
	"crypto/sha256"
	"encoding/hex"
	"net/netip"
	"strings"
)

// subjectPrefix starts a marked subject in the form of RFC 2253, which Envoy uses. No verifier takes a host name or a user
// name from this attribute, as some do from the common name.
const subjectPrefix = "serialNumber="

// Mark returns the serial number attribute in the subject of an instance's workload certificates. The workload has the form
// namespace/name. It is part of the mark because an instance chooses its own ID, so a Block could otherwise select an
// instance of another namespace.
func Mark(workload, instance string) string {
	sum := sha256.Sum256([]byte(workload))
	return instance + "-" + hex.EncodeToString(sum[:12]) // the attribute has at most 64 characters
}

// Subject returns the subject of an instance's workload certificates, as Envoy formats it.
func Subject(workload, instance string) string { return subjectPrefix + Mark(workload, instance) }

// The following runtime keys are closed gates: a proxy's runtime layer sets them to 0 while they apply.

// IsolatedKey tells an agent that its own instance is blocked.
const IsolatedKey = "zt.isolated"

// SubjectKey returns the key that tells a callee's agent that a certificate's subject is blocked.
func SubjectKey(subject string) string {
	return "zt.instance." + strings.TrimPrefix(subject, subjectPrefix)
}

const peerPrefix = "zt.peer."

// PeerKey returns the key that tells a caller's agent that a blocked instance listens at an address.
func PeerKey(address netip.AddrPort) string {
	return peerPrefix + hex.EncodeToString([]byte(address.String()))
}

// ParsePeerKey is the inverse of PeerKey. It returns false for any other key.
func ParsePeerKey(key string) (netip.AddrPort, bool) {
	digits, isPeer := strings.CutPrefix(key, peerPrefix)
	text, _ := hex.DecodeString(digits) // an incomplete result is not an address either
	address, err := netip.ParseAddrPort(string(text))
	return address, isPeer && err == nil
}

// NackType is the type of the Nack with which a receipt reports that a proxy cannot enforce a Block on an instance. The
// Nack's resource is the instance's workload, which a wider Block must select.
const NackType = "instance-block"
