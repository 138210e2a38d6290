// Package xds converts a workload's configuration into xDS resources for its Envoy proxies: listeners,
// clusters, routes, policies, gates, endpoints and secrets. It also generates the bootstrap configuration
// that a proxy uses to request those resources.
//
// The package defines the content and name of every protobuf message sent to a proxy. It does not depend on
// spec documents, grants, Raft, streams, files or clocks.
//
// A gate is a network filter that lists the identities allowed to connect to a port. Closing an identity's
// gate terminates its open connections. A policy is a filter that authorizes each request or TCP connection
// against a port's rules. Lowering is the compilation of those rules into Envoy matchers.
//
// Invariants:
//   - The same input produces the same bytes on every server and in every process. The order of lists in a
//     Config is not significant.
//   - A resource's version is a hash of its content, so an unchanged resource is never sent twice.
//   - Policies and gates are separate resources (ECDS, RTDS). Changing a grant does not change listeners,
//     clusters or routes, so no connection is drained.
//   - Missing configuration fails closed. Every filter that loads its policy through ECDS denies all traffic
//     by default, and every matcher ends with a named deny action.
//   - Every message is validated before it is marshaled.
//
// All functions are safe for concurrent use, and their results are immutable.
package xds
