package journal

import "github.com/ztmesh/ztmesh/internal/disk/chain"

// Excerpt links selected lines of a journal into a hash chain of their own, so that a reader who may see only
// those lines can read them like a complete journal.
type Excerpt struct {
	source Head       // the last line of the original journal
	last   chain.Head // the last line of the excerpt
}

// NewExcerpt returns an empty excerpt of a journal whose lines follow the given Head.
func NewExcerpt(after Head) *Excerpt { return &Excerpt{source: after} }

// Next takes the next line of the original journal. If keep is true, it returns the corresponding line of the
// excerpt. Next returns a *DamageError if the original chain is broken, because the reader of the excerpt
// cannot detect that.
func (e *Excerpt) Next(line []byte, keep bool) ([]byte, error) {
	link, err := lines{}.Link(line)
	if err == nil {
		err = link.Follows(chain.Head{Number: e.source.Lines, Hash: e.source.Hash})
	}
	if err != nil {
		return nil, &DamageError{Record: e.source.Lines + 1, Reason: err.Error()}
	}
	e.source = Head{Lines: link.Number, Hash: link.Hash}
	if !keep {
		return nil, nil
	}
	out := join(Body(line), e.last)
	e.last = chain.Head{Number: e.last.Number + 1, Hash: hashOf(out)}
	return out, nil
}
