package state

import (
	"crypto/sha256"
	"encoding/binary"
	"math/bits"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/internal/util/radix"
)

// A digest is the sum, modulo 2^256, of the SHA-256 hashes of all records in a set. The order of the records
// does not matter. To update a digest, add the hashes of new records and subtract the hashes of removed
// records.
//
// A digest detects accidental divergence between servers. It does not resist an attacker who searches for two
// sets with the same sum.
type digest [4]uint64

func (d *digest) add(o digest) {
	var carry uint64
	for i := range d {
		d[i], carry = bits.Add64(d[i], o[i], carry)
	}
}

func (d *digest) subtract(o digest) {
	var borrow uint64
	for i := range d {
		d[i], borrow = bits.Sub64(d[i], o[i], borrow)
	}
}

func (d digest) append(b []byte) []byte {
	for _, v := range d {
		b = binary.BigEndian.AppendUint64(b, v)
	}
	return b
}

// tree is a persistent radix tree that maintains a digest of its records. Its exported methods mirror those
// of radix.Tree.
type tree[T any] struct {
	radix  *radix.Tree[record[T]]
	digest digest
	encode func([]byte, T) []byte // appends a value's canonical encoding; if nil, no digest is maintained
}

// A record is a value together with its hash, which was added to the tree's digest when the record was
// inserted. Removing the record subtracts this stored hash from the digest. The hash is not recomputed,
// because a memory fault may have altered the value since the insertion.
type record[T any] struct {
	value  T
	digest digest
}

func newTree[T any](encode func([]byte, T) []byte) *tree[T] {
	return &tree[T]{radix: radix.New[record[T]](), encode: encode}
}

// empty returns an empty tree with the same encoding function as t.
func (t *tree[T]) empty() *tree[T] { return newTree(t.encode) }

func (t *tree[T]) Get(k []byte) (T, bool) {
	r, ok := t.radix.Get(k)
	return r.value, ok
}

func (t *tree[T]) Len() int { return t.radix.Len() }

func (t *tree[T]) Root() *radix.Node[record[T]] { return t.radix.Root() }

func (t *tree[T]) Insert(k []byte, v T) (*tree[T], T, bool) {
	x := t.Txn()
	old, had := x.Insert(k, v)
	return x.Commit(), old, had
}

func (t *tree[T]) Delete(k []byte) (*tree[T], T, bool) {
	x := t.Txn()
	old, had := x.Delete(k)
	if !had {
		return t, old, false
	}
	return x.Commit(), old, true
}

func (t *tree[T]) Txn() *txn[T] {
	return &txn[T]{radix: t.radix.Txn(), digest: t.digest, encode: t.encode}
}

// sum recomputes the digest from the records.
func (t *tree[T]) sum() (d digest) {
	x := t.empty().Txn()
	it := t.Root().Iterator()
	for k, r, ok := it.Next(); ok; k, r, ok = it.Next() {
		d.add(x.of(k, r.value))
	}
	return d
}

// The known method returns the incrementally maintained digest.
func (t *tree[T]) known() digest { return t.digest }

// txn is a transaction on a tree. It is not safe for concurrent use. Its exported methods mirror those of
// radix.Txn.
type txn[T any] struct {
	radix  *radix.Txn[record[T]]
	digest digest
	encode func([]byte, T) []byte
	buf    []byte
}

func (x *txn[T]) of(k []byte, v T) (d digest) {
	if x.encode == nil {
		return d
	}
	x.buf = binary.BigEndian.AppendUint64(x.buf[:0], uint64(len(k)))
	x.buf = x.encode(append(x.buf, k...), v)
	sum := sha256.Sum256(x.buf)
	for i := range d {
		d[i] = binary.BigEndian.Uint64(sum[8*i:])
	}
	return d
}

func (x *txn[T]) Get(k []byte) (T, bool) {
	r, ok := x.radix.Get(k)
	return r.value, ok
}

func (x *txn[T]) Root() *radix.Node[record[T]] { return x.radix.Root() }

func (x *txn[T]) Insert(k []byte, v T) (T, bool) {
	d := x.of(k, v)
	old, had := x.radix.Insert(k, record[T]{v, d})
	x.digest.subtract(old.digest)
	x.digest.add(d)
	return old.value, had
}

func (x *txn[T]) Delete(k []byte) (T, bool) {
	old, had := x.radix.Delete(k)
	x.digest.subtract(old.digest)
	return old.value, had
}

func (x *txn[T]) Commit() *tree[T] {
	return &tree[T]{radix: x.radix.Commit(), digest: x.digest, encode: x.encode}
}

// encodeMessage appends the encoding of a protobuf record to b. No record contains a map, so equal records
// produce identical bytes.
func encodeMessage[M proto.Message](b []byte, m M) []byte {
	b, err := marshal.MarshalAppend(b, m)
	if err != nil {
		panic(err) // Unreachable, because the data was originally decoded from protobuf.
	}
	return b
}

func encodeDocument(b []byte, d *Document) []byte {
	return append(binary.BigEndian.AppendUint64(b, d.Revision), d.Bytes...)
}

func encodeNumber(b []byte, n uint64) []byte { return binary.BigEndian.AppendUint64(b, n) }
