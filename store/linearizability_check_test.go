package store

import (
	"bytes"
	"errors"
	"math"
	"time"

	"github.com/anishathalye/porcupine"
	"github.com/hashicorp/raft"
	"google.golang.org/protobuf/proto"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// register is the linearizability model of the store. Each operation takes effect atomically between its
// request and its response. The model is not partitioned, because an apply checks the revision of all
// documents. All writes therefore form a single chain, which keeps the search short.
var register = porcupine.Model{
	Init: func() any { return view{} },
	Step: func(st, input, _ any) (bool, any) {
		return input.(*operation).step(st.(view))
	},
}

// step reports whether an operation's outcome is possible in state v, and returns the next state. It runs its
// checks in the same order as state.Apply.
func (o *operation) step(v view) (bool, view) {
	if o.read {
		return o.saw == v, v
	}
	matches := true
	for i := range spaces {
		matches = matches && (!o.based[i] || o.bases[i] == v.at[i].revision)
	}
	switch o.outcome {
	case isStale:
		for i := range spaces {
			if o.based[i] && o.current[spaceName(i)] != v.at[i].revision {
				return false, v
			}
		}
		return !matches, v
	case isOutdated:
		return matches && o.validated != v.revision, v
	}
	if !matches || o.validated != v.revision || o.revision <= v.revision {
		return false, v
	}
	v.revision = o.revision
	for i := range spaces {
		if o.writes[i] {
			v.at[i] = written{o.revision, o.id}
		}
	}
	return true, v
}

// history returns the operations for porcupine to check. An operation with an unknown outcome may take effect
// at any time until the end of the history, provided that some client observed its effect. If no client did,
// the operation had no effect. Otherwise, the next write would have been validated at its revision, or the
// final reads would have seen it.
func (r *record) history() []porcupine.Operation {
	seen := map[int]uint64{}
	see := func(v view) {
		for _, at := range v.at {
			if at.op != 0 {
				seen[at.op] = at.revision
			}
		}
	}
	for _, g := range r.staleReads {
		see(g.saw)
	}
	for _, o := range r.operations {
		if o.read {
			see(o.saw)
		}
	}
	var all []porcupine.Operation
	for _, o := range r.operations {
		end := o.end
		if o.outcome == isUnknown && !o.read {
			revision, ok := seen[o.id]
			if !ok {
				continue
			}
			o.outcome, o.revision, end = isApplied, revision, math.MaxInt64
		}
		all = append(all, porcupine.Operation{ClientId: o.client, Input: o, Call: o.call, Return: end})
	}
	return all
}

// check validates everything that a simulation recorded.
func (r *record) check() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.checkLog()
	history := r.history()
	if len(history) > 2000 {
		r.addViolation("a history of %d operations is too long for the checker", len(history))
	}
	switch porcupine.CheckOperationsTimeout(register, history, 5*time.Minute) {
	case porcupine.Ok:
	case porcupine.Unknown:
		r.addViolation("the checker did not finish the history of %d operations within five minutes",
			len(history))
	case porcupine.Illegal:
		_, info := porcupine.CheckOperationsVerbose(register, history, time.Minute)
		var longest []porcupine.Operation
		for _, part := range info.PartialLinearizationsOperations()[0] {
			if len(part) > len(longest) {
				longest = part
			}
		}
		v := view{}
		fits := map[*operation]bool{}
		for _, o := range longest {
			fits[o.Input.(*operation)] = true
			_, v = o.Input.(*operation).step(v)
		}
		r.addViolation("not linearizable: %d of %d operations fit in one order, which leads to %+v", len(longest), len(history), v)
		for _, o := range history { // Report the first few operations that cannot be linearized.
			if o := o.Input.(*operation); !fits[o] && r.violations < 6 {
				r.addViolation("does not fit: %+v", *o)
			}
		}
	}
}

// checkLog replays the committed entries. The outcome of every attempt, and every state that was observed,
// must match the replay.
func (r *record) checkLog() {
	s := state.New()
	views := map[uint64]view{0: viewOf(s)}
	states := map[uint64]*state.State{}
	wanted := map[uint64]bool{}
	for _, f := range r.finals {
		wanted[f.Index()] = true
	}
	found := map[string]int{}
	for i := uint64(1); i <= r.last; i++ {
		l := r.log[i]
		if l == nil {
			r.addViolation("no server has the committed entry %d", i)
			return
		}
		if l.Type != raft.LogCommand {
			continue
		}
		e := &logv1.Entry{}
		if err := proto.Unmarshal(l.Data, e); err != nil {
			r.addViolation("entry %d: %v", i, err)
			return
		}
		var answer state.Result
		s, answer = state.Apply(s, i, e)
		views[i] = viewOf(s)
		if wanted[i] {
			states[i] = s
		}
		if a := r.attempts[e.GetWho()]; a != nil {
			found[e.GetWho()]++
			r.checkAnswer(e.GetWho(), a, i, answer)
		}
	}
	for who, a := range r.attempts {
		switch n := found[who]; {
		case n > 1, n == 1 && a.outcome == isNotProposed:
			r.addViolation("%s is in the log %d times, its outcome was %d", who, n, a.outcome)
		case n == 0 && a.outcome != isNotProposed && a.outcome != isUnknown:
			r.addViolation("%s has the outcome %d at revision %d, but is not in the log",
				who, a.outcome, a.revision)
		}
	}
	for _, g := range r.staleReads {
		if at, ok := views[g.index]; !ok || at != g.saw {
			r.addViolation("a stale read of %s at %d differs from the log", g.server, g.index)
		}
	}
	for name, f := range r.finals {
		if at := states[f.Index()]; at == nil || !bytes.Equal(bytesOf(at), bytesOf(f)) {
			r.addViolation("the last state of %s, at %d, differs from the log", name, f.Index())
		}
	}
}

func bytesOf(s *state.State) []byte {
	var b bytes.Buffer
	if _, err := s.WriteTo(&b); err != nil {
		return nil
	}
	return b.Bytes()
}

// checkAnswer compares an attempt's outcome with the outcome of the replay.
func (r *record) checkAnswer(who string, a *attempt, index uint64, want state.Result) {
	right := false
	var base *state.StaleBaseError
	switch a.outcome {
	case isUnknown:
		right = true
	case isApplied:
		right = want.Err == nil && want.Revision == a.revision && want.Replayed == a.replayed && (want.Replayed || want.Revision == index)
	case isStale:
		right = errors.As(want.Err, &base) || a.reused && errors.Is(want.Err, state.ErrKeyReused)
	case isOutdated:
		right = errors.Is(want.Err, state.ErrRevalidate)
	}
	if !right {
		r.addViolation("entry %d of %s had the outcome %+v, but the log leads to revision %d, replayed: %v, error %v",
			index, who, *a, want.Revision, want.Replayed, want.Err)
	}
}
