// Package state defines the cluster's replicated state as an immutable value.
//
// It also defines the meaning of log entries: [Apply] takes a [State] and an entry, and returns the next
// State. This package does not authorize callers, receive entries or read the clock. The proposer chooses all
// IDs, random numbers, hashes and timestamps in advance. Documents are stored as a key and opaque bytes, so
// that the log does not depend on the schema of the version that reads it.
//
// Invariants:
//   - Apply is pure, deterministic and defined for every input. The same entries at the same indexes produce
//     identical [State.WriteTo] output on every server, in every version that supports their format.
//   - A State is immutable and safe for concurrent use. Its collections are persistent data structures, so
//     each State shares all unchanged data with its predecessor.
//   - A rejected entry changes only Index, When and the audit chain.
//   - Revision and When never decrease.
//
// Protobuf messages are shared rather than copied. Callers must not modify an applied entry or a message that
// an accessor returns.
//
// Only the state machine in package store calls Apply. All other code only reads states.
//
// Porting from release 8df4afc: State.Retired returns a record instead of a time, and Sow is gone.
package state

import (
	"iter"
	"time"

	"github.com/ztmesh/ztmesh/internal/util/radix"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// Document is a stored document. Bytes is its canonical encoding.
type Document struct {
	Key      Key
	Bytes    []byte
	Revision uint64 // the revision that last changed the document
}

// State is an immutable state of the cluster. The zero value is not usable; create a State with [New] or
// [Read].
type State struct {
	index    uint64
	revision uint64
	lineage  Lineage
	when     time.Time

	trustDomain string
	clusterID   string
	routing     string        // see DefaultRouting
	roots       []*logv1.Root // the first is the signing root
	epoch       uint64        // the number of times that the cluster has been restored
	epochID     string        // empty in the first epoch
	retiredKeys []string

	documents    *tree[*Document] // by Key.radix
	namespaces   *tree[uint64]    // name → the revision that last changed it
	tokens       *tree[*logv1.Token]
	instances    *tree[*logv1.Instance]
	members      *radix.Tree[struct{}] // index of instances by workload; the key is the workload, a NUL byte and the instance ID
	suspendedEnd *radix.Tree[string]   // suspended instance IDs, ordered by expiration time
	admins       *tree[*logv1.Admin]
	servers      *tree[*logv1.Server]
	retired      *tree[*logv1.Retired]           // tombstones by workload; some may have expired
	retiredEnd   *radix.Tree[string]             // tombstoned workloads, ordered by expiration time
	proposals    *tree[*logv1.Proposal]          // by namespace
	anchors      *tree[*logv1.JournalAnchor]     // by server
	addresses    *tree[*logv1.VirtualAddress]    // by service
	bundles      *tree[*logv1.TrustBundle]       // by trust domain
	jwtKeys      *tree[*logv1.PutJWTKeys]        // by server
	evidence     *tree[*logv1.UsedEvidence]      // by attestation data ID
	evidenceEnd  *radix.Tree[string]             // IDs of unexpired attestation data, ordered by expiration time
	kubernetes   *tree[*logv1.KubernetesService] // by KubernetesServiceKey
	nodes        *tree[*logv1.KubernetesNodes]   // by cluster
	credentials  *tree[*logv1.CredentialValue]   // by Credential

	credentialKey []byte // see SealedCredentialKey

	loginKeys        *logv1.LoginKeys
	ended            *tree[*logv1.EndedLogin]          // by gateway and key
	endedEnd         *radix.Tree[*logv1.EndedLogin]    // ordered by expiration time
	endedLists       *radix.Tree[endedList]            // by gateway
	refreshClients   *tree[*logv1.RefreshClient]       // by ID
	acmeAccounts     *tree[*logv1.ACMEAccount]         // by gateway and directory
	acmeCertificates *tree[*logv1.ACMECertificate]     // by gateway and host
	requests         *tree[*logv1.AccessRequest]       // by ID
	requestsIn       *radix.Tree[*logv1.AccessRequest] // by namespace and ID
	requestsEnd      *radix.Tree[*logv1.AccessRequest] // ordered by dueAt

	needs uint32 // the newest format of any entry that took effect; 0 until an entry reaches stickyFormat

	auditSequence uint64 // the sequence number of the newest audit record
	auditHash     []byte // the hash of the newest audit record

	history      *tree[*logv1.Revision] // by big-endian revision
	historyBytes int
	outcomes     *tree[*logv1.Outcome] // by idempotency key
	outcomeOrder *radix.Tree[string]   // idempotency keys, oldest first
}

// New returns the empty state that precedes the first entry.
func New() *State {
	return &State{
		when:         time.Unix(0, 0).UTC(),
		documents:    newTree(encodeDocument),
		namespaces:   newTree(encodeNumber),
		tokens:       newTree(encodeMessage[*logv1.Token]),
		instances:    newTree(encodeMessage[*logv1.Instance]),
		members:      radix.New[struct{}](),
		suspendedEnd: radix.New[string](),
		admins:       newTree(encodeMessage[*logv1.Admin]),
		servers:      newTree(encodeMessage[*logv1.Server]),
		retired:      newTree(encodeMessage[*logv1.Retired]),
		retiredEnd:   radix.New[string](),
		proposals:    newTree(encodeMessage[*logv1.Proposal]),
		anchors:      newTree(encodeMessage[*logv1.JournalAnchor]),
		history:      newTree(encodeMessage[*logv1.Revision]),
		outcomes:     newTree(encodeMessage[*logv1.Outcome]),
		outcomeOrder: radix.New[string](),
		addresses:    newTree(encodeAddress),
		bundles:      newTree(encodeMessage[*logv1.TrustBundle]),
		jwtKeys:      newTree(encodeMessage[*logv1.PutJWTKeys]),
		evidence:     newTree(encodeMessage[*logv1.UsedEvidence]),
		evidenceEnd:  radix.New[string](),
		kubernetes:   newTree(encodeMessage[*logv1.KubernetesService]),
		nodes:        newTree(encodeMessage[*logv1.KubernetesNodes]),
		credentials:  newTree(encodeMessage[*logv1.CredentialValue]),

		ended:            newTree(encodeMessage[*logv1.EndedLogin]),
		endedEnd:         radix.New[*logv1.EndedLogin](),
		endedLists:       radix.New[endedList](),
		refreshClients:   newTree(encodeMessage[*logv1.RefreshClient]),
		acmeAccounts:     newTree(encodeMessage[*logv1.ACMEAccount]),
		acmeCertificates: newTree(encodeMessage[*logv1.ACMECertificate]),
		requests:         newTree(encodeMessage[*logv1.AccessRequest]),
		requestsIn:       radix.New[*logv1.AccessRequest](),
		requestsEnd:      radix.New[*logv1.AccessRequest](),
	}
}

// Index returns the Raft index of the last entry that was applied.
func (s *State) Index() uint64 { return s.index }

// Revision returns the log index of the last entry that changed any document. It returns 0 if no entry has
// changed a document yet.
func (s *State) Revision() uint64 { return s.revision }

// Lineage returns the lineage of the documents.
func (s *State) Lineage() Lineage { return s.lineage }

// When returns the state's time in UTC, which is the latest timestamp of any applied entry. Before
// the first entry, the state's time is the Unix epoch.
func (s *State) When() time.Time { return s.when }

// Initialized reports whether an Init entry was applied.
func (s *State) Initialized() bool { return s.clusterID != "" }

// TrustDomain returns the trust domain, or "" if the cluster is not initialized.
func (s *State) TrustDomain() string { return s.trustDomain }

// DefaultRouting returns the routing mode that applies while the Mesh does not set one. The result is empty if
// the cluster was created before log format 5.
func (s *State) DefaultRouting() string { return s.routing }

// ClusterID returns the cluster's ID, or "" if the cluster is not initialized.
func (s *State) ClusterID() string { return s.clusterID }

// Epoch returns the number of times that the cluster has been restored from a backup, and the ID of the
// current epoch. Each restore starts an epoch with a new random ID. The first epoch's ID is the cluster ID.
// Servers from another epoch do not belong to this cluster, even though they have the same root certificate.
func (s *State) Epoch() (number uint64, id string) {
	if s.epoch == 0 {
		return 0, s.clusterID
	}
	return s.epoch, s.epochID
}

// Raised returns a copy of the state whose log index is increased by the given amount, as if that many no-op
// entries had been applied. Restoring a backup and recovering from a lost quorum both replace the cluster's
// Raft log with a new log that starts from a saved state. The old log may have contained entries beyond that
// state. Both procedures call Raised so that the new log does not reuse the indexes of those entries.
func (s *State) Raised(by uint64) *State {
	next := *s
	next.index += by
	return &next
}

// Document returns the document with key k.
func (s *State) Document(k Key) (Document, bool) {
	d, ok := s.documents.Get(k.radix())
	if !ok {
		return Document{}, false
	}
	return *d, true
}

// Documents returns the documents of the given kind and namespace, sorted by kind, namespace and name. An
// empty kind matches every kind. An empty namespace matches every namespace.
func (s *State) Documents(kind, namespace string) iter.Seq[Document] {
	return s.DocumentsAfter(Key{}, kind, namespace)
}

// DocumentsAfter is like Documents, but returns only the documents whose keys sort after the given key. The
// key does not have to exist. DocumentsAfter is used for pagination.
func (s *State) DocumentsAfter(after Key, kind, namespace string) iter.Seq[Document] {
	return func(yield func(Document) bool) {
		from := after
		if kind > from.Kind {
			from = Key{Kind: kind, Namespace: namespace}
		}
		it := s.documents.Root().Iterator()
		it.SeekLowerBound(from.radix())
		for _, r, ok := it.Next(); ok; _, r, ok = it.Next() {
			d := r.value
			k := d.Key
			switch {
			case kind != "" && k.Kind != kind:
				return
			case namespace != "" && k.Namespace < namespace:
				it = s.seek(Key{Kind: k.Kind, Namespace: namespace})
			case namespace != "" && k.Namespace > namespace:
				if kind != "" {
					return
				}
				it = s.seek(Key{Kind: k.Kind + "\x01"}) // Skip to the next kind.
			case k == after:
			case !yield(*d):
				return
			}
		}
	}
}

// seek returns an iterator that starts at the first document whose key is not less than k.
func (s *State) seek(k Key) *radix.Iterator[record[*Document]] {
	it := s.documents.Root().Iterator()
	it.SeekLowerBound(k.radix())
	return it
}

// NumDocuments returns the number of documents.
func (s *State) NumDocuments() int { return s.documents.Len() }

// NamespaceRevision returns the last revision that changed a document in the namespace. It does so even if
// the namespace is currently empty. It returns 0 if the namespace has never had a document.
func (s *State) NamespaceRevision(namespace string) uint64 {
	rev, _ := s.namespaces.Get([]byte(namespace))
	return rev
}

// Namespaces returns every namespace that has ever had a document, sorted by name. Each namespace is paired
// with the revision that last changed it.
func (s *State) Namespaces() iter.Seq2[string, uint64] {
	return func(yield func(string, uint64) bool) {
		it := s.namespaces.Root().Iterator()
		for k, rev, ok := it.Next(); ok; k, rev, ok = it.Next() {
			if !yield(string(k), rev.value) {
				return
			}
		}
	}
}

// values returns the values of a tree in the order of their keys.
func values[T any](t *tree[T]) iter.Seq[T] {
	return func(yield func(T) bool) {
		it := t.Root().Iterator()
		for _, r, ok := it.Next(); ok; _, r, ok = it.Next() {
			if !yield(r.value) {
				return
			}
		}
	}
}
