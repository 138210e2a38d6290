package store

import (
	"context"
	"errors"

	"github.com/hashicorp/raft"
)

// The methods in this file support the rotation of the keys that encrypt the store's data (see
// Config.Cipher). The store never re-encrypts existing data. An old key therefore stays in use until all log
// segments and snapshots that it encrypted have been removed.

// NewSegment starts a new log segment at the next entry, so that all earlier segments can be removed once a
// snapshot covers them.
func (s *Store) NewSegment() { s.disk.NewSegment() }

// Snapshot writes a snapshot immediately and then truncates the log as usual. It does nothing if there is no
// new entry to include.
func (s *Store) Snapshot(ctx context.Context) error {
	err := s.run(ctx, func() error { return s.raft.Snapshot().Error() })
	if errors.Is(err, raft.ErrNothingNewToSnapshot) {
		return nil
	}
	return err
}

// AtRest returns ciphertext samples, from which the caller can determine which data keys are still in use on
// disk. The samples are the leading bytes of every snapshot and of the oldest log entry. One log entry is
// enough, because newer entries never use an older key. If the log is empty, AtRest returns no samples and
// false, and the caller must not conclude that any key is unused.
func (s *Store) AtRest() (beginnings [][]byte, complete bool, err error) { return s.disk.Beginnings() }
