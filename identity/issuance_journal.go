package identity

import (
	"encoding/json"
	"fmt"
	"io"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/internal/disk/journal"
	"github.com/ztmesh/ztmesh/internal/failpoint"
)

// Journal is a server's issuance journal. It contains one line per Issuance, and each line is durable before
// the corresponding signature is created. Verification detects lines that were changed, removed or reordered.
// To detect truncation as well, the cluster records the position of the journal's last line (its [Head]) in
// the Raft log.
//
// The issuances themselves are not stored in the Raft log, because one entry per certificate would make up
// most of the log.
type Journal struct {
	*journal.Journal

	mu      sync.Mutex // guards the refused field
	refused error      // why signing is disabled, or nil if it is enabled
}

// Head identifies the last line of a journal.
type Head = journal.Head

// JournalError is returned when a journal line is corrupt or has been modified.
type JournalError = journal.DamageError

// OpenJournal opens the issuance journal at path and verifies every line. The file must have mode 0600. If a
// crash left an incomplete last line, OpenJournal discards that line. Discarding it is safe, because a
// certificate is signed only after its line is complete and durable.
func OpenJournal(path string) (*Journal, error) { return OpenJournalIn(path, 0) }

// OpenJournalIn is like OpenJournal, but sets the segment size in bytes. A size of 0 selects the default.
func OpenJournalIn(path string, segment int64) (*Journal, error) {
	j, err := journal.Open(journal.Config{Path: path, SegmentBytes: segment, Check: journal.Check[Issuance], Time: timeOfIssuance})
	if err != nil {
		return nil, err
	}
	return &Journal{Journal: j}, nil
}

// Append writes a line for the issuance and returns once the line is durable. Concurrent calls share one
// fsync. After an error, every later call fails, because the state of the disk is unknown and every signature
// must be recorded.
func (j *Journal) Append(i Issuance) error {
	j.mu.Lock()
	refused := j.refused
	j.mu.Unlock()
	if refused != nil {
		return refused
	}
	b, err := json.Marshal(i)
	if err != nil {
		return fmt.Errorf("journal: %w", err)
	}
	failpoint.Hit("identity.journal.write")
	line, err := j.Journal.Append(b)
	if err != nil {
		return err
	}
	failpoint.Hit("identity.journal.written")
	if err := j.Sync(line); err != nil {
		return err
	}
	failpoint.Hit("identity.journal.synced")
	return nil
}

// Refuse disables signing: every later Append fails with err until Refuse(nil) is called.
func (j *Journal) Refuse(err error) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.refused = err
}

// Refused returns the reason that signing is disabled, or nil if signing is enabled.
func (j *Journal) Refused() error {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.refused
}

// VerifyJournal verifies the journal lines in r, which must continue from the given Head, and returns the
// Head of the last line. It returns a *JournalError for the first invalid line. An incomplete last line is
// invalid.
func VerifyJournal(r io.Reader, after Head) (Head, error) {
	return journal.Verify(r, after, journal.Check[Issuance])
}

func timeOfIssuance(body []byte) time.Time {
	var i Issuance
	if json.Unmarshal(body, &i) != nil {
		return time.Time{}
	}
	return i.Time
}
