package rolloutcmd

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/rogpeppe/go-internal/diff"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/wire/valuebinding"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The impact interface is the server's response to a change or to a dry run. It describes the changed
// documents and the effect on running instances.
type impact interface {
	GetChanges() []*ztv1.Change
	GetWarnings() []*ztv1.Problem
	GetResumed() []*ztv1.InstanceRef
	GetRemoved() []*ztv1.RemovedInstance
}

// printPlan prints the changes, affected instances and warnings in p. JSON and YAML output contains all of these, so
// for those formats it only warns about erased and suspended secrets.
func (a runner) printPlan(p impact) {
	if a.Settings.Output != "table" {
		a.PrintWarnings(slices.Concat(erasures(p), suspensions(p)))
		return
	}
	a.printChanges(p.GetChanges())
	a.printInstances(p)
	a.PrintWarnings(app.ProblemsFromProto(p.GetWarnings()))
}

// erasures returns the warnings about the secrets that a change erases.
func erasures(p impact) spec.Problems {
	return slices.DeleteFunc(app.ProblemsFromProto(p.GetWarnings()), func(w spec.Problem) bool { return w.Code != spec.CodeValueErased })
}

// suspensions returns the warnings about the values that a change suspends, or withholds from some hosts.
func suspensions(p impact) spec.Problems {
	return slices.DeleteFunc(app.ProblemsFromProto(p.GetWarnings()), func(w spec.Problem) bool { return w.Code != valuebinding.CodeExceeded })
}

// newErasures returns the erasures of a change that an earlier dry run did not announce.
func newErasures(announced, p impact) spec.Problems {
	known := erasures(announced)
	return slices.DeleteFunc(erasures(p), func(w spec.Problem) bool {
		return slices.ContainsFunc(known, func(k spec.Problem) bool { return k.Message == w.Message })
	})
}

// printInstances prints the instances that a change resumes or stops. An instance resumes when its workload
// is restored, and stops when its workload is removed.
func (a runner) printInstances(p impact) {
	eachWorkload(p.GetResumed(), func(workload string, instances []*ztv1.InstanceRef) {
		fmt.Fprintf(a.Out, "%s: %s\n", phrase.Count(len(instances), "instance of "+workload+" resumes", "instances of "+workload+" resume"), instanceList(instances))
	})
	eachWorkload(p.GetRemoved(), func(workload string, instances []*ztv1.RemovedInstance) {
		fmt.Fprintf(a.Out, "%s: %s\n", phrase.Count(len(instances), "instance of "+workload+" stops", "instances of "+workload+" stop"), instanceList(instances))
		if until := instances[0].ResumesUntil; until != nil {
			a.Note("to undo the removal, restore the workload %s before %s; its instances will then resume", workload, until.AsTime().UTC().Format(time.RFC3339))
		}
	})
}

type instanceRef interface {
	GetInstance() string
	GetWorkload() string
}

// eachWorkload calls f with the instances of each workload. The instances must be sorted by
// workload.
func eachWorkload[I instanceRef](all []I, f func(workload string, instances []I)) {
	for len(all) > 0 {
		n := 1
		for n < len(all) && all[n].GetWorkload() == all[0].GetWorkload() {
			n++
		}
		f(app.Printable(all[0].GetWorkload()), all[:n])
		all = all[n:]
	}
}

// instanceList formats the first app.MaxInstances instance IDs, followed by the number of remaining instances.
func instanceList[I instanceRef](instances []I) string {
	var ids []string
	for _, i := range instances[:min(len(instances), app.MaxInstances)] {
		ids = append(ids, app.Printable(i.GetInstance()))
	}
	text := strings.Join(ids, ", ")
	if more := len(instances) - len(ids); more > 0 {
		text += fmt.Sprintf(" and %d more", more)
	}
	return text
}

// lossesText returns one line for each workload whose running instances lose access because of a change.
func lossesText(losses []*ztv1.Loss) string {
	var b strings.Builder
	for _, l := range losses {
		running := phrase.Count(int(l.Instances), "running instance", "running instances")
		if l.Removed {
			fmt.Fprintf(&b, "%s is removed, so its %s can no longer send or receive requests\n", l.Workload, running)
		} else {
			fmt.Fprintf(&b, "%s (%s) can no longer call %s\n", l.Workload, running, strings.Join(l.Services, ", "))
		}
	}
	return b.String()
}

// printLosses prints a warning for each workload whose running instances lose access.
func (a runner) printLosses(losses []*ztv1.Loss) {
	for line := range strings.Lines(lossesText(losses)) {
		a.Note("warning: %s", app.Printable(strings.TrimSuffix(line, "\n")))
	}
}

// emptiedText returns one line for each emptied namespace, with the number of documents removed from it.
func emptiedText(plan impact, namespaces []string) string {
	removed := map[string]int{}
	for _, c := range plan.GetChanges() {
		removed[c.Namespace]++
	}
	var b strings.Builder
	for _, ns := range namespaces {
		if removed[ns] > 0 {
			fmt.Fprintf(&b, "namespace %s loses all of its documents (%d)\n", ns, removed[ns])
		}
	}
	return b.String()
}

