package audit

import (
	"bufio"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"strconv"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/internal/disk/chain"
	"github.com/ztmesh/ztmesh/store/state"
)

// frames is the chain.Format of the audit log. Each record is preceded by two little-endian uint32 values:
// the record's length, and the CRC-32C of the length and the record. The directory contains these files:
//
//	SEQUENCE.audit  a segment, named after the 20-digit sequence number of its first record
//	complete        identifies the newest record that is known to be durable
//	anchor          identifies the last record that was removed
type frames struct{}

const (
	suffix    = ".audit"
	frameHead = 8
	// maxRecord is the maximum size of a record. The limit prevents a corrupt length field from causing a
	// huge allocation. A typical record has a few hundred bytes.
	maxRecord = 1 << 20
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

func frameSum(length, record []byte) uint32 {
	return crc32.Update(crc32.Checksum(length, castagnoli), castagnoli, record)
}

func (frames) SegmentName(first, _ uint64) string { return fmt.Sprintf("%020d%s", first, suffix) }

func (f frames) ParseName(name string) (first, last uint64, ok bool) {
	first, err := strconv.ParseUint(strings.TrimSuffix(name, suffix), 10, 64)
	return first, 0, err == nil && first > 0 && name == f.SegmentName(first, 0)
}

func (frames) AppendRecord(b, record []byte) []byte {
	var head [frameHead]byte
	binary.LittleEndian.PutUint32(head[:], uint32(len(record)))
	binary.LittleEndian.PutUint32(head[4:], frameSum(head[:4], record))
	return append(append(b, head[:]...), record...)
}

func (frames) ReadRecord(r *bufio.Reader) ([]byte, int64, error) {
	var head [frameHead]byte
	if _, err := io.ReadFull(r, head[:]); err == io.ErrUnexpectedEOF {
		return nil, 0, chain.CutOff
	} else if err != nil {
		return nil, 0, err
	}
	n := binary.LittleEndian.Uint32(head[:])
	if n == 0 || n > maxRecord {
		return nil, 0, chain.Damage("has an invalid length")
	}
	b := make([]byte, n)
	if _, err := io.ReadFull(r, b); err == io.EOF || err == io.ErrUnexpectedEOF {
		return nil, 0, chain.CutOff
	} else if err != nil {
		return nil, 0, err
	}
	if binary.LittleEndian.Uint32(head[4:]) != frameSum(head[:4], b) {
		return nil, 0, chain.Damage("has an invalid checksum")
	}
	return b, int64(frameHead) + int64(n), nil
}

func (frames) Link(record []byte) (chain.Link, error) {
	a, err := state.ReadAudit(record)
	if err != nil {
		return chain.Link{}, err
	}
	return chain.Link{Number: a.Record.GetSequence(), Previous: string(a.Record.GetPrevious()), Hash: string(a.Hash)}, nil
}

func (frames) Time(record []byte) time.Time {
	a, err := state.ReadAudit(record)
	if err != nil {
		return time.Time{}
	}
	return a.Record.GetWhen().AsTime()
}

func (frames) RemovedName() string { return "anchor" }

func (frames) SyncedName() string { return "complete" }

// EncodeHead encodes the sequence number and hash of h, followed by a CRC-32C of both.
func (frames) EncodeHead(h chain.Head) []byte {
	body := fmt.Sprintf("%d %x", h.Number, h.Hash)
	return fmt.Appendf(nil, "%s %08x\n", body, crc32.Checksum([]byte(body), castagnoli))
}

func (f frames) DecodeHead(b []byte) (chain.Head, bool) {
	part := strings.Fields(string(b))
	if len(part) != 3 {
		return chain.Head{}, false
	}
	number, nerr := strconv.ParseUint(part[0], 10, 64)
	hash, herr := hex.DecodeString(part[1])
	h := chain.Head{Number: number, Hash: string(hash)}
	return h, errors.Join(nerr, herr) == nil && string(f.EncodeHead(h)) == string(b)
}
