package relay

import (
	"bufio"
	"bytes"
	"compress/flate"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/internal/disk/files"
	"github.com/ztmesh/ztmesh/xds"
)

// The file starts with fileMagic. Each record has a header of three 32-bit numbers: the record's length, the
// record's CRC-32C, and the CRC-32C of the first two numbers. The first byte of a record is its kind.
const (
	fileMagic  = "ztxds2\n"
	firstMagic = "ztxds1\n" // the same format without compressedRecord
	headerSize = 12

	confirmationRecord = 'c' // a confirmation, encoded as JSON
	changeRecord       = 'r' // an accepted DeltaDiscoveryResponse
	compressedRecord   = 'z' // the body of a changeRecord, compressed with DEFLATE
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// recordFile is an open file of records. Each record is synced before the next is written, so a crash can
// corrupt only the last record.
type recordFile struct {
	file files.File
	size int64
	old  bool // the file has firstMagic, and keeps that format until it is rewritten
}

// openRecords opens a file and passes each record to the given function. It truncates an incomplete last
// record, and returns an error if any other record is corrupt.
func openRecords(system files.System, path string, use func(kind byte, body []byte) error) (*recordFile, error) {
	f, err := system.Open(path)
	if err != nil {
		return nil, err
	}
	r := &recordFile{file: f}
	if err := r.read(use); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return r, nil
}

func (r *recordFile) read(use func(kind byte, body []byte) error) error {
	end, err := r.file.Size()
	if err != nil {
		return err
	}
	in := bufio.NewReaderSize(io.NewSectionReader(r.file, 0, end), 64<<10)
	magic := make([]byte, len(fileMagic))
	if _, err := io.ReadFull(in, magic); err != nil || string(magic) != fileMagic && string(magic) != firstMagic {
		return errors.New("unrecognized file format or version")
	}
	r.size, r.old = int64(len(magic)), string(magic) == firstMagic
	for r.size < end {
		record, err := readRecord(in, end-r.size)
		if errors.Is(err, errDamaged) {
			if r.hasRecordAfter(r.size+1, end) {
				return fmt.Errorf("the record at byte %d is corrupt", r.size)
			}
			return r.file.Truncate(r.size)
		}
		if err == nil {
			err = use(record[0], record[1:])
		}
		if err != nil {
			return err
		}
		r.size += headerSize + int64(len(record))
	}
	return nil
}

var errDamaged = errors.New("damaged")

// readRecord reads one record from the reader. The left parameter is the number of bytes remaining in the
// file.
func readRecord(in io.Reader, left int64) ([]byte, error) {
	var header [headerSize]byte
	if left < headerSize {
		return nil, errDamaged
	}
	if _, err := io.ReadFull(in, header[:]); err != nil {
		return nil, err
	}
	length, ok := parseHeader(header[:])
	if !ok || length > left-headerSize {
		return nil, errDamaged
	}
	record := make([]byte, length)
	if _, err := io.ReadFull(in, record); err != nil {
		return nil, err
	}
	if crc32.Checksum(record, castagnoli) != binary.LittleEndian.Uint32(header[4:]) {
		return nil, errDamaged
	}
	return record, nil
}

// parseHeader returns the record length from b and reports whether b is a valid header.
func parseHeader(b []byte) (length int64, ok bool) {
	length = int64(binary.LittleEndian.Uint32(b))
	return length, length > 0 && crc32.Checksum(b[:8], castagnoli) == binary.LittleEndian.Uint32(b[8:])
}

// hasRecordAfter reports whether the file has a valid record header between the given start and end offsets.
// After finding a damaged record, the caller uses hasRecordAfter to distinguish corruption in the middle of
// the file from an incomplete last record, which is safe to discard.
func (r *recordFile) hasRecordAfter(from, end int64) bool {
	in := bufio.NewReaderSize(io.NewSectionReader(r.file, from, end-from), 64<<10)
	for {
		b, err := in.Peek(headerSize)
		if err != nil {
			return false
		}
		if _, ok := parseHeader(b); ok {
			return true
		}
		_, _ = in.Discard(1) // cannot fail after Peek
	}
}

// append writes a record and syncs it to disk.
func (r *recordFile) append(kind byte, body []byte) error {
	record := appendRecord(nil, kind, body)
	if _, err := r.file.WriteAt(record, r.size); err != nil {
		return err
	}
	if err := r.file.Sync(); err != nil {
		return err
	}
	r.size += int64(len(record))
	return nil
}

func appendRecord(to []byte, kind byte, body []byte) []byte {
	start := len(to)
	to = binary.LittleEndian.AppendUint32(to, uint32(1+len(body)))
	sum := crc32.Update(crc32.Checksum([]byte{kind}, castagnoli), castagnoli, body)
	to = binary.LittleEndian.AppendUint32(to, sum)
	to = binary.LittleEndian.AppendUint32(to, crc32.Checksum(to[start:], castagnoli))
	return append(append(to, kind), body...)
}

// replaceRecords atomically replaces the file at path with a new file, whose records the write callback
// supplies. If replaceRecords returns an error, the renamed result reports whether the new file may
// nevertheless have replaced the old file.
func replaceRecords(system files.System, path string, write func(add func(kind byte, body []byte) error) error) (r *recordFile, renamed bool, err error) {
	r = &recordFile{size: int64(len(fileMagic))}
	watcher := &renameWatcher{System: system}
	err = files.ReplaceWith(watcher, path, func(f files.File) error {
		out := bufio.NewWriterSize(io.NewOffsetWriter(f, 0), 64<<10)
		_, _ = out.WriteString(fileMagic) // Flush returns the error
		if err := write(func(kind byte, body []byte) error {
			n, err := out.Write(appendRecord(nil, kind, body))
			r.size += int64(n)
			return err
		}); err != nil {
			return err
		}
		return out.Flush()
	})
	if err != nil {
		_ = system.Remove(path + files.UnfinishedSuffix) // frees space on a full disk
		return nil, watcher.called, err
	}
	if r.file, err = system.Open(path); err != nil {
		return nil, true, err
	}
	return r, true, nil
}

// renameWatcher is a file system that records whether its Rename method was called.
type renameWatcher struct {
	files.System
	called bool
}

func (w *renameWatcher) Rename(from, to string) error {
	w.called = true
	return w.System.Rename(from, to)
}

const (
	// minCompressed is the smallest number of resources for which a record is worth the memory of a compressor.
	minCompressed = 32
	// perRecord is the number of resources in each record of a rewritten file. It limits the memory for encoding a record.
	perRecord = 256
)

// encodeChange returns the record for a change. If compression is allowed, it compresses long lists of clusters and
// endpoints, whose entries differ in little more than their names.
func encodeChange(change *discoveryv3.DeltaDiscoveryResponse, mayCompress bool) (kind byte, body []byte, err error) {
	body, err = proto.Marshal(change)
	listsServices := change.TypeUrl == xds.ClusterType || change.TypeUrl == xds.EndpointType
	if err != nil || !mayCompress || !listsServices || len(change.Resources) < minCompressed {
		return changeRecord, body, err
	}
	var out bytes.Buffer
	w, err := flate.NewWriter(&out, flate.DefaultCompression)
	if err != nil {
		return 0, nil, err
	}
	_, err = w.Write(body)
	err = errors.Join(err, w.Close())
	return compressedRecord, out.Bytes(), err
}

// decodeChange is the inverse of encodeChange.
func decodeChange(kind byte, body []byte) (change *discoveryv3.DeltaDiscoveryResponse, err error) {
	if kind == compressedRecord {
		if body, err = io.ReadAll(flate.NewReader(bytes.NewReader(body))); err != nil {
			return nil, err
		}
	}
	change = &discoveryv3.DeltaDiscoveryResponse{}
	return change, proto.Unmarshal(body, change)
}
