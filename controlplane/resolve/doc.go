// Package resolve resolves the host names of services outside the mesh and keeps their endpoints up to date
// in the proxies. It filters out reserved addresses and the addresses of control plane servers, unless an
// Exception allows them.
//
// Without filtering, a name could point to a cloud metadata service. Envoy resolves and filters the hosts
// that match a wildcard, because the servers cannot know those names in advance. Agents resolve and filter the exact
// hosts of Services (see xds.HostLookup), and use this package's results if their own lookup fails.
//
// Package reconcile supplies the list of hosts. Package resolve does not track which proxies call each host.
package resolve
