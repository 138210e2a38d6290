// Package gameday checks that a change does exactly what ztctl says, and nothing else. It contains only tests, which
// have the system build tag.
//
// The test runs three servers, two gateway instances, seven sidecars and PostgreSQL as real processes on loopback
// addresses, and requires root. While bystanders keep calling, it performs a seeded sequence of operations, and later
// undoes each of them. It checks these invariants after every command:
//
//  1. Every probe whose verdict changed was announced by the plan or the dry run, and "ztctl can" agrees with the
//     proxies. Long responses that lose their access at the gateway end.
//  2. Exit code 0 means that the change is in effect on every required proxy, and lagging optional proxies are listed.
//  3. No bystander failed, apart from those of a proxy that the step stopped. A crash of an agent, or an
//     upgrade of an agent or of Envoy, may end only continuously verified streams. A gateway also ends the event streams
//     of a backend service that loses its share of a split. The bystanders in steady_test.go never reconnect.
//  4. Undoing a step restores the earlier verdicts, apart from announced erasures, ended logins and tombstones.
//  5. Once a split is confirmed, a backend with the weight 0 receives no request, each other backend receives some, and
//     the testers' requests reach only the canary. The rules' timeout and retries apply, and no POST is repeated.
//
// The records of people must have exactly the logins and logouts of the day. One operation also checks that they equal
// the requests and tunnels of its own people while the servers restart.
//
// To cover a new feature, add an entry to the table in operations_test.go. ZT_STEPS sets the number of steps, and
// ZT_OPERATIONS selects operations by parts of their names. The slow operations occur only in every third round,
// starting with the second, unless they are selected. The test reruns itself in a new network namespace for their
// firewall rules.
//
// TestDiagnosis uses a mesh of its own to check that ztctl names the true cause of each failure in
// diagnosis_failures_test.go.
package gameday
