//go:build system

package gameday

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/edgefleet"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// state is what the steps have asked for so far.
type state struct {
	documents zttest.Documents  // the spec files; replaced, but never modified
	blocks    zttest.Documents  // the equivalents of the Blocks from "ztctl block"; likewise
	secrets   map[string]string // the values of the Credentials, unless their erasure was announced
	loggedOut map[*person]bool
	suspended string // the Credential whose value is suspended, if any
}

// hinders reports whether a probe must fail whatever the policy says, because of an ended login or a missing secret.
func (s state) hinders(p *probe) bool {
	return p.login && s.loggedOut[p.user] || s.documents["Credential "+p.credential] != "" && !s.usable(p.credential)
}

func (s state) usable(credential string) bool {
	return s.secrets[credential] != "" && s.suspended != credential
}

// A change is a command that commits a revision, together with what it must do.
type change struct {
	args              []string
	documents, blocks zttest.Documents  // the requested result
	scope             func(*probe) bool // selects the probes whose verdicts may change; nil selects all
	denies            bool              // all probes in the scope must be denied afterward

	paused   *edgefleet.Instance // an agent that is paused during the command; may be nil
	optional bool                // the command must succeed without the paused agent
	repair   func()              // reconnects a required proxy that is cut off during the command; may be nil
}

// pausing returns the same change, made while the agent of a required proxy is paused.
func (c change) pausing(i *edgefleet.Instance) change {
	c.paused = i
	return c
}

// commit runs a change, checks all invariants except that of the undo, and returns the new revision.
func (d *day) commit(c change) uint64 {
	d.T.Helper()
	d.journal.note("ztctl %s", strings.Join(c.args, " "))
	announced, dry := d.preview(c)
	d.journal.note("  announced: %d verdicts, documents %q, erasures %q", len(announced), dry.documents(), dry.erasures())
	checkEnded := d.openLongResponses(announced.has)
	d.documents, d.blocks = c.documents, c.blocks
	maps.Copy(d.promised, announced)
	for _, name := range dry.erasures() {
		delete(d.secrets, name)
	}
	for _, p := range d.probes {
		if c.denies && c.scope(p) && d.promised[p] {
			d.failf("the plan leaves %s allowed, want it denied", p)
		}
	}
	d.rollOut(c, announced, dry.Resumed)
	checkEnded()
	d.checkCan(announced)
	d.checkBystanders()
	return d.checkStored()
}

// preview returns what ztctl announces for a change, and checks that this is no more than was requested.
func (d *day) preview(c change) (announced verdicts, dry dryRun) {
	d.T.Helper()
	announced, hasDryRun := d.askPlan(c), c.args[0] != "unblock"
	if hasDryRun {
		d.ztctl(0, &dry, append(slices.Clone(c.args), "--dry-run")...)
	}
	if got, want := dry.documents(), differences(d.documents, c.documents); !slices.Equal(got, want) {
		d.failf("the dry run changes %q, want %q", got, want)
	}
	for _, name := range dry.erasures() {
		if !slices.Contains(dry.documents(), "Credential "+name) {
			d.failf("the dry run erases the value of %s, want it kept because the Credential does not change", name)
		}
	}
	for p, allowed := range announced {
		switch {
		case allowed == d.promised[p]:
			d.failf("the plan announces that %s becomes %s, want no announcement because it already is", p, verdict(allowed))
		case c.scope != nil && !c.scope(p):
			d.failf("the plan announces that %s becomes %s, want the command to leave it alone", p, verdict(allowed))
		case hasDryRun && !p.crossesAny(dry.Affected):
			d.failf("%s becomes %s, but the dry run affects only %v, want one of its proxies", p, verdict(allowed), dry.Affected)
		}
	}
	return announced, dry
}

