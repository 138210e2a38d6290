// Package cost tests that no namespace can exhaust the memory of a server or of a proxy, with real servers, agents and Envoys.
package cost
