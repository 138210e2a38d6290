package xdswire

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"math/bits"
	"sync"
)

// A patch holds the size of its result as a varint, the CRC-32C of the result, and a sequence of steps. Each step consists of:
//
//	a varint with the number of literal bytes times 4, plus the source of the copy
//	the literal bytes
//	the length and the position of the copy as two varints, unless the source is noCopy
//
// The position is signed, and relative to the end of the previous copy from the same source. For fromResult, it is relative to
// the end of the result so far.
//
// S2 and Zstandard can also copy from a dictionary, but S2 limits it to 64 KiB, and neither can use a shared dictionary together
// with a base. Zstandard also takes several times as long for the few long copies of which a typical resource consists.
const (
	fromResult = iota
	fromBase
	fromDictionary
	noCopy
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

var errDamaged = errors.New("the data is damaged")

// applyPatch appends the result of a patch to out.
func applyPatch(out, patch, base, dictionary []byte) ([]byte, error) {
	r := reader{rest: patch}
	size, sum := r.number(), r.take(4)
	start := len(out)
	var next [noCopy]int
	for len(r.rest) > 0 {
		step := r.number()
		out = append(out, r.take(step/4)...)
		from := step % 4
		if from == noCopy {
			continue
		}
		next[fromResult] = len(out) - start
		length, at := r.number(), next[from]+r.signed()
		source := [...][]byte{fromResult: out[start:], fromBase: base, fromDictionary: dictionary}[from]
		if length > size-(len(out)-start) || at < 0 || at >= len(source) || from != fromResult && length > len(source)-at {
			return nil, errors.New("the patch refers to bytes that this agent does not have")
		}
		for next[from] = at + length; length > 0; { // a copy from the result may overlap the bytes that it produces
			n := min(length, len(source)-at)
			out, length = append(out, source[at:at+n]...), length-n
		}
	}
	if r.failed || len(out)-start != size {
		return nil, errDamaged
	}
	if got, want := crc32.Checksum(out[start:], castagnoli), binary.LittleEndian.Uint32(sum); got != want {
		return nil, fmt.Errorf("the result has the checksum %08x instead of %08x", got, want)
	}
	return out, nil
}

// resultSize returns the size that a patch declares for its result.
func resultSize(patch []byte) int { return (&reader{rest: patch}).number() }

// A reader reads the fields of patches and records. After a failure, it has no more bytes and returns zero values.
type reader struct {
	rest   []byte
	failed bool
}

func (r *reader) take(n int) []byte {
	if n > len(r.rest) {
		*r = reader{failed: true}
		return nil
	}
	taken := r.rest[:n]
	r.rest = r.rest[n:]
	return taken
}

func (r *reader) number() int {
	v, n := binary.Uvarint(r.rest)
	if n <= 0 || v > 4*maxSize {
		*r = reader{failed: true}
		return 0
	}
	r.rest = r.rest[n:]
	return int(v)
}

func (r *reader) signed() int {
	v := r.number()
	return v>>1 ^ -(v & 1)
}

func (r *reader) field() []byte { return r.take(r.number()) }

// The search for copies has two passes. The first finds long copies by the hash of a window of bytes, which is long enough to
// distinguish the similar entries of a list. The second fills the gaps with short copies.
const (
	window = 32
	stride = 8 // the distance between the windows in an index
	word   = 8 // the number of bytes in a short hash

	minCopy     = 5   // a shorter copy saves nothing
	longEnough  = 512 // ends the search for a longer copy
	maxOwnSlots = 1 << 14
)

func hashWord(b []byte) uint64 { return binary.LittleEndian.Uint64(b) * 0x9e3779b185ebca87 }

func hashWindow(b []byte) uint64 {
	_ = b[window-1]
	return (hashWord(b) + bits.RotateLeft64(hashWord(b[8:]), 17) + bits.RotateLeft64(hashWord(b[16:]), 31) +
		bits.RotateLeft64(hashWord(b[24:]), 47)) * 0xc2b2ae3d27d4eb4f
}

// An index maps hashes to positions. A position is only a guess, because a slot may be empty or belong to another hash. A slot
// holds the position in its low bits and a part of the hash in the others, which rules out most wrong guesses.
type index struct {
	slots     []uint32
	shift     uint8
	positions uint32 // the mask for the position in a slot
}

// reset prepares the index for positions in data, with more than n empty slots.
func (x *index) reset(data []byte, n int) {
	size := bits.Len(uint(n))
	x.slots, x.shift = append(x.slots[:0], make([]uint32, 1<<size)...), uint8(64-size)
	x.positions = uint32(1<<bits.Len(uint(len(data))) - 1)
}

func (x *index) add(hash uint64, position int) {
	x.slots[hash>>x.shift] = uint32(hash>>8)&^x.positions | uint32(position)
}

// find returns a position that may have the hash, or -1.
func (x *index) find(hash uint64) int {
	if slot := x.slots[hash>>x.shift]; (slot^uint32(hash>>8))&^x.positions == 0 {
		return int(slot & x.positions)
	}
	return -1
}

// addWindows replaces the index with that of the windows in data[start:end]. The first of several equal windows wins.
func (x *index) addWindows(data []byte, start, end int) {
	x.reset(data, 3*(end-start)/(2*stride))
	for i := end - window; i >= start; i -= stride {
		x.add(hashWindow(data[i:]), i)
	}
}

// A differ holds the state for creating one patch.
type differ struct {
	sources [noCopy][]byte
	next    [noCopy]int // the end of the previous copy from each source
	done    int         // the number of bytes of the result that the steps so far produce
	out     []byte

	dictionary                        *dictionary
	baseWindows, ownWindows, ownWords index
}

var differs = sync.Pool{New: func() any { return new(differ) }}

// A match is a possible copy, which produces result[start:end].
type match struct {
	from       int
	shift      int // the position in the source minus the position in the result
	start, end int
}

func (m match) length() int { return m.end - m.start }

// newPatch returns a patch that produces the result. The base may be empty. The time that it takes depends mostly on the distance
// between the first and the last difference from the base.
func newPatch(result, base []byte, dict *dictionary) []byte {
	d := differs.Get().(*differ)
	defer differs.Put(d)
	d.sources, d.dictionary = [...][]byte{fromResult: result, fromBase: base, fromDictionary: dict.data}, dict
	defer clear(d.sources[:])
	d.next, d.done = [noCopy]int{}, 0
	d.out = binary.LittleEndian.AppendUint32(binary.AppendUvarint(d.out[:0], uint64(len(result))), crc32.Checksum(result, castagnoli))

	prefix := commonPrefix(result, base)
	suffix := commonSuffix(result[prefix:], base[prefix:])
	end := len(result) - suffix
	d.baseWindows.addWindows(base, prefix, len(base)-suffix)
	d.ownWindows.reset(result, min((end-prefix)/stride, maxOwnSlots-1))
	d.ownWords.reset(result, min((end-prefix)/stride, maxOwnSlots-1))
	if prefix >= minCopy {
		d.add(match{from: fromBase, end: prefix})
	}
	if suffix < minCopy {
		end = len(result)
	}
	d.addLongCopies(end)
	if end < len(result) {
		d.add(match{fromBase, len(base) - len(result), end, len(result)})
	} else if d.done < end {
		d.add(match{from: noCopy, start: end})
	}
	return bytes.Clone(d.out)
}

// addLongCopies adds the copies for the result up to the given end.
//
// With a base, it compares several candidates, because a change reaches many proxies and a wrong place in a long list would cost a
// step for each following entry. Without one, it takes the first.
func (d *differ) addLongCopies(end int) {
	result, thorough := d.sources[fromResult], len(d.sources[fromBase]) > 0
	for i := d.done; i+window <= end; {
		var best match
		for stop := min(i+stride, end-window+1); i < stop && best.length() < longEnough; i++ { // one of these windows is indexed
			hash := hashWindow(result[i:])
			if at := d.baseWindows.find(hash); at >= 0 {
				d.try(&best, fromBase, at, i, window, end)
			}
			if at := d.dictionary.windows.find(hash); at >= 0 {
				d.try(&best, fromDictionary, at, i, window, end)
			}
			if at := d.ownWindows.find(hash); at >= 0 {
				d.try(&best, fromResult, at, i, window, end)
			}
			d.ownWindows.add(hash, i)
			if !thorough && best.length() > 0 {
				break
			}
		}
		if best.length() == 0 {
			continue
		}
		d.addShortCopies(best.start)
		d.add(best)
		if i = d.done; thorough {
			i -= window / 2 // the bytes around the end of a copy best identify the place that continues it
		}
	}
	d.addShortCopies(end)
}

// addShortCopies is like addLongCopies, for a gap.
func (d *differ) addShortCopies(end int) {
	result := d.sources[fromResult]
	for i := d.done; i+minCopy <= end && i+word <= len(result); {
		var best match
		if len(d.sources[fromBase]) > 0 { // a few bytes may have been replaced
			d.try(&best, fromBase, d.next[fromBase]+i-d.done, i, minCopy, end)
		}
		hash := hashWord(result[i:])
		if at := d.ownWords.find(hash); at >= 0 {
			d.try(&best, fromResult, at, i, minCopy, end)
		}
		if at := d.dictionary.words.find(hash); at >= 0 {
			d.try(&best, fromDictionary, at, i, minCopy+2, end) // its position is longer
		}
		d.ownWords.add(hash, i)
		if best.length() == 0 {
			i += 1 + (i-d.done)/256 // gives up gradually on random bytes
			continue
		}
		d.add(best)
		i = d.done
	}
}

// try replaces the best match with a longer one, if a source has the same n bytes at the given position as the result has at i.
// The match stays between the previous copy and the given end.
func (d *differ) try(best *match, from, at, i, n, end int) {
	source, result := d.sources[from], d.sources[fromResult]
	if at+n > len(source) || binary.LittleEndian.Uint32(source[at:]) != binary.LittleEndian.Uint32(result[i:]) ||
		from == fromResult && at >= i || best.end > i && best.from == from && best.shift == at-i {
		return
	}
	m := match{from: from, shift: at - i, start: d.done, end: i + commonPrefix(source[at:], result[i:end])}
	if m.end-i < n {
		return
	}
	if i > d.done {
		m.start = i - commonSuffix(source[:at], result[d.done:i])
	}
	if m.length() > best.length() {
		*best = m
	}
}

// add adds the step that ends with a copy.
func (d *differ) add(m match) {
	literal := d.sources[fromResult][d.done:m.start]
	d.out = append(binary.AppendUvarint(d.out, uint64(4*len(literal)+m.from)), literal...)
	if m.from == noCopy {
		return
	}
	d.next[fromResult] = m.start
	d.out = binary.AppendVarint(binary.AppendUvarint(d.out, uint64(m.length())), int64(m.start+m.shift-d.next[m.from]))
	d.next[m.from], d.done = m.end+m.shift, m.end
}

// block is the number of bytes that commonPrefix and commonSuffix compare at once.
const block = 128

func commonPrefix(a, b []byte) (n int) {
	size := min(len(a), len(b))
	for n+block <= size && string(a[n:n+block]) == string(b[n:n+block]) {
		n += block
	}
	for ; n+word <= size; n += word {
		if x := binary.LittleEndian.Uint64(a[n:]) ^ binary.LittleEndian.Uint64(b[n:]); x != 0 {
			return n + bits.TrailingZeros64(x)/8
		}
	}
	for n < size && a[n] == b[n] {
		n++
	}
	return n
}

func commonSuffix(a, b []byte) int {
	size := min(len(a), len(b))
	a, b = a[len(a)-size:], b[len(b)-size:]
	i := size
	for i >= block && a[i-1] == b[i-1] && string(a[i-block:i]) == string(b[i-block:i]) {
		i -= block
	}
	for i > 0 && a[i-1] == b[i-1] {
		i--
	}
	return size - i
}
