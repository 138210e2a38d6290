package store

import (
	"bytes"
	"fmt"
	"strconv"
	"sync"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/ztmesh/ztmesh/store/state"
)

// spaces is how many namespaces the clients write. Each has one document.
const spaces = 4

func spaceName(i int) string { return fmt.Sprint("ns", i) }

// view is the part of a state that clients compare: each namespace's revision and the last operation that
// wrote to the namespace.
type view struct {
	revision uint64
	at       [spaces]written
}

type written struct {
	revision uint64
	op       int // 0: none
}

func viewOf(s *state.State) view {
	v := view{revision: s.Revision()}
	for i := range v.at {
		v.at[i].revision = s.NamespaceRevision(spaceName(i))
		if d, ok := s.Document(state.Key{Kind: "Grant", Namespace: spaceName(i), Name: "g"}); ok {
			v.at[i].op, _ = strconv.Atoi(string(d.Bytes))
		}
	}
	return v
}

// Outcomes of an operation.
const (
	isUnknown     = iota // the operation may have taken effect, or may do so later
	isApplied            // the operation was applied; see revision
	isStale              // rejected: a namespace was not at its base revision; see current
	isOutdated           // rejected: it was validated at another revision
	isNotProposed        // the operation will never take effect
)

// operation is one client request, including all of its retries.
type operation struct {
	id        int
	client    int
	call, end int64 // logical times; end is 0 while the outcome is unknown

	listed bool // whether the operation is in the history

	// Fields of a read.
	read bool
	saw  view

	// Fields of an apply.
	key       string
	writes    [spaces]bool
	based     [spaces]bool // whether the namespace must be at the revision in bases
	bases     [spaces]uint64
	validated uint64
	tries     int

	outcome  int
	revision uint64
	current  map[string]uint64
}

// attempt is an entry that was proposed, and its outcome.
type attempt struct {
	op       *operation
	outcome  int
	revision uint64
	replayed bool
	reused   bool // rejected: the key belongs to another operation
}

// staleRead is a read of the newest state of one server, which may be older than that of the leader.
type staleRead struct {
	server    string
	index     uint64
	call, end int64
	saw       view
}

// record is the ordered list of everything that clients, watchers and servers have observed.
type record struct {
	seed uint64

	mu              sync.Mutex // guards the fields below
	t               testing.TB
	now             int64
	violations      int
	ids             int
	done            int // finished operations of every kind
	operations      []*operation
	attempts        map[string]*attempt // keyed by the entry's Who field
	staleReads      []staleRead
	newest          map[*Store]uint64            // the newest index that a stale read has seen
	newestDelivered map[string]map[*Store]uint64 // the newest index delivered to a watcher, by server and by restart
	log             map[uint64]*raft.Log         // the committed entries
	last            uint64                       // the last index in log
	read            map[*Store]uint64            // how far the log of each server was read
	leaders         map[uint64]string            // term → server
	finals          map[string]*state.State
	faults          map[string]int
}

func newRecord(seed uint64) *record {
	return &record{
		seed:     seed,
		attempts: map[string]*attempt{}, newest: map[*Store]uint64{}, newestDelivered: map[string]map[*Store]uint64{}, log: map[uint64]*raft.Log{}, read: map[*Store]uint64{},
		leaders: map[uint64]string{}, finals: map[string]*state.State{}, faults: map[string]int{},
	}
}

func (r *record) violation(format string, args ...any) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.addViolation(format, args...)
}

func (r *record) addViolation(format string, args ...any) {
	if r.violations++; r.violations <= 20 {
		r.t.Errorf("seed %d: %s", r.seed, fmt.Sprintf(format, args...))
	}
}

// begin starts an operation.
func (r *record) begin(client int, read bool) *operation {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.now++
	r.ids++
	return &operation{id: r.ids, client: client, call: r.now, read: read}
}

// finish adds an operation to the history. If its outcome is known, the operation ends now.
func (r *record) finish(o *operation) {
	r.mu.Lock()
	defer r.mu.Unlock()
	first := !o.listed && o.outcome != isNotProposed
	if o.outcome != isUnknown || o.read {
		r.now++
		o.end = r.now
	}
	if first {
		o.listed = true
		r.done++
		r.operations = append(r.operations, o)
	}
}

// count counts an operation that is not part of the history.
func (r *record) count() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.done++
}

func (r *record) counted() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.done
}

func (r *record) fault(name string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.faults[name]++
}

func (r *record) addAttempt(who string, a *attempt) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.attempts[who] = a
}

// readStale reads a server's current state, and checks that it is not older than in an earlier read.
func (r *record) readStale(s *Store) *state.State {
	r.mu.Lock()
	r.now++
	call, floor := r.now, r.newest[s]
	r.mu.Unlock()
	st := s.State()
	saw := viewOf(st)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.now++
	if st.Index() < floor {
		r.addViolation("a stale read went back: %s is at %d, and was at %d earlier",
			s.cfg.ID, st.Index(), floor)
	}
	r.newest[s] = max(r.newest[s], st.Index())
	r.staleReads = append(r.staleReads, staleRead{server: s.cfg.ID, index: st.Index(), call: call, end: r.now, saw: saw})
	return st
}

// leads records the leader of a term, and checks that the term has no other leader.
func (r *record) leads(server string, term uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if was, ok := r.leaders[term]; ok && was != server {
		r.addViolation("two leaders in term %d: %s and %s", term, was, server)
	}
	r.leaders[term] = server
}

func (r *record) readTo(s *Store) uint64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.read[s]
}

// committed records an entry that a server has applied. All servers must have the same entry at an index.
func (r *record) committed(s *Store, index uint64, l *raft.Log) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.read[s] = max(r.read[s], index)
	r.last = max(r.last, index)
	was, ok := r.log[index]
	if !ok {
		r.log[index] = l
		return
	}
	if was.Term != l.Term || was.Type != l.Type || !bytes.Equal(was.Data, l.Data) {
		r.addViolation("%s has committed another entry at index %d: its term is %d, not %d",
			s.cfg.ID, index, l.Term, was.Term)
	}
}

// final records the last state of a server.
func (r *record) final(server string, s *state.State) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.finals[server] = s
}
