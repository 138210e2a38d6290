package view

import (
	"iter"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/radix"
)

// mentions is a reverse index of the references between documents. Each key consists of the referenced target
// followed by the key of the referring document.
type mentions = radix.Tree[*spec.Document]

// allMentions returns the index of references between documents. The index is built on first use, and the
// With method keeps it up to date.
func (v *View) allMentions() *mentions {
	if known := v.mentions.Load(); known != nil {
		return known
	}
	txn := radix.New[*spec.Document]().Txn()
	for d := range v.all() {
		mention(txn, d)
	}
	v.mentions.CompareAndSwap(nil, txn.Commit())
	return v.mentions.Load()
}

// PrepareApply builds the index that the first call to Apply would otherwise build. Later views inherit the index.
func (v *View) PrepareApply() { v.allMentions() }

// mentionsAfter returns the index of references between documents for the next view, which results from
// writing and deleting the given documents in v. It updates a copy of v's index instead of building a new
// index.
func (v *View) mentionsAfter(known *mentions, next *View, puts []*spec.Document, deletes []spec.Key) *mentions {
	txn := known.Txn()
	change := func(k spec.Key) {
		if d, was := v.Document(k); was {
			for _, m := range spec.Mentions(d) {
				txn.Delete(mentionKey(m, k))
			}
		}
		if d, is := next.Document(k); is {
			mention(txn, d)
		}
	}
	for _, d := range puts {
		change(d.Key())
	}
	for _, k := range deletes {
		change(k)
	}
	return txn.Commit()
}

// mentioned returns the documents that mention m.
func (v *View) mentioned(m spec.Mention) iter.Seq[*spec.Document] {
	return under(v.allMentions(), mentionPrefix(m))
}

// A mentionSet holds the mentions that a search has followed. Without it, documents that share hosts or names would take time
// in proportion to the square of their number.
type mentionSet map[spec.Mention]bool

// add adds a mention, and reports whether the set lacked it.
func (s mentionSet) add(m spec.Mention) bool {
	lacked := !s[m]
	s[m] = true
	return lacked
}

func mention(txn *radix.Txn[*spec.Document], d *spec.Document) {
	for _, m := range spec.Mentions(d) {
		txn.Insert(mentionKey(m, d.Key()), d)
	}
}

func mentionKey(m spec.Mention, by spec.Key) []byte {
	return append(mentionPrefix(m), radixKey(by)...)
}

// mentionPrefix returns the key prefix for m. It ends in a zero byte, which cannot appear in a name.
func mentionPrefix(m spec.Mention) []byte {
	b := make([]byte, 0, len(m.Name)+64)
	return append(append(append(b, byte(m.What)), m.Name...), 0)
}
