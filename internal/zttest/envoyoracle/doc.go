// Package envoyoracle sends requests through real Envoy proxies and compares their decisions with those of the
// evaluator, policy.Decide. This gives the tests a third implementation of the policy language, in addition
// to the evaluator and the interpreter of the compiled configuration (package rbactest).
//
// A [Harness] provides an ADS server, a CA, an application that records the requests it receives, an external
// authorizer, and several long-lived Envoy processes ([Proxy]). Each proxy is configured for one workload
// after another, with configuration that is compiled as in production. Each configuration uses a new loopback
// address, so that old connections cannot affect the next test. The requests come from decision scripts and
// from package reqgen.
//
//	docs → policy.Index → compile.Workload → xds.Build → serve.Fleet → Envoy
//	                    → policy.Decide → Difference ← response, log, application
//
// The test client also acts as a gateway. It then has the gateway's certificate, sends login tokens, and opens
// tunnels.
//
// Spec.Probes omits requests that cannot be tested with a real clock and a real network: requests at a
// different time, requests from addresses outside 127.0.0.0/8, and requests to ports that do not exist.
//
// A Harness is safe for concurrent use, but a Proxy is not.
package envoyoracle
