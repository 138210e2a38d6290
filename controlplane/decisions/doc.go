// Package decisions receives authorization decisions from proxies through Envoy's access log service
// (envoy.service.accesslog.v3). It counts the requests whose verdict a shadow policy would change, tracks
// recent denials, plaintext callers and direct connections, and forwards reports of terminated connections. It also converts each
// reported decision to a decision record, which the records package stores.
//
// The package relies on the callbacks in Config to identify the reporting proxy and the services that the
// proxy authorizes.
//
// Invariants:
//
//   - A proxy can report only about its own workload. The workload comes from the proxy's certificate, never
//     from a log entry.
//   - Memory use is bounded regardless of what proxies send. MaxCounters, MaxDenials and MaxPlaintextCallers
//     limit the totals. Further limits apply per workload, per port and to string lengths.
//   - One namespace's reports cannot crowd out those of a namespace that reports little.
//   - Denials of callers without a mesh identity cannot crowd out those of callers that have one.
//   - Calls to destinations outside the mesh cannot crowd out other denials, and passed calls cannot crowd out denied
//     calls.
//   - Discarded reports are counted.
//
// Reports stay on the server that received them.
//
// All methods are safe for concurrent use.
//
// Porting from release 8df4afc: these names were replaced:
//
//	Config.Called, Cut  ServiceFor, OnCut
//	MaxOfWorkload       MaxCountersPerWorkload
//	Merge               MergeDifferences
package decisions
