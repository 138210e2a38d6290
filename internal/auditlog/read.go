package auditlog

import (
	"bufio"
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"

	"github.com/ztmesh/ztmesh/controlplane/refusals"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/disk/journal"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// Read reads one server's audit log, and verifies the log against the hash of the cluster's newest committed
// audit record. If fn is not nil, Read calls fn with each encoded record. Read returns the verified records
// as a Chain. It also returns the number of old records that the server has deleted from the start of its
// log.
func Read(ctx context.Context, c ztv1.AdminServiceClient, fn func([]byte) error) (chain *Chain, deleted uint64, err error) {
	stream, err := c.ReadAudit(ctx, &ztv1.ReadAuditRequest{})
	if err != nil {
		return nil, 0, err
	}
	first, err := stream.Recv()
	if err != nil {
		return nil, 0, err
	}
	st, chain := first.Status, &Chain{}
	if len(st.Missing) > 0 {
		return nil, 0, fmt.Errorf("records %d to %d are missing", st.Missing[0].First, st.Missing[0].Last)
	}
	for {
		resp, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return nil, 0, err
		}
		for _, b := range resp.Records {
			if !chain.started {
				if r, err := state.ReadAudit(b); err == nil && r.Record.Sequence != st.LetGo+1 {
					return nil, 0, fmt.Errorf("records %d to %d are missing", st.LetGo+1, r.Record.Sequence-1)
				}
			}
			if err := chain.add(b); err != nil {
				return nil, 0, err
			}
			if fn == nil {
				continue
			}
			if err := fn(b); err != nil {
				return nil, 0, err
			}
		}
	}
	switch {
	case chain.sequence != st.Head.GetSequence():
		return nil, 0, fmt.Errorf("records %d to %d are missing: the end of the audit log was truncated", chain.sequence+1, st.Head.GetSequence())
	case !bytes.Equal(chain.hash, st.Head.GetHash()):
		return nil, 0, fmt.Errorf("record %d does not match the hash that the cluster committed: this record or an earlier record is forged", chain.sequence)
	}
	return chain, st.LetGo, nil
}

// VerifyIssuance verifies one server's issuance journal against the line count and hash that the cluster has
// recorded for it (the journal's anchor). VerifyIssuance returns the number of lines that the server still
// stores.
func VerifyIssuance(ctx context.Context, c ztv1.AdminServiceClient) (lines uint64, err error) {
	stream, err := c.ReadJournal(ctx, &ztv1.ReadJournalRequest{})
	if err != nil {
		return 0, err
	}
	first, err := stream.Recv()
	if err != nil {
		return 0, err
	}
	var content bytes.Buffer
	anchor, deleted := first.Anchor, identity.Head{Lines: first.LetGo, Hash: first.LetGoHash}
	anchoredHash := "" // hash of the line at the anchor's position
	if lines = deleted.Lines; lines == anchor.GetLines() {
		anchoredHash = deleted.Hash
	}
	for {
		resp, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return 0, err
		}
		for _, line := range resp.Lines {
			if lines++; lines == anchor.GetLines() {
				sum := sha256.Sum256(line)
				anchoredHash = hex.EncodeToString(sum[:])
			}
			content.Write(append(line, '\n'))
		}
	}
	if _, err := identity.VerifyJournal(&content, deleted); err != nil {
		return 0, err
	}
	switch {
	case deleted.Lines > anchor.GetLetGo():
		return 0, fmt.Errorf("the start of the journal was truncated: lines up to %d are missing, but the cluster recorded the deletion of only %d lines", deleted.Lines, anchor.GetLetGo())
	case lines < anchor.GetLines():
		return 0, fmt.Errorf("the journal has %d lines, but the cluster recorded %d: the end of the journal was truncated", lines, anchor.GetLines())
	case anchoredHash != anchor.GetHash():
		return 0, fmt.Errorf("line %d does not match the hash that the cluster recorded: this line or an earlier line was modified", anchor.GetLines())
	}
	if first.Refused != "" {
		return 0, errors.New(first.Refused)
	}
	return lines - deleted.Lines, nil
}

// ReadRefusals reads and verifies one server's journal of rejected calls. If fn is not nil,
// ReadRefusals calls it with the server's ID and each line. It returns the numbers of the first and
// last lines.
func ReadRefusals(ctx context.Context, c ztv1.AdminServiceClient, fn func(server string, line []byte) error) (first, last uint64, err error) {
	stream, err := c.ReadRefusals(ctx, &ztv1.ReadRefusalsRequest{})
	if err != nil {
		return 0, 0, err
	}
	begin, err := stream.Recv()
	if err != nil {
		return 0, 0, err
	}
	head := journal.Head{Lines: begin.LetGo, Hash: begin.LetGoHash}
	in := bufio.NewReaderSize(nil, 64<<10) // so that Verify does not allocate a buffer for each line
	for {
		resp, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return begin.LetGo + 1, head.Lines, nil
		}
		if err != nil {
			return 0, 0, err
		}
		for _, line := range resp.Lines {
			in.Reset(bytes.NewReader(append(line, '\n')))
			if head, err = journal.Verify(in, head, refusals.Check); err != nil {
				return 0, 0, err
			}
			if fn == nil {
				continue
			}
			if err := fn(begin.Server, line); err != nil {
				return 0, 0, err
			}
		}
	}
}
