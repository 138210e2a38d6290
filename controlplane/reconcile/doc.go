// Package reconcile converts the newest replicated state into configuration for the connected proxies. Each
// new state passes through these files in order:
//
//	reconcile.go           OnState receives the state; advance prepares a complete update and then pushes it
//	served_state.go        determines the active documents and the affected workloads
//	connection_gates.go    determines which open connections must be terminated
//	rebuild.go             compiles the affected workloads while proxies keep connecting
//	configuration.go       builds the resources for the affected workloads and their proxies
//	instance_addresses.go  updates the instance addresses that intercepting proxies may call
//	push.go                installs the results
//	outbox.go              adds the Blocks of newer states, and passes the results to the fleet
//
// Blocks (overtaking_blocks.go) and logouts (logins.go) have their own watchers, so they overtake an update in progress.
//
// Newly connected proxies (proxy_connect.go) and time-based changes (timed_updates.go) use the same code path.
//
// Other packages evaluate grants (policy), generate Envoy configuration (compile, xds) and deliver it
// (xds/serve). Package controlplane connects this package to the store and the fleet.
package reconcile