// rollOut runs the command of a change, and probes as soon as ztctl claims that the change is in effect. The instances
// of a restored workload are only promised to resume soon.
func (d *day) rollOut(c change, announced verdicts, resumed []proxy) {
	d.T.Helper()
	code, timeout, resume := 0, patience.String(), func() {}
	if c.paused != nil {
		if resume = d.pause(c.paused); !c.optional {
			code, timeout = exitUnconfirmed, "1s"
		}
	} else if c.repair != nil {
		code, timeout, resume = exitUnconfirmed, "1s", c.repair
	}
	confirmSplit := d.changeSplit()
	var out struct{ Receipt receipt }
	d.ztctl(code, &out, slices.Concat(c.args, []string{"--timeout", timeout})...)
	lagging := out.Receipt.lagging()
	if c.optional && !slices.ContainsFunc(lagging, func(p proxy) bool { return p.Workload == c.paused.Workload }) {
		d.failf("the receipt lists %v as lagging, want the paused proxy of %s", lagging, c.paused.Workload)
	}
	if code == 0 {
		// The agent of a restored workload backs off while it is rejected, so its Envoy can return well before it does.
		resuming := func(p proxy) bool {
			return p.State == "acked" && slices.ContainsFunc(resumed, func(r proxy) bool { return r.Workload == p.Workload })
		}
		if slices.ContainsFunc(lagging, func(p proxy) bool { return !p.Optional && !resuming(p) }) {
			d.failf("ztctl exited with 0 although %v lag, want only optional proxies to lag", lagging)
		}
		confirmSplit()
		d.checkVerdicts(announced, slices.Concat(lagging, resumed)...)
	}
	if c.paused != nil {
		d.checkBystanders()
	}
	if resume(); code != 0 || len(lagging) > 0 {
		d.awaitReceipt()
		confirmSplit()
		d.checkVerdicts(announced, resumed...)
	}
	if len(resumed) > 0 {
		d.awaitVerdicts()
	}
}

// awaitReceipt waits until all proxies, including the optional ones, have confirmed the latest revision.
func (d *day) awaitReceipt() {
	d.T.Helper()
	revision := fmt.Sprint(d.checkStored())
	d.await("all proxies to confirm revision "+revision, func() error {
		var r receipt
		if d.ztctl(0, &r, "receipt", revision, "--wait", "--timeout", patience.String()); len(r.lagging()) > 0 {
			return fmt.Errorf("%v lag", r.lagging())
		}
		return nil
	})
}

// checkVerdicts sends each probe once, except those of lagging proxies. Only the announced verdicts may have changed.
func (d *day) checkVerdicts(announced verdicts, lagging ...proxy) {
	d.T.Helper()
	probes := filter(d.probes, func(p *probe) bool { return !p.crossesAny(lagging) })
	probes = slices.Concat(filter(probes, announced.has), slices.DeleteFunc(slices.Clone(probes), announced.has)) // the changes go first
	got, err := survey(probes, func(p *probe) (bool, error) {
		allowed, err := d.try(p)
		if err != nil && announced.has(p) {
			err = fmt.Errorf("%w, as announced and confirmed with exit code 0", err)
		} else if err != nil && allowed != d.observed[p] {
			err = fmt.Errorf("%w, because no change was announced", err)
		}
		return allowed, err
	})
	if err != nil {
		d.failf("the proxies do not do what ztctl said:\n%v", err)
	}
	maps.Copy(d.observed, got)
}

// awaitVerdicts is like checkVerdicts, for effects that no command confirms.
func (d *day) awaitVerdicts() {
	d.T.Helper()
	d.await("the expected verdicts", func() (err error) {
		d.observed, err = survey(d.probes, d.try)
		return err
	})
}

func (d *day) await(what string, ok func() error) {
	d.T.Helper()
	if err := poll.For(patience, what, ok); err != nil {
		d.failf("%v", err)
	}
}

// checkCan compares "ztctl can" with the proxies, for the announced probes and a few others.
func (d *day) checkCan(announced verdicts) {
	d.T.Helper()
	var probes []*probe
	for i, n := range d.sampler.Perm(len(d.probes)) {
		p := d.probes[n]
		if (announced.has(p) || i < 2) && (p.public() || d.documents["Workload "+p.caller.Workload] != "") {
			probes = append(probes, p)
		}
	}
	for p, allowed := range d.askCan(probes) {
		if allowed != d.promised[p] {
			d.failf("ztctl can says that %s is %s, want %s as in the plans and at the proxies", p, verdict(allowed), verdict(!allowed))
		}
	}
}

