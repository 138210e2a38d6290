// Package serve delivers the resources built by package xds to Envoy proxies over delta ADS, and tracks which
// versions each proxy has accepted.
//
// The package controls which resources a proxy may access, and when and in which order they are sent. It does
// not build resources, and it does not depend on spec documents, policies, Raft or certificates.
//
// Invariants:
//   - Config.Authorize determines which instance a stream belongs to. The stream can access only the
//     resources set for that instance. Any other requested name is reported as removed.
//   - A removed resource that Envoy would keep using is replaced instead (see xds.Replacement).
//   - A stream waits until its instance has a configuration. It never receives a partial configuration.
//   - Each version is sent once per stream. If the proxy rejects a version, that resource is resent on its
//     own, with exponential backoff, until the proxy accepts it or a newer version exists (see Retry). Types
//     for which Envoy would ACK a repeated version without validating it are not resent. If the rejected
//     resource has a fallback (see xds.Resource.WithFallback), the proxy receives the fallback instead.
//   - A response always contains the newest versions. Old versions never queue up for a slow proxy.
//   - A rejected resource does not delay other resources, with one exception: clusters are not removed while
//     a rejected listener or route may still use them.
//   - Updates are ordered make-before-break: new clusters first, then listeners and routes, then cluster
//     removals. Policies (ECDS), gates (RTDS) and secrets (SDS) are sent without waiting.
//   - Blocks and logouts overtake the other responses of all streams. A stream sends a filter that adds a Block before
//     other policies, and a filter that lifts a Block after their ACKs (see blocks.go and lifted_blocks.go).
//   - Each ECDS response contains a single resource, because Envoy rejects a response as a whole. An agent
//     may receive several such responses in one message (see package xdswire).
//   - A proxy has ACKed a revision once it has ACKed exactly that revision's version of every resource that
//     it should have. Later versions of endpoints count too (see endpoint_progress.go).
//
// The package implements the delta protocol itself instead of using the go-control-plane server. With
// thousands of proxies, that server spent much of its time creating a watch for every request and checking
// all of a proxy's resources after every ACK. This package caches the state of each type on each stream until
// the type changes, so the cost of an update or an ACK depends only on its size. The exception is a single pass over a
// proxy's clusters when any of them has changed.
//
// An index lists the proxies that have each cluster, so changed endpoints wake the cluster's callers without
// visiting the whole fleet.
//
// Each stream has two goroutines: one handles requests, and the other waits for the stream to end. Setters
// replace a proxy's immutable configuration and mark the changed types as pending on its streams. A small
// pool of senders, shared by all streams, then builds and writes the responses. Each stream has its own lock
// for its protocol state. No lock is held during a callback or while sending, except for the lock that
// serializes a stream's requests.
//
// Porting from release 8df4afc: these names were replaced:
//
//	Fleet.AgentSpeaks, Set, TakeChanged    SetAgentConnected, SetResources, DrainChanged
//	Fleet.Streaming, Connected, Status     HasStream and StatusOf, for each instance
//	Reading, Reading.Live                  LiveConfig, LiveConfig.Versions
//	ProxyStatus.SentRevision and the like  Sent, Acked, Enforced
//	Config.OnForeign, Progress.Forgotten   OnForeignName, Truncated
//	Span.Until, Retry.First, Retry.Most    LastRevision, InitialDelay, MaxDelay
package serve
