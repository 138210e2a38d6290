// Package crash kills real servers at every failpoint while they are under load, restarts them, and checks
// the cluster's state against the responses that its clients received. It contains only tests, which have the
// system build tag.
//
// Each cycle has these steps:
//
//  1. The test arms a failpoint in a running or starting server.
//  2. The server is killed with SIGKILL at the failpoint. In some cycles, other servers are killed too, at a
//     random time.
//  3. All servers are restarted, and the clients retry their calls until the outcomes are known.
//  4. The test compares the clients' ledger, the issuance journals and the states of all three servers.
//
// ZT_CYCLES sets the number of cycles. The full tier runs one for each failpoint, and the short tier a quarter of
// them. ZT_SEED determines their order. ZT_FAILPOINTS limits the run to a comma-separated list of failpoints. Use
// `make crash` for a long run.
package crash