// checkQuiet checks the invariants after an action that commits no revision.
func (d *day) checkQuiet() {
	d.T.Helper()
	d.checkVerdicts(nil)
	d.checkCan(nil)
	d.checkBystanders()
	d.checkStored()
}

// checkStored checks that the cluster has exactly the requested documents and secrets, and returns its revision.
func (d *day) checkStored() uint64 {
	d.T.Helper()
	var documents *ztv1.ListDocumentsResponse
	var values *ztv1.ListCredentialsResponse
	d.Until("the documents and credentials", func(ctx context.Context) (err error) {
		api := d.API(d.LeaderIndex())
		if documents, err = api.ListDocuments(ctx, &ztv1.ListDocumentsRequest{}); err == nil {
			values, err = api.ListCredentials(ctx, &ztv1.ListCredentialsRequest{})
		}
		return err
	})
	for _, c := range values.Credentials {
		if got, want := c.Version > 0, d.usable(c.Credential); got != want && slices.Contains(credentials, c.Credential) {
			d.failf("whether %s has a value: got %t, want %t according to the announcements", c.Credential, got, want)
		}
	}
	requested, _ := spec.Parse([]spec.File{{Content: []byte(d.documents.YAML())}})
	got, want, blocks := zttest.Documents{}, zttest.Documents{}, 0
	for _, doc := range requested {
		want[doc.Key().String()] = string(spec.Canonical(doc))
	}
	for _, stored := range documents.Documents {
		if doc := (&spec.Document{Document: stored.Document}); doc.ByOperator() {
			blocks++
		} else {
			got[doc.Key().String()] = string(spec.Canonical(doc))
		}
	}
	if keys := differences(got, want); keys != nil || blocks != len(d.blocks) {
		d.failf("the cluster has %d Blocks and other versions of %q, want %d Blocks and the requested documents", blocks, keys, len(d.blocks))
	}
	return documents.Revision
}

// pending is a change that has not been undone.
type pending struct {
	step     string
	undo     func() // nil if the change affected only secrets or logins
	before   state
	verdicts verdicts
}

// undoable records the current state, before a change that the given function reverses.
func (d *day) undoable(undo func()) {
	before := state{d.documents, d.blocks, maps.Clone(d.secrets), maps.Clone(d.loggedOut), d.suspended}
	d.pending = append(d.pending, pending{d.journal.current, undo, before, maps.Clone(d.observed)})
}

// undo reverses the latest pending change, and checks the fourth invariant. It then sets the erased secrets and logs
// people in again, after which those verdicts must return too.
func (d *day) undo() {
	d.T.Helper()
	last := d.pending[len(d.pending)-1]
	d.pending = d.pending[:len(d.pending)-1]
	d.journal.heading("undo %s", last.step)
	if last.undo != nil {
		last.undo()
		d.checkRestored(last)
	}
	for _, name := range credentials {
		if value := last.before.secrets[name]; value != d.secrets[name] {
			d.setSecret(name, value)
		}
	}
	for _, p := range d.people {
		if d.loggedOut[p] && !last.before.loggedOut[p] && !d.isBlocked(p) { // a blocked person cannot log in
			d.logIn(p)
			d.checkQuiet()
		}
	}
	d.checkRestored(last)
}

func (d *day) checkRestored(earlier pending) {
	d.T.Helper()
	for _, p := range d.probes {
		if want, existed := earlier.verdicts[p]; existed && d.observed[p] != want && d.hinders(p) == earlier.before.hinders(p) {
			d.failf("after the undo, %s is %s, want %s as before", p, verdict(!want), verdict(want))
		}
	}
}

func verdict(allowed bool) string {
	if allowed {
		return "allowed"
	}
	return "denied"
}

// differences returns the keys of the documents that differ, sorted.
func differences(a, b zttest.Documents) (keys []string) {
	for key := range with(a, b) {
		if a[key] != b[key] {
			keys = append(keys, key)
		}
	}
	slices.Sort(keys)
	return keys
}

// with returns a copy of documents with some edits. An empty spec removes a document.
func with(documents, edits zttest.Documents) zttest.Documents {
	out := zttest.Documents{}
	maps.Copy(out, documents)
	maps.Copy(out, edits)
	maps.DeleteFunc(out, func(_, spec string) bool { return spec == "" })
	return out
}
