// Package controlplane provides the complete control plane as a library. [Init] creates a cluster, [Join]
// adds a server to a cluster, and [New] and [Server.Run] run a server.
//
// The package handles server-wide concerns: configuration, ports, the server's certificate, cluster
// membership, and the startup and shutdown order. The subpackages implement everything else and are decoupled
// from each other; Server.connect creates them and wires them together. In production, ztd is the only
// caller.
//
// The package has no global state, so several servers can run in one process.
//
// config.go declares and validates the configuration. The other files have these prefixes:
//
//	server    the lifecycle of one server; server_components.go creates and connects the subpackages
//	ports     the network listeners, and the authentication of the proxies that connect to them
//	cluster   creating, joining and recovering a cluster, and tracking its members and root certificates
//
// Test files without one of these prefixes run whole servers, and are named after the feature that they test.
//
// Porting from release 8df4afc: Config.PlaintextNodes, Addresses.Plaintext and PlaintextInstance are gone for
// good, because any client of a node port without TLS could claim any instance.
package controlplane
