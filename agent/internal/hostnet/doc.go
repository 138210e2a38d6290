// Package hostnet keeps the network of a host or pod in agreement with the configuration that Envoy has accepted. It
// decides which interception rules and DNS names are needed. Package intercept loads the rules, and package names
// speaks the DNS protocol.
//
// On a host, an Interceptor maintains the rules, and a Resolver handles the redirected DNS queries. In a pod, whose
// rules are loaded before the sidecar starts, Pod and PodEgress take their place. In both cases, an AppTracker finds the
// addresses at which applications see their callers' addresses, and ExternalHosts learns the addresses of external
// services. A DialServer passes both kinds of addresses to Envoy.
package hostnet
