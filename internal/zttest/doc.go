// Package zttest runs processes for the demo and for the suites that test the real binaries. A [Process] is a
// running program, an [App] is a sample application, an [Access] is a line of an Envoy access log, and a
// [Block] is a range of loopback addresses. The package does not depend on the programs' command lines or on
// any spec.
//
// Each subpackage supports one kind of test. The main helpers are:
//
//   - trial and rapidtest, which give randomized tests their seeds and lengths
//   - poll, which waits for a condition
//   - mesh, which runs servers inside the test process, together with real Envoy proxies
//   - fleet, which runs servers as separate processes
//   - ledger, which checks a cluster's state against the responses that its clients received
//   - envoy, which runs one Envoy process
//   - adsclient, which is an xDS client that behaves like Envoy
//   - edgetest, which runs a gateway with a login, an OpenID provider and an application
//   - browser, which loads pages and fills in login forms
//   - idptest, keycloak and pebble, which run OpenID providers and an ACME server, with certificates from webca
//   - edgefleet, which runs a gateway with the real binaries, and chromium, which controls a real browser
//   - script, which parses decision scripts
//   - specgen and reqgen, which generate random specs and requests
//   - mangle, which mutates certificates and JWK Sets
//
// docs/development/testing.md lists the suites and the commands that run them.
//
// Code that starts a process is responsible for stopping it. On Linux, a Process is also killed when its
// parent exits, even after a crash.
package zttest
