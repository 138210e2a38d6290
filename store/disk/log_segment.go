package disk

import (
	"bufio"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"path/filepath"
	"time"

	"github.com/hashicorp/raft"

	"github.com/ztmesh/ztmesh/internal/disk/files"
)

// A segment is a log file that contains consecutive entries. Its layout is:
//
//	header  magic, index of the first entry, seed, checksum of these fields
//	record  body length, checksum, body
//	...
//	zeros up to the end of the preallocated space
//
// A record's checksum is the CRC-32C of its length and body, initialized with the previous record's checksum.
// The first record uses the seed, which is the checksum of the last record in the previous segment. A record
// is therefore valid only after its original predecessor, and data left over from an earlier torn write
// cannot be mistaken for entries.
type segment struct {
	name    string
	file    files.File
	first   uint64
	seed    uint32
	records []record // one for each entry
	size    int64    // the allocated size of the file
}

// The record type holds the position of a log entry in its segment.
type record struct {
	offset int64
	length uint32 // the length of the body
	sum    uint32
}

const (
	segmentMagic  = "ztlog1\n\x00"
	segmentSuffix = ".log"
	headerSize    = len(segmentMagic) + 8 + 4 + 4
	recordHead    = 4 + 4
	bodyHead      = 8 + 8 + 1 + 8 + 4
	// maxBody is the maximum length of a record body. A larger length indicates damage.
	maxBody = MaxEntry + 64<<10
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

func segmentName(first uint64) string { return fmt.Sprintf("%020d%s", first, segmentSuffix) }

// parseSegmentName is the inverse of segmentName.
func parseSegmentName(name string) (first uint64, ok bool) {
	_, err := fmt.Sscanf(name, "%020d"+segmentSuffix, &first)
	return first, err == nil && segmentName(first) == name
}

func (s *segment) last() uint64 { return s.first + uint64(len(s.records)) - 1 }

// end returns the offset after the last record.
func (s *segment) end() int64 {
	if len(s.records) == 0 {
		return int64(headerSize)
	}
	p := s.records[len(s.records)-1]
	return p.offset + recordHead + int64(p.length)
}

// nextSeed returns the initial checksum value for the next record.
func (s *segment) nextSeed() uint32 { return s.seedOf(len(s.records)) }

// seedOf returns the initial checksum value for record i.
func (s *segment) seedOf(i int) uint32 {
	if i == 0 {
		return s.seed
	}
	return s.records[i-1].sum
}

func (s *segment) header() []byte {
	b := make([]byte, 0, headerSize)
	b = append(b, segmentMagic...)
	b = binary.LittleEndian.AppendUint64(b, s.first)
	b = binary.LittleEndian.AppendUint32(b, s.seed)
	return binary.LittleEndian.AppendUint32(b, crc32.Checksum(b, castagnoli))
}

// appendRecord encodes e as a record and appends it to b.
func appendRecord(b []byte, seed uint32, e *raft.Log) ([]byte, record) {
	length := bodyHead + len(e.Extensions) + len(e.Data)
	start := len(b)
	b = binary.LittleEndian.AppendUint32(b, uint32(length))
	b = binary.LittleEndian.AppendUint32(b, 0)
	b = binary.LittleEndian.AppendUint64(b, e.Index)
	b = binary.LittleEndian.AppendUint64(b, e.Term)
	b = append(b, byte(e.Type))
	var at int64
	if !e.AppendedAt.IsZero() {
		at = e.AppendedAt.UnixNano()
	}
	b = binary.LittleEndian.AppendUint64(b, uint64(at))
	b = binary.LittleEndian.AppendUint32(b, uint32(len(e.Extensions)))
	b = append(b, e.Extensions...)
	b = append(b, e.Data...)
	sum := recordSum(seed, b[start:start+4], b[start+recordHead:])
	binary.LittleEndian.PutUint32(b[start+4:], sum)
	return b, record{length: uint32(length), sum: sum}
}

func recordSum(seed uint32, length, body []byte) uint32 {
	return crc32.Update(crc32.Update(seed, castagnoli, length), castagnoli, body)
}

// decodeBody decodes an entry from a record body whose checksum has been verified. The entry shares memory
// with b.
func decodeBody(b []byte, to *raft.Log) error {
	if len(b) < bodyHead {
		return fmt.Errorf("%w: a record of %d bytes is too short", ErrDamaged, len(b))
	}
	extensions := binary.LittleEndian.Uint32(b[bodyHead-4:])
	if int64(extensions) > int64(len(b)-bodyHead) {
		return fmt.Errorf("%w: %d bytes of extensions do not fit in a record of %d bytes", ErrDamaged, extensions, len(b))
	}
	*to = raft.Log{
		Index: binary.LittleEndian.Uint64(b), Term: binary.LittleEndian.Uint64(b[8:]), Type: raft.LogType(b[16]),
	}
	if at := int64(binary.LittleEndian.Uint64(b[17:])); at != 0 {
		to.AppendedAt = time.Unix(0, at)
	}
	rest := b[bodyHead:]
	if extensions > 0 {
		to.Extensions = rest[:extensions:extensions]
	}
	to.Data = rest[extensions:]
	return nil
}

// read reads entry i of the segment.
func (s *segment) read(i int, to *raft.Log) error {
	p := s.records[i]
	b := make([]byte, recordHead+int(p.length))
	if n, err := s.file.ReadAt(b, p.offset); err != nil && (n < len(b) || !errors.Is(err, io.EOF)) {
		return fmt.Errorf("%s at offset %d: %w", s.name, p.offset, err)
	}
	index := s.first + uint64(i)
	sum := recordSum(s.seedOf(i), b[:4], b[recordHead:])
	if binary.LittleEndian.Uint32(b) != p.length || binary.LittleEndian.Uint32(b[4:]) != p.sum || sum != p.sum {
		return fmt.Errorf("%s at offset %d: %w: entry %d has an invalid checksum", s.name, p.offset, ErrDamaged, index)
	}
	if err := decodeBody(b[recordHead:], to); err != nil {
		return fmt.Errorf("%s at offset %d: %w", s.name, p.offset, err)
	}
	if to.Index != index {
		return fmt.Errorf("%s at offset %d: %w: found entry %d instead of entry %d", s.name, p.offset, ErrDamaged, to.Index, index)
	}
	return nil
}

// openSegment reads a segment up to its first invalid record. The string result describes why that record is
// invalid. The error result is only for file system errors. A segment with an invalid header is treated as
// having no entries.
func openSegment(system files.System, dir, name string, first uint64) (s *segment, bad string, err error) {
	s = &segment{name: filepath.Join(dir, name), first: first}
	if s.file, err = system.Open(s.name); err != nil {
		return nil, "", err
	}
	defer func() {
		if err != nil {
			err = errors.Join(fmt.Errorf("%s: %w", s.name, err), s.file.Close())
		}
	}()
	if s.size, err = s.file.Size(); err != nil {
		return nil, "", err
	}
	r := bufio.NewReaderSize(io.NewSectionReader(s.file, 0, s.size), 256<<10)
	head := make([]byte, headerSize)
	switch ok, err := readFull(r, head); {
	case err != nil:
		return nil, "", err
	case !ok:
		return s, "the segment header is truncated", nil
	}
	s.seed = binary.LittleEndian.Uint32(head[headerSize-8:])
	if want := s.header(); string(want) != string(head) {
		return s, "the segment header is invalid", nil
	}
	bad, err = s.readRecords(r)
	return s, bad, err
}

// readRecords finds the positions of all valid records. If it stops at an invalid record, it returns a
// description of the problem. It returns "" if the segment ends cleanly.
func (s *segment) readRecords(r io.Reader) (bad string, err error) {
	head := make([]byte, recordHead)
	var body []byte
	for offset := int64(headerSize); ; {
		if ok, err := readFull(r, head); err != nil || !ok {
			return "", err
		}
		length := binary.LittleEndian.Uint32(head)
		if length == 0 {
			return "", nil
		}
		next := s.first + uint64(len(s.records))
		if length < bodyHead || length > maxBody {
			return fmt.Sprintf("entry %d at offset %d has invalid length %d", next, offset, length), nil
		}
		if int64(length) > s.size-offset-recordHead {
			return fmt.Sprintf("entry %d at offset %d is truncated", next, offset), nil
		}
		if cap(body) < int(length) {
			body = make([]byte, length)
		}
		body = body[:length]
		if ok, err := readFull(r, body); err != nil {
			return "", err
		} else if !ok {
			return fmt.Sprintf("entry %d at offset %d is truncated", next, offset), nil
		}
		sum := recordSum(s.nextSeed(), head[:4], body)
		if sum != binary.LittleEndian.Uint32(head[4:]) {
			return fmt.Sprintf("entry %d at offset %d has an invalid checksum", next, offset), nil
		}
		var e raft.Log
		if err := decodeBody(body, &e); err != nil || e.Index != next {
			return fmt.Sprintf("entry %d at offset %d has unexpected index %d", next, offset, e.Index), nil
		}
		s.records = append(s.records, record{offset: offset, length: length, sum: sum})
		offset += recordHead + int64(length)
	}
}

// readFull fills b, and reports whether there were enough bytes.
func readFull(r io.Reader, b []byte) (bool, error) {
	_, err := io.ReadFull(r, b)
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		return false, nil
	}
	return err == nil, err
}

