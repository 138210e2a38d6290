// Package meter aggregates the traffic counts that proxies report to one server.
//
// A report passes through these stages:
//
//   - Its sender is rate limited, and a repeated report is ignored (ingest.go).
//   - The labels of its samples are checked against the spec, because a proxy may lie (labels.go).
//   - Each sample is added to an edge, which is a combination of caller, service, port, grant and subset
//     (series_limits.go). Edges have no instance label, so their number does not depend on the number of instances.
//   - Every few seconds, a commit moves the new counts of each edge to the edge's history (history_retention.go)
//     and to the cumulative counters for Prometheus (prometheus.go), and appends them to a file (disk_journal.go).
//
// Servers share nothing until someone asks. A query then merges the history of all servers (query.go), and Prometheus
// sums their counters.
package meter
