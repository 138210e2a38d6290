package reviewcmd

import (
	"bufio"
	"bytes"
	"context"
	"encoding/binary"
	"io"
	"iter"
	"net/netip"
	"os"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/trafficread"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
)

// spool holds requests for a second pass, because stdin cannot be read twice. The requests go to a temporary file,
// because they may not fit in memory. If no file can be created, as in a container with a read-only file system, the
// requests stay in memory.
//
// The encoding replaces repeated names with numbers. Using gob and flate instead would account for 20% of the CPU time
// of "ztctl suggest".
type spool struct {
	file   *os.File // nil if the requests are in memory
	memory bytes.Buffer
	out    *bufio.Writer
	count  int
	err    error // the error that ended the all method early

	names   []string
	numbers map[string]uint64 // the index of each name
}

// These limits bound the memory of a spool's names. Other names are written in full.
const (
	maxSpoolNames      = 1 << 17
	maxSpoolNameLength = 256
)

func newSpool() *spool {
	s := &spool{numbers: map[string]uint64{}}
	var w io.Writer = &s.memory
	if f, err := os.CreateTemp("", "ztctl-requests-"); err == nil {
		s.file, w = f, f
		_ = os.Remove(f.Name()) // some systems cannot remove an open file, so the close method tries again
	}
	s.out = bufio.NewWriterSize(w, 64<<10)
	return s
}

func spooledNames(r *traffic.Request) [17]*string {
	return [...]*string{
		&r.Caller, &r.Service.Namespace, &r.Service.Name, &r.Port, &r.Host, &r.Method, &r.Upgrade, &r.Provider, &r.Subject,
		&r.Grant.Namespace, &r.Grant.Name, &r.Dialed.Host, &r.Dialed.Protocol, &r.Dialed.SentFirst,
		&r.Pod.Account.Cluster, &r.Pod.Account.Namespace, &r.Pod.Account.Name,
	}
}

func spooledFlags(r *traffic.Request) [14]*bool {
	return [...]*bool{
		&r.Plaintext, &r.TCP, &r.Truncated, &r.NotFound, &r.Sampled, &r.Foreign, &r.Explicit, &r.Pod.Joined, &r.Pod.StaysOutside, &r.Direct,
		&r.Dialed.HTTP2, &r.Dialed.Unresolved, &r.Dialed.ChosenSource, &r.Dialed.OtherHost,
	}
}

// add writes a record that consists of its length, numbers, addresses, names, and the path.
func (s *spool) add(r traffic.Request) error {
	var flags uint64
	for i, set := range spooledFlags(&r) {
		if *set {
			flags |= 1 << i
		}
	}
	b := append(s.out.AvailableBuffer(), 0, 0, 0, 0)
	for _, n := range [...]uint64{flags, r.Count, uint64(r.Verdict), uint64(r.Dialed.Port)} {
		b = binary.AppendUvarint(b, n)
	}
	for _, t := range [...]time.Time{r.First, r.Last} {
		b = binary.AppendUvarint(binary.AppendUvarint(b, uint64(t.Unix())), uint64(t.Nanosecond()))
	}
	for _, a := range [...]netip.Addr{r.Source, r.Dialed.Address} {
		b, _ = a.AppendBinary(binary.AppendUvarint(b, uint64(a.BitLen()/8+len(a.Zone())))) // never fails
	}
	for _, name := range spooledNames(&r) {
		b = s.appendName(b, *name)
	}
	b = append(b, r.Path...)
	binary.LittleEndian.PutUint32(b, uint32(len(b)-4))
	s.count++
	_, err := s.out.Write(b)
	return spoolError(err)
}

// appendName appends either an odd number that refers to s.names, or twice the name's length followed by the name.
func (s *spool) appendName(b []byte, name string) []byte {
	if name == "" {
		return append(b, 0)
	}
	n, known := s.numbers[name]
	if !known {
		if len(s.names) == maxSpoolNames || len(name) > maxSpoolNameLength {
			return append(binary.AppendUvarint(b, 2*uint64(len(name))), name...)
		}
		n, s.names = uint64(len(s.names)), append(s.names, strings.Clone(name))
		s.numbers[s.names[n]] = n
	}
	return binary.AppendUvarint(b, 2*n+1)
}

// decode decodes a record without its length.
func (s *spool) decode(b []byte) (r traffic.Request) {
	number := func() uint64 {
		n, size := binary.Uvarint(b)
		b = b[size:]
		return n
	}
	take := func(n uint64) (taken []byte) {
		taken, b = b[:n], b[n:]
		return taken
	}
	flags := number()
	for i, set := range spooledFlags(&r) {
		*set = flags&(1<<i) != 0
	}
	r.Count, r.Verdict, r.Dialed.Port = number(), traffic.Verdict(number()), uint32(number())
	for _, t := range [...]*time.Time{&r.First, &r.Last} {
		*t = time.Unix(int64(number()), int64(number())).UTC()
	}
	for _, a := range [...]*netip.Addr{&r.Source, &r.Dialed.Address} {
		_ = a.UnmarshalBinary(take(number())) // accepts every result of AppendBinary
	}
	for _, name := range spooledNames(&r) {
		if n := number(); n%2 == 1 {
			*name = s.names[n/2]
		} else if n > 0 {
			*name = string(take(n / 2))
		}
	}
	r.Path = string(b)
	return r
}

func spoolError(err error) error {
	if err == nil {
		return nil
	}
	return cli.WithHint(err, "set TMPDIR to a directory with enough free space for the recorded requests")
}

// The all method returns the requests. The caller must check s.err after the iteration, and cannot add more requests.
func (s *spool) all(ctx context.Context) iter.Seq[traffic.Request] {
	return func(yield func(traffic.Request) bool) { s.err = s.read(ctx, yield) }
}

func (s *spool) read(ctx context.Context, yield func(traffic.Request) bool) error {
	if err := s.out.Flush(); err != nil {
		return spoolError(err)
	}
	var from io.Reader = &s.memory
	if s.file != nil {
		if _, err := s.file.Seek(0, io.SeekStart); err != nil {
			return err
		}
		from = s.file
	}
	in, record := bufio.NewReaderSize(trafficread.Interruptible(ctx, from), 64<<10), make([]byte, 4)
	for range s.count {
		if _, err := io.ReadFull(in, record[:4]); err != nil {
			return err
		}
		record = append(record[:0], make([]byte, binary.LittleEndian.Uint32(record))...)
		if _, err := io.ReadFull(in, record); err != nil {
			return err
		}
		if !yield(s.decode(record)) {
			break
		}
	}
	return nil
}

func (s *spool) close() {
	if s.file != nil {
		s.file.Close()
		os.RemoveAll(s.file.Name())
	}
}
