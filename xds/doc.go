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
//   - Every message is validated before it is marshaled. A Cache may then replace names in the result.
//
// All functions are safe for concurrent use, and their results are immutable.
//
// # Layers
//
// A file's prefix names its layer. A file may use only its own layer and the layers that precede it in this list,
// which TestXDSLayers in test/repo enforces:
//
//	config_     the input types, their validation and canonical form, and the names that several layers share
//	envoy_      the builder, its caches, and the Envoy settings that all directions of traffic share
//	authz_      authorization: gates, RBAC policies, Blocks, JWTs, path normalization and leases
//	telemetry_  access logs, statistics and tracing, and the functions that read the log entries
//	inbound_    the ports that a workload serves, including calls from non-mesh callers
//	egress_     calls to external services: their classification, credentials, and the egress gateway
//	outbound_   the listeners, routes and clusters for all of a workload's calls, including intercepted calls
//	gateway_    the edge gateway, which accepts requests from clients outside the mesh, and the network gateway
//
// The entry points have no prefix and may use every layer: build.go builds a proxy's resources, bootstrap.go builds
// its bootstrap configuration, runtime.go builds its runtime layer, overlay.go and overlay_calls.go add Blocks to built
// resources, drain.go finds the listeners that a change replaces, and cost.go estimates the memory that the resources would need.
// To follow a Config to Envoy, start with the functions parts and portParts in build.go. If a lower layer needs a name from a
// higher one, move the name to config_names.go.
//
// A Lua script is named after the file that embeds it. Its text determines resource versions, so even a changed
// comment updates every proxy. Some of these comments therefore use earlier file names: form.lua is
// authz_path_normalization.lua, hosttable.go is outbound_routes_hosttable.go, and retry.go is
// envoy_retry_reconnect.go.
//
// The tests in this directory need no Envoy. The tests that run the resources in Envoy are in test/xds.
//
// Porting from release 8df4afc: Prepare takes HostFeatures. Config.String, Config.YAML, Consistent and
// Inbound.EncodedPaths are gone. These names were replaced:
//
//	Destination.Number                  PortNumber (Number now indexes the virtual address)
//	Assign, Everywhere, Assignment.For  NewAssignment, UniformAssignment, ForZone
//	Prepared.Again, For, Listeners      Rebuild, ForInstance, ListenersVersion
//	Prepared.Share, With                Intern, WithListeners
//	BootstrapConfig.Near, Config.Strip  NearServers, StripHeaders
//	Resource.Whole                      Any
//	ConnectionLogEvery, CutDetails      ConnectionLogInterval, CutDetailsPrefix
//	Provider.Inline, URI                InlineKeys, KeysURI
package xds
