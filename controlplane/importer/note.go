package importer

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
)

// Effect describes how a part of the imported spec deviates from the source policies.
type Effect string

// The possible effects of a Note.
const (
	LeftOut  Effect = "left out" // requests that the source policies allow are not granted
	Narrowed Effect = "narrowed" // a grant matches fewer requests than the source policy
	Assumed  Effect = "assumed"  // the result depends on an assumption that the input does not confirm
	Differs  Effect = "differs"  // ztmesh behaves differently, regardless of the policies
)

// Note describes a part of the source policies that has no exact equivalent in ztmesh.
type Note struct {
	File   string `json:"file"`
	Line   int    `json:"line"`
	Object string `json:"object,omitempty"`
	Effect Effect `json:"effect"`
	What   string `json:"what"`
	Why    string `json:"why"`
	Fix    string `json:"fix"`
}

// String formats the note as a single line.
func (n Note) String() string {
	return fmt.Sprintf("%s:%d: %s: %s, because %s (%s)", n.File, n.Line, n.Effect, n.What, n.Why, n.Fix)
}

// sortedNotes returns the notes with the most important first. Input that was not read can hide a denial, and
// requests that are left out or narrowed fail once the spec is applied.
func (im *importer) sortedNotes() []Note {
	rank := func(n Note) int {
		if im.unread[n] {
			return -1
		}
		return slices.Index([]Effect{LeftOut, Narrowed, Assumed, Differs}, n.Effect)
	}
	return slices.SortedFunc(maps.Keys(im.notes), func(a, b Note) int {
		if c := cmp.Or(rank(a)-rank(b), cmp.Compare(a.File, b.File), cmp.Compare(a.Line, b.Line)); c != 0 {
			return c
		}
		return cmp.Or(cmp.Compare(a.String(), b.String()), cmp.Compare(a.Object, b.Object))
	})
}

// place identifies a line in a file and the object that contains the line.
type place struct {
	file   string
	line   int
	object string
}

func (p place) String() string { return fmt.Sprintf("%s:%d", p.file, p.line) }

func (p place) note(effect Effect, what, why, fix string) Note {
	return Note{File: p.file, Line: p.line, Object: p.object, Effect: effect, What: what, Why: why, Fix: fix}
}

func (im *importer) note(at place, effect Effect, what, why, fix string) {
	im.notes[at.note(effect, what, why, fix)] = true
}

// noteUnread adds an assumption about input that the import did not read or did not apply.
func (im *importer) noteUnread(at place, what, why, fix string) {
	n := at.note(Assumed, what, why, fix)
	im.notes[n], im.unread[n] = true, true
}

// Mistake is an error in an input file that stops the import.
type Mistake struct {
	File          string
	Line          int
	Message, Hint string
}

// Error formats the mistake as a single line.
func (m Mistake) Error() string {
	return fmt.Sprintf("%s:%d: %s (%s)", m.File, m.Line, m.Message, m.Hint)
}

// Mistakes lists all mistakes in the input files, sorted by file and line.
type Mistakes []Mistake

// Error returns one line for each mistake.
func (ms Mistakes) Error() string {
	lines := make([]string, len(ms))
	for i, m := range ms {
		lines[i] = m.Error()
	}
	return strings.Join(lines, "\n")
}

// maxMistakes bounds the memory for input in which nearly every value is a mistake.
const maxMistakes = 10_000

func (ms *Mistakes) add(at place, hint, format string, args ...any) {
	if len(*ms) < maxMistakes {
		*ms = append(*ms, Mistake{File: at.file, Line: at.line, Message: fmt.Sprintf(format, args...), Hint: hint})
	}
}

func (ms Mistakes) sorted() Mistakes {
	slices.SortFunc(ms, func(a, b Mistake) int {
		return cmp.Or(cmp.Compare(a.File, b.File), cmp.Compare(a.Line, b.Line), cmp.Compare(a.Message, b.Message))
	})
	return slices.Compact(ms)
}
