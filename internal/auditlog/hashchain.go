// Package auditlog verifies a cluster's tamper-evident logs from the client side: the audit log, the
// issuance journal, and the journal of rejected calls. It reads them through the Admin API or from
// export files and recomputes their hash chains.
//
// Package store/state defines the audit records, and package store/audit stores them on a server.
package auditlog

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"strconv"
	"strings"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// Chain is a verified sequence of consecutive audit records. Each record contains the hash of the
// previous record. The zero value is an empty chain.
type Chain struct {
	started  bool
	sequence uint64            // number of the last record
	hash     []byte            // hash of the last record
	hashes   map[uint64][]byte // hashes of all records, by number

	// baseSequence and baseHash identify the record that precedes the chain's first record.
	baseSequence uint64
	baseHash     []byte
	restored     bool // whether the first record logs a restore from a backup
}

// Empty reports whether the chain has no records.
func (c *Chain) Empty() bool { return !c.started }

// First returns the number of the first record.
func (c *Chain) First() uint64 { return c.baseSequence + 1 }

// Last returns the number of the last record.
func (c *Chain) Last() uint64 { return c.sequence }

// StartsWithRestore reports whether the first record logs a restore from a backup. Earlier records
// then exist only in the old cluster.
func (c *Chain) StartsWithRestore() bool { return c.restored }

// The add method verifies an encoded record and appends it to the chain. The record must link to the last
// record in the chain. The first record of an empty chain is exempt, because a chain may start in the middle
// of the audit log.
func (c *Chain) add(b []byte) error {
	r, err := state.ReadAudit(b)
	if err != nil {
		return fmt.Errorf("record %d %w", c.sequence+1, err)
	}
	if !c.started {
		c.started, c.sequence, c.hash, c.hashes = true, r.Record.Sequence-1, r.Record.Previous, map[uint64][]byte{}
		c.baseSequence, c.baseHash, c.restored = c.sequence, c.hash, isRestore(r.Record)
	}
	if _, err := state.CheckAudit(b, c.sequence, c.hash); err != nil {
		return fmt.Errorf("record %d %w", c.sequence+1, err)
	}
	c.sequence, c.hash = r.Record.Sequence, r.Hash
	c.hashes[c.sequence] = r.Hash
	return nil
}

// isRestore reports whether r logs a restore from a backup.
func isRestore(r *logv1.AuditRecord) bool { return r.GetOperation() == "restored" }

// Head returns the number and hash of the last record as RECORD:SHA256, the format that CheckHead
// accepts.
func (c *Chain) Head() string { return fmt.Sprintf("%d:%x", c.sequence, c.hash) }

// CheckContinues verifies that the chain is a continuation of an earlier export of the audit log. One
// mismatch is not an error. If the chain starts with a restore from a backup, the restored cluster has lost
// the exported records that were created after that backup. CheckContinues then returns the number of lost
// records.
func (c *Chain) CheckContinues(export *Chain) (lost uint64, err error) {
	if export.sequence < c.baseSequence {
		return 0, fmt.Errorf("records %d to %d are missing from both the server's audit log and the export", export.sequence+1, c.baseSequence)
	}
	if exported := export.hashes[c.baseSequence]; exported != nil && !bytes.Equal(exported, c.baseHash) {
		return 0, fmt.Errorf("record %d of the export does not link to record %d on the server. Either the export is "+
			"from another cluster, or a record at or before this position is forged", c.baseSequence, c.baseSequence+1)
	}
	if next := export.hashes[c.baseSequence+1]; c.restored && next != nil && !bytes.Equal(next, c.hashes[c.baseSequence+1]) {
		return export.sequence - c.baseSequence, nil
	}
	return 0, CheckSame(export, c)
}

// CheckSame verifies that two copies of the audit log agree. It compares only the newest record that both
// chains have reached. That is enough, because each record's hash depends on all earlier records. If the
// first argument is nil, CheckSame returns nil.
func CheckSame(a, b *Chain) error {
	if a == nil {
		return nil
	}
	last := min(a.sequence, b.sequence)
	if ha, hb := a.hashes[last], b.hashes[last]; ha != nil && hb != nil && !bytes.Equal(ha, hb) {
		return fmt.Errorf("record %d differs from the same record on a previously verified server: this record or an earlier record is forged", last)
	}
	return nil
}

// CheckHead verifies that the chain contains a given record and that the record is unchanged. The argument
// identifies the record in the format RECORD:SHA256. An empty argument is always accepted.
func (c *Chain) CheckHead(head string) error {
	if head == "" {
		return nil
	}
	number, hash, _ := strings.Cut(head, ":")
	sequence, err := strconv.ParseUint(number, 10, 64)
	if sum, herr := hex.DecodeString(hash); err != nil || herr != nil || len(sum) != sha256.Size {
		return fmt.Errorf("--head must have the format RECORD:SHA256, not %q", head)
	}
	if got, ok := c.hashes[sequence]; !ok {
		return fmt.Errorf("record %d is missing", sequence)
	} else if hex.EncodeToString(got) != hash {
		return fmt.Errorf("record %d does not match the hash in --head: this record or an earlier record was modified", sequence)
	}
	return nil
}

// CheckHeadIn verifies that the audit record identified by head (RECORD:SHA256) exists and is unchanged. It
// normally looks for the record in the chain, as Chain.CheckHead does. If the record precedes the start of
// the chain and the export parameter is not nil, it looks in that earlier export instead.
func CheckHeadIn(chain, export *Chain, head string) error {
	number, _, _ := strings.Cut(head, ":")
	if sequence, err := strconv.ParseUint(number, 10, 64); err == nil && export != nil && sequence <= chain.baseSequence {
		return export.CheckHead(head)
	}
	return chain.CheckHead(head)
}

// undoTo handles an audit record that logs a restore from a backup. Such a record links to the last record in
// the backup, which may lie before the end of this chain. undoTo removes all records after that point, and
// returns how many it removed. It changes nothing and returns 0 in these cases:
//   - The given record does not log a restore.
//   - The given record already links to the end of the chain.
//   - The given record links to a record that is not in the chain.
func (c *Chain) undoTo(r *logv1.AuditRecord) (lost uint64) {
	last := r.GetSequence() - 1
	if !c.started || !isRestore(r) || last >= c.sequence || !bytes.Equal(c.hashes[last], r.GetPrevious()) {
		return 0
	}
	lost = c.sequence - last
	for n := last + 1; n <= c.sequence; n++ {
		delete(c.hashes, n)
	}
	c.sequence, c.hash = last, r.GetPrevious()
	return lost
}
