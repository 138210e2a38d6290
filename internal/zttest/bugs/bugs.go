// Package bugs injects deliberate bugs into the product to verify that the test suites detect them. The bugs
// are not in the checked-in source. To include them, build with the flag that [Flag] returns, which
// substitutes edited copies of some source files. At run time, the environment variable named by [Variable]
// selects the active bug.
package bugs

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

// Variable is the environment variable that selects the active bug. If it is unset, no bug is active.
const Variable = "ZT_SEEDED_BUG"

// A Bug is a source code edit that introduces a deliberate bug. To check whether its bug is active, the
// inserted code reads a Go variable named "bug", which holds the value of the environment variable
// ZT_SEEDED_BUG.
type Bug struct {
	Name, About string
	file        string
	old, new    string // the old text must occur exactly once in the file
}

// LostDelete returns the name of a deliberate bug. With that bug, a server ignores the deletion of any
// document that has the given name.
func LostDelete(name string) string { return lostDelete + name }

const lostDelete = "lost-delete:"

// InHistories returns the bugs that a test can detect by checking the recorded operations of clients and
// watchers.
func InHistories() []Bug {
	return []Bug{
		{
			"stale-read", "a leader serves reads without confirming its leadership", "store/leader.go",
			"	after := s.transport.sent.Load()\n",
			"	if bug == \"stale-read\" {\n		return nil\n	}\n	after := s.transport.sent.Load()\n",
		},
		{
			"old-answers", "a leader confirms its leadership with responses that were already in flight when the read arrived", "store/leader.go",
			"	for {\n		var others []raft.ServerID\n",
			"	if bug == \"old-answers\" {\n		return nil\n	}\n	for {\n		var others []raft.ServerID\n",
		},
		{
			"early-leader", "a new leader serves requests before it has committed an entry in its term", "store/leader.go",
			"	f := s.raft.Barrier(0)\n",
			"	if bug == \"early-leader\" {\n		return reign{term: term, index: s.raft.LastIndex()}\n	}\n	f := s.raft.Barrier(0)\n",
		},
		{
			"lost-fsync", "the log acknowledges entries without syncing them", "store/disk/log.go",
			"	if err == nil {\n		err = s.file.Sync()\n",
			"	if err == nil && bug != \"lost-fsync\" {\n		err = s.file.Sync()\n",
		},
		{
			"lost-vote", "votes are not written to disk", "store/disk/term_vote.go",
			"	if err := files.Replace(t.system, t.name, encodeTerms(next)); err != nil {\n",
			"	if k := string(key); bug == \"lost-vote\" && (k == \"LastVoteTerm\" || k == \"LastVoteCand\") {\n" +
				"	} else if err := files.Replace(t.system, t.name, encodeTerms(next)); err != nil {\n",
		},
		{
			"double-apply", "loading a snapshot drops the idempotency keys", "store/state/snapshot_load.go",
			"		if _, twice := l.outcomes.Insert(",
			"		if bug == \"double-apply\" {\n			return nil\n		}\n		if _, twice := l.outcomes.Insert(",
		},
		{
			"forgotten-key", "a new leader does not recognize earlier idempotency keys", "store/propose.go",
			"	data, err := proto.Marshal(entry)\n",
			"	if bug == \"forgotten-key\" {\n		entry.IdempotencyKey = fmt.Sprint(e.GetIdempotencyKey(), \"@\", s.raft.CurrentTerm())\n	}\n	data, err := proto.Marshal(entry)\n",
		},
		{
			"unchecked-base", "base revisions are not compared", "store/state/apply.go",
			"stale = stale || s.NamespaceRevision(ns) != base",
			"stale = stale || bug != \"unchecked-base\" && s.NamespaceRevision(ns) != base",
		},
		{
			"late-publish", "the state is updated only after the proposer has received its result", "store/fsm.go",
			"	f.publish(next, l.Index, result.Changed)\n",
			"	if bug == \"late-publish\" {\n		go f.publish(next, l.Index, result.Changed)\n		return result\n	}\n	f.publish(next, l.Index, result.Changed)\n",
		},
		{
			"skipped-watch", "a slow watcher misses changes", "store/watch.go",
			"	w.pending = append(w.pending, changed)\n",
			"	if bug == \"skipped-watch\" && len(w.pending) > 0 {\n		return\n	}\n	w.pending = append(w.pending, changed)\n",
		},
		{
			"lazy-served", "the published index is not synced to disk", "store/disk/published_index.go",
			"		return p.slots.write(index)\n",
			"		if s := p.slots; bug == \"lazy-served\" {\n			s.seq++\n" +
				"			_, err := s.file.WriteAt(encodeSlot(s.magic, s.seq, []uint64{index}), int64((s.seq-1)%2)*slotStride)\n			return err\n		}\n" +
				"		return p.slots.write(index)\n",
		},
		{
			"silent-restore", "watchers are not notified of the changes in a leader's snapshot", "store/fsm.go",
			"	changed := state.Diff(f.state.Load(), s)\n",
			"	changed := state.Diff(f.state.Load(), s)\n	if bug == \"silent-restore\" {\n		changed = state.Changes{}\n	}\n",
		},
	}
}

// inStates returns the bugs that can be detected by comparing the servers' states.
func inStates() []Bug {
	return []Bug{
		{
			lostDelete, "a server ignores deletions of documents with a given name", "store/fsm.go",
			"	next, result := state.Apply(s, l.Index, e)\n",
			"	if apply := e.GetApply(); apply != nil {\n		deletes := apply.Deletes[:0]\n		for _, k := range apply.Deletes {\n" +
				"			if bug != \"" + lostDelete + "\"+k.GetName() {\n				deletes = append(deletes, k)\n			}\n		}\n		apply.Deletes = deletes\n	}\n" +
				"	next, result := state.Apply(s, l.Index, e)\n",
		},
	}
}

// Flag writes the edited source files to the given directory, and returns the -overlay flag that tells go
// build and go test to use them. The optional arguments name files to exclude from the build.
func Flag(dir string, without ...string) (string, error) {
	out, err := exec.Command("go", "env", "GOMOD").Output()
	if err != nil {
		return "", fmt.Errorf("go env: %w", err)
	}
	root := filepath.Dir(strings.TrimSpace(string(out)))
	edited, err := edit(os.DirFS(root))
	if err != nil {
		return "", err
	}
	replace := map[string]string{}
	for _, name := range without {
		replace[filepath.Join(root, filepath.FromSlash(name))] = ""
	}
	for name, text := range edited {
		at := filepath.Join(dir, strings.ReplaceAll(name, "/", "_"))
		replace[filepath.Join(root, filepath.FromSlash(name))] = at
		if err := os.WriteFile(at, []byte(text), 0o600); err != nil {
			return "", err
		}
	}
	b, err := json.Marshal(map[string]any{"Replace": replace})
	if err != nil {
		return "", err
	}
	overlay := filepath.Join(dir, "overlay.json")
	return "-overlay=" + overlay, os.WriteFile(overlay, b, 0o600)
}
