package disk

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"

	"github.com/ztmesh/ztmesh/internal/disk/files"
)

// slotFile is a small file that stores a few numbers and survives torn writes. It has two slots that are
// written alternately, so one slot is always intact while the other is being written. Each slot contains:
//
//	magic, sequence number, the numbers, CRC-32C of the preceding fields
type slotFile struct {
	file  files.File
	name  string
	magic string
	seq   uint64 // the sequence number of the newest slot
}

// slotStride is the distance in bytes between the two slots of a slot file. At this distance, the slots never
// share a sector or a page.
const slotStride = 4096

// createSlots creates a slot file with one slot, which has the given sequence number and content.
func createSlots(system files.System, name, magic string, seq uint64, numbers ...uint64) error {
	b := make([]byte, 2*slotStride)
	copy(b[(seq-1)%2*slotStride:], encodeSlot(magic, seq, numbers))
	return files.Replace(system, name, b)
}

// openSlots opens a slot file and returns the numbers that are stored in the newest readable slot, or nil if
// neither slot is readable. The count parameter is how many numbers a slot holds. The boolean result reports
// whether either slot is torn, which means that it contains data but cannot be decoded. In that case, the
// returned numbers may be outdated, because the torn slot may have been the newer one.
func openSlots(system files.System, name, magic string, count int) (s *slotFile, numbers []uint64, torn bool, err error) {
	f, err := system.Open(name)
	if err != nil {
		return nil, nil, false, err
	}
	s = &slotFile{file: f, name: name, magic: magic}
	size := len(encodeSlot(magic, 0, make([]uint64, count)))
	empty := make([]byte, size)
	for slot := range int64(2) {
		b := make([]byte, size)
		if _, err := f.ReadAt(b, slot*slotStride); err != nil && !errors.Is(err, io.EOF) {
			return nil, nil, false, errors.Join(err, f.Close())
		}
		seq, found, ok := decodeSlot(magic, b)
		if !ok && string(b) != string(empty) {
			torn = true
		}
		if ok && seq > s.seq {
			s.seq, numbers = seq, found
		}
	}
	return s, numbers, torn, nil
}

func encodeSlot(magic string, seq uint64, numbers []uint64) []byte {
	b := binary.LittleEndian.AppendUint64([]byte(magic), seq)
	for _, n := range numbers {
		b = binary.LittleEndian.AppendUint64(b, n)
	}
	return binary.LittleEndian.AppendUint32(b, crc32.Checksum(b, castagnoli))
}

func decodeSlot(magic string, b []byte) (seq uint64, numbers []uint64, ok bool) {
	body := b[:len(b)-crc32.Size]
	if string(b[:len(magic)]) != magic || binary.LittleEndian.Uint32(b[len(body):]) != crc32.Checksum(body, castagnoli) {
		return 0, nil, false
	}
	for at := len(magic) + 8; at < len(body); at += 8 {
		numbers = append(numbers, binary.LittleEndian.Uint64(b[at:]))
	}
	return binary.LittleEndian.Uint64(b[len(magic):]), numbers, true
}

// write durably stores numbers in the older slot.
func (s *slotFile) write(numbers ...uint64) error {
	s.seq++
	_, err := s.file.WriteAt(encodeSlot(s.magic, s.seq, numbers), int64((s.seq-1)%2)*slotStride)
	if err == nil {
		err = s.file.Sync()
	}
	if err != nil {
		return fmt.Errorf("write %s: %w", s.name, err)
	}
	return nil
}
