// Package radix wraps hashicorp/go-immutable-radix to reduce compile time.
//
// The compiler instantiates a generic type again in every package that can reach it. The cluster state
// contains about twenty trees, and instantiating them would add seconds to the compile time of each of the
// many packages that import the state. The wrapper types in this package have the same methods as the
// originals, but share one instantiation for all value types.
package radix

import iradix "github.com/hashicorp/go-immutable-radix/v2"

// These types mirror the iradix types for values of type T.
type (
	Tree[T any]            iradix.Tree[any]
	Txn[T any]             iradix.Txn[any]
	Node[T any]            iradix.Node[any]
	Iterator[T any]        iradix.Iterator[any]
	ReverseIterator[T any] iradix.ReverseIterator[any]
)

// The found function converts the result of a lookup to type T.
func found[T any](v any, ok bool) (T, bool) {
	value, _ := v.(T)
	return value, ok
}

// entry converts the value of a key-value result to type T.
func entry[T any](key []byte, v any, ok bool) ([]byte, T, bool) {
	value, _ := v.(T)
	return key, value, ok
}

// New returns an empty tree.
func New[T any]() *Tree[T] { return (*Tree[T])(iradix.New[any]()) }

func (t *Tree[T]) Len() int                 { return (*iradix.Tree[any])(t).Len() }
func (t *Tree[T]) Get(key []byte) (T, bool) { return found[T]((*iradix.Tree[any])(t).Get(key)) }
func (t *Tree[T]) Root() *Node[T]           { return (*Node[T])((*iradix.Tree[any])(t).Root()) }
func (t *Tree[T]) Txn() *Txn[T]             { return (*Txn[T])((*iradix.Tree[any])(t).Txn()) }

// Insert returns a new tree in which key maps to value, along with the previous value, if any.
func (t *Tree[T]) Insert(key []byte, value T) (*Tree[T], T, bool) {
	x := t.Txn()
	old, had := x.Insert(key, value)
	return x.Commit(), old, had
}

// Delete returns a new tree without key, along with the removed value, if any.
func (t *Tree[T]) Delete(key []byte) (*Tree[T], T, bool) {
	x := t.Txn()
	old, had := x.Delete(key)
	return x.Commit(), old, had
}

func (x *Txn[T]) Get(key []byte) (T, bool)    { return found[T]((*iradix.Txn[any])(x).Get(key)) }
func (x *Txn[T]) Delete(key []byte) (T, bool) { return found[T]((*iradix.Txn[any])(x).Delete(key)) }
func (x *Txn[T]) Root() *Node[T]              { return (*Node[T])((*iradix.Txn[any])(x).Root()) }
func (x *Txn[T]) Commit() *Tree[T]            { return (*Tree[T])((*iradix.Txn[any])(x).Commit()) }

func (x *Txn[T]) Insert(key []byte, value T) (T, bool) {
	return found[T]((*iradix.Txn[any])(x).Insert(key, value))
}

func (n *Node[T]) Minimum() ([]byte, T, bool) { return entry[T]((*iradix.Node[any])(n).Minimum()) }
func (n *Node[T]) Iterator() *Iterator[T]     { return (*Iterator[T])((*iradix.Node[any])(n).Iterator()) }

func (n *Node[T]) ReverseIterator() *ReverseIterator[T] {
	return (*ReverseIterator[T])((*iradix.Node[any])(n).ReverseIterator())
}

// WalkPrefix calls the callback for each entry that has the given key prefix, in key order, until the
// callback returns true.
func (n *Node[T]) WalkPrefix(prefix []byte, stop func(key []byte, value T) bool) {
	(*iradix.Node[any])(n).WalkPrefix(prefix, func(key []byte, v any) bool { return stop(key, v.(T)) })
}

func (i *Iterator[T]) Next() ([]byte, T, bool)   { return entry[T]((*iradix.Iterator[any])(i).Next()) }
func (i *Iterator[T]) SeekPrefix(prefix []byte)  { (*iradix.Iterator[any])(i).SeekPrefix(prefix) }
func (i *Iterator[T]) SeekLowerBound(key []byte) { (*iradix.Iterator[any])(i).SeekLowerBound(key) }

func (i *ReverseIterator[T]) Previous() ([]byte, T, bool) {
	return entry[T]((*iradix.ReverseIterator[any])(i).Previous())
}

func (i *ReverseIterator[T]) SeekReverseLowerBound(key []byte) {
	(*iradix.ReverseIterator[any])(i).SeekReverseLowerBound(key)
}