// clear durably overwrites everything after the last record with zeros. It skips regions that are already
// zero.
func (s *segment) clear() error {
	const chunk = 1 << 20
	buf, zeros, dirty := make([]byte, chunk), make([]byte, chunk), false
	for at := s.end(); at < s.size; at += chunk {
		n := min(chunk, s.size-at)
		if got, err := s.file.ReadAt(buf[:n], at); err != nil && (int64(got) < n || !errors.Is(err, io.EOF)) {
			return fmt.Errorf("%s: %w", s.name, err)
		}
		if string(buf[:n]) == string(zeros[:n]) {
			continue
		}
		if _, err := s.file.WriteAt(zeros[:n], at); err != nil {
			return fmt.Errorf("%s: %w", s.name, err)
		}
		dirty = true
	}
	if dirty {
		return s.file.Sync()
	}
	return nil
}

// The rewrite method writes the segment's records to disk again, starting at the given log index, and syncs
// them. Rewriting is necessary because a failed fsync can leave pages in the kernel's cache that never
// reached the disk. Records in those pages look valid when they are read, but are not durable.
func (s *segment) rewrite(index uint64) error {
	from := s.end()
	if i := int64(index) - int64(s.first); i <= 0 {
		from = 0 // Rewrite the header too.
	} else if i < int64(len(s.records)) {
		from = s.records[i].offset
	}
	// Rewrite the zeros after the last record too, because they may also exist only in the page cache.
	if n := min(s.size-s.end(), recordHead); n > 0 {
		if _, err := s.file.WriteAt(make([]byte, n), s.end()); err != nil {
			return fmt.Errorf("%s: %w", s.name, err)
		}
	}
	buf := make([]byte, 1<<20)
	for at := from; at < s.end(); at += int64(len(buf)) {
		n := min(int64(len(buf)), s.end()-at)
		if got, err := s.file.ReadAt(buf[:n], at); err != nil && (int64(got) < n || !errors.Is(err, io.EOF)) {
			return fmt.Errorf("%s: %w", s.name, err)
		}
		if _, err := s.file.WriteAt(buf[:n], at); err != nil {
			return fmt.Errorf("%s: %w", s.name, err)
		}
	}
	return s.file.Sync()
}