// printChanges prints one line for each added, changed or removed document, and a diff for each changed
// document:
//
//	~ Workload shop/orders
//	    @@ -5,3 +5,3 @@
//	     serves:
//	    -- {name: http, port: 8080, protocol: http}
//	    +- {name: http, port: 8081, protocol: http}
//	+ Grant shop/web-reads-orders
//	- Grant shop/old
func (a runner) printChanges(changes []*ztv1.Change) {
	count := map[string]int{}
	for _, c := range changes {
		count[c.Action]++
		name := app.Printable(c.Kind + " " + c.Namespace + "/" + c.Name)
		switch c.Action {
		case "add":
			fmt.Fprintln(a.Out, a.Paint(app.Green, "+ "+name))
		case "remove":
			fmt.Fprintln(a.Out, a.Paint(app.Red, "- "+name))
		default:
			fmt.Fprintln(a.Out, a.Paint(app.Bold, "~ "+name))
			a.printDiff(c.Before, c.After)
		}
	}
	if len(changes) == 0 {
		fmt.Fprintln(a.Out, "no changes")
		return
	}
	fmt.Fprintf(a.Out, "%d added, %d changed, %d removed\n", count["add"], count["change"], count["remove"])
}

// changedNamespaces returns the namespaces of the changed documents, in the order of their first change.
func changedNamespaces(changes []*ztv1.Change) (namespaces []string) {
	for _, c := range changes {
		if !slices.Contains(namespaces, c.Namespace) {
			namespaces = append(namespaces, c.Namespace)
		}
	}
	return namespaces
}

// printDiff prints the hunks of a unified diff, indented.
func (a runner) printDiff(before, after string) {
	text := string(diff.Diff("before", []byte(before), "after", []byte(after)))
	_, hunks, _ := strings.Cut(text, "\n@@")
	if hunks == "" {
		return
	}
	for _, line := range strings.Split(strings.TrimSuffix("@@"+hunks, "\n"), "\n") {
		line = app.Printable(line)
		switch {
		case strings.HasPrefix(line, "+"):
			line = a.Paint(app.Green, line)
		case strings.HasPrefix(line, "-"):
			line = a.Paint(app.Red, line)
		}
		fmt.Fprintln(a.Out, "    "+line)
	}
}

// confirmPlan asks whether to commit a printed plan, which causes the given harm or erases secrets.
//
// The base revisions guarantee that the commit changes the same documents as the plan. They do not cover the values of
// Credentials, which someone may set while the user decides. After each answer, confirmPlan therefore repeats the dry
// run, and asks again if the change would erase another secret.
func (a runner) confirmPlan(ctx context.Context, terminal io.ReadWriter, plan impact, harm string, dryRun func() (impact, error)) (err error) {
	erased := erasures(plan)
	if a.Settings.Output != "table" && (harm != "" || len(erased) > 0) { // stdout is reserved for the result
		(runner{&app.App{Out: terminal}}).printChanges(plan.GetChanges())
	}
	for ; harm != "" || len(erased) > 0; harm = "" {
		for _, w := range erased {
			harm += w.Message + "\n  " + w.Hint + "\n"
		}
		if err := app.Confirm(ctx, terminal, harm, "commit", "committed"); err != nil {
			return err
		}
		accepted := plan
		if plan, err = dryRun(); err != nil {
			return err
		}
		erased = newErasures(accepted, plan)
	}
	return nil
}

// documentChange is a change to one document, in a server's response or in a plan.
type documentChange struct{ action, kind, namespace, name string }

func changesOf(resp impact) (out []documentChange) {
	for _, c := range resp.GetChanges() {
		out = append(out, documentChange{c.Action, c.Kind, c.Namespace, c.Name})
	}
	return out
}

// requireChangesInScope returns an error if any of the changes is outside the namespace that -n selects.
func (a runner) requireChangesInScope(changes []documentChange) error {
	var outside []string
	for _, c := range changes {
		if !a.InScope(c.namespace) {
			outside = append(outside, fmt.Sprintf("%s %s %s/%s", c.action, c.kind, c.namespace, c.name))
		}
	}
	if outside == nil {
		return nil
	}
	return cli.WithHint(fmt.Errorf("-n %s does not include all of this change, which would %s", a.Settings.Scope, phrase.List(outside, 10)),
		"nothing was changed; to apply the whole change, omit -n")
}

// warnChangesOutsideScope warns that a previewed change cannot be applied with the same -n.
func (a runner) warnChangesOutsideScope(changes []documentChange) {
	if err := a.requireChangesInScope(changes); err != nil {
		a.Note("warning: %s; to apply it, omit -n", app.Printable(err.Error()))
	}
}
