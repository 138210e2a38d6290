package state

import (
	"crypto/sha256"
	"encoding/binary"
	"errors"
)

// HashKind is the way in which Hash is computed. Hashes of different kinds cannot be compared.
const HashKind = 1

// Hash is a hash of everything that a snapshot of the state has.
type Hash [sha256.Size]byte

// ErrCorrupt is returned by Check when a record is not what the entries have made it. The
// memory of this machine is faulty.
var ErrCorrupt = errors.New("the state in memory is not what the log has led to")

// collection is a set of records with two digests: the one that was kept up to date, and the
// one that is computed from the records.
type collection interface {
	Len() int
	known() digest
	sum() digest
}

// collections returns all that a snapshot has beside its header. The order never changes: new
// ones are added at the end.
func (s *State) collections() []collection {
	return []collection{
		s.documents, s.namespaces, s.tokens, s.instances, s.admins, s.servers, s.retired, s.proposals, s.anchors, s.history, s.outcomes,
		s.addresses, s.bundles, s.jwtKeys, s.evidence, s.kubernetes,
	}
}

// Hash returns the hash of the state. It takes a few microseconds, however large the state is,
// because Apply keeps the digests up to date.
//
// It is the SHA-256 of the snapshot's header and, for each collection that is not empty, its
// number, the number of its records, and the sum of their SHA-256. A Merkle tree could also
// tell which record differs, as two snapshots do.
func (s *State) Hash() Hash {
	b, err := marshal.Marshal(s.header())
	if err != nil {
		panic(err) // it came from bytes
	}
	b = binary.BigEndian.AppendUint64(b, uint64(len(b)))
	for i, c := range s.collections() {
		if n := c.Len(); n > 0 {
			b = binary.BigEndian.AppendUint64(b, uint64(i))
			b = binary.BigEndian.AppendUint64(b, uint64(n))
			b = c.known().append(b)
		}
	}
	return sha256.Sum256(b)
}

// Check returns ErrCorrupt unless every record is what it was when it was added. It reads the
// whole state.
func (s *State) Check() error {
	for _, c := range s.collections() {
		if c.sum() != c.known() {
			return ErrCorrupt
		}
	}
	return nil
}
