package journal

import (
	"bufio"
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/internal/disk/chain"
)

// The lines type implements chain.Format for a journal. Each record is a line of JSON whose last two fields
// link it into the chain.
type lines struct {
	base string // the file name of the newest segment
	time func(body []byte) time.Time
}

var (
	errNoRecord = errors.New("cannot be parsed")
	errChanged  = errors.New("was modified after it was written")
)

// Check returns an error unless body is exactly what json.Marshal produces for a value of type T.
func Check[T any](body []byte) error {
	var v T
	if json.Unmarshal(body, &v) != nil {
		return errNoRecord
	}
	if again, err := json.Marshal(v); err != nil || !bytes.Equal(again, body) {
		return errChanged
	}
	return nil
}

// join builds a journal line by adding the chain fields to body.
//
//	{"kind":"node"} → {"kind":"node","line":2,"prev":"9f2c..."}
func join(body []byte, after chain.Head) []byte {
	b := bytes.TrimSuffix(body, []byte("}"))
	if len(b) > 1 {
		b = append(slices.Clone(b), ',')
	}
	return fmt.Appendf(b, `"line":%d,"prev":"%s"}`, after.Number+1, after.Hash)
}

var lineKey, prevKey = []byte(`"line":`), []byte(`,"prev":"`)

// The split function is the inverse of the join function. It returns false if the line is not in the format
// that join produces.
func split(line []byte) (body []byte, number uint64, previous string, ok bool) {
	at := bytes.LastIndex(line, lineKey)
	if at < 1 || line[0] != '{' || !bytes.HasSuffix(line, []byte(`"}`)) {
		return nil, 0, "", false
	}
	place, found := bytes.CutSuffix(line[at+len(lineKey):], []byte(`"}`))
	digits, hash, cut := bytes.Cut(place, prevKey)
	number, err := strconv.ParseUint(string(digits), 10, 64)
	if !found || !cut || err != nil || len(hash) != 0 && len(hash) != 64 {
		return nil, 0, "", false
	}
	if _, err := hex.DecodeString(string(hash)); err != nil {
		return nil, 0, "", false
	}
	body = append(bytes.TrimSuffix(slices.Clone(line[:at]), []byte(",")), '}')
	again := join(body, chain.Head{Number: number - 1, Hash: string(hash)})
	return body, number, string(hash), bytes.Equal(again, line)
}

// Body returns a journal line without its chain fields, or nil if the input is not a journal line.
func Body(line []byte) []byte {
	body, _, _, _ := split(line)
	return body
}

func hashOf(line []byte) string {
	h := sha256.Sum256(line)
	return hex.EncodeToString(h[:])
}

func (f lines) SegmentName(first, last uint64) string {
	if last == 0 {
		return f.base
	}
	return fmt.Sprintf("%s.%020d-%020d", f.base, first, last)
}

func (f lines) ParseName(name string) (first, last uint64, ok bool) {
	if name == f.base {
		return 0, 0, true
	}
	from, to, cut := strings.Cut(strings.TrimPrefix(name, f.base+"."), "-")
	first, ferr := strconv.ParseUint(from, 10, 64)
	last, lerr := strconv.ParseUint(to, 10, 64)
	return first, last, cut && ferr == nil && lerr == nil && last > 0 && f.SegmentName(first, last) == name
}

func (lines) AppendRecord(b, line []byte) []byte { return append(append(b, line...), '\n') }

func (lines) ReadRecord(r *bufio.Reader) ([]byte, int64, error) {
	b, err := r.ReadBytes('\n')
	switch {
	case err == io.EOF && len(b) > 0:
		return nil, 0, chain.CutOff
	case err != nil:
		return nil, 0, err
	}
	return b[:len(b)-1], int64(len(b)), nil
}

func (lines) Link(line []byte) (chain.Link, error) {
	_, number, previous, ok := split(line)
	switch {
	case ok:
		return chain.Link{Number: number, Previous: previous, Hash: hashOf(line)}, nil
	case json.Valid(line):
		return chain.Link{}, errChanged
	}
	return chain.Link{}, errNoRecord
}

func (f lines) Time(line []byte) time.Time {
	if f.time == nil {
		return time.Time{}
	}
	return f.time(Body(line))
}

func (f lines) RemovedName() string { return f.base + ".letgo" }

func (lines) SyncedName() string { return "" }

func (lines) EncodeHead(h chain.Head) []byte {
	b, err := json.Marshal(headOf(h))
	if err != nil {
		panic(err) // Unreachable, because a number and a string can always be encoded.
	}
	return append(b, '\n')
}

func (lines) DecodeHead(b []byte) (chain.Head, bool) {
	var h Head
	err := json.Unmarshal(b, &h)
	return chain.Head{Number: h.Lines, Hash: h.Hash}, err == nil && h.Lines > 0 && len(h.Hash) == 64
}
