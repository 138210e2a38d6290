package main

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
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
// for those formats it only warns about erased secrets.
func (a *app) printPlan(p impact) {
	if a.settings.Output != "table" {
		a.printWarnings(erasures(p))
		return
	}
	a.printChanges(p.GetChanges())
	a.printInstances(p)
	a.printWarnings(problemsFromProto(p.GetWarnings()))
}

// erasures returns the warnings about the secrets that a change erases.
func erasures(p impact) spec.Problems {
	return slices.DeleteFunc(problemsFromProto(p.GetWarnings()), func(w spec.Problem) bool { return w.Code != spec.CodeValueErased })
}

// newErasures returns the erasures of a change that an earlier dry run did not announce.
func newErasures(announced, p impact) spec.Problems {
	known := erasures(announced)
	return slices.DeleteFunc(erasures(p), func(w spec.Problem) bool {
		return slices.ContainsFunc(known, func(k spec.Problem) bool { return k.Message == w.Message })
	})
}

// maxInstances is the maximum number of instance IDs listed on one line. JSON output includes all instances.
const maxInstances = 10

// printInstances prints the instances that a change resumes or stops. An instance resumes when its workload
// is restored, and stops when its workload is removed.
func (a *app) printInstances(p impact) {
	eachWorkload(p.GetResumed(), func(workload string, instances []*ztv1.InstanceRef) {
		fmt.Fprintf(a.out, "%s: %s\n", phrase.Count(len(instances), "instance of "+workload+" resumes", "instances of "+workload+" resume"), instanceList(instances))
	})
	eachWorkload(p.GetRemoved(), func(workload string, instances []*ztv1.RemovedInstance) {
		fmt.Fprintf(a.out, "%s: %s\n", phrase.Count(len(instances), "instance of "+workload+" stops", "instances of "+workload+" stop"), instanceList(instances))
		if until := instances[0].ResumesUntil; until != nil {
			a.note("to undo the removal, restore the workload %s before %s; its instances will then resume", workload, until.AsTime().UTC().Format(time.RFC3339))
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
		f(printable(all[0].GetWorkload()), all[:n])
		all = all[n:]
	}
}

// instanceList formats the first maxInstances instance IDs, followed by the number of remaining instances.
func instanceList[I instanceRef](instances []I) string {
	var ids []string
	for _, i := range instances[:min(len(instances), maxInstances)] {
		ids = append(ids, printable(i.GetInstance()))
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
func (a *app) printLosses(losses []*ztv1.Loss) {
	for line := range strings.Lines(lossesText(losses)) {
		a.note("warning: %s", printable(strings.TrimSuffix(line, "\n")))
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

// leftBehindText returns a notice about namespaces that no longer appear in the spec files. The notice lists
// the namespaces and explains how to delete their documents.
func (a *app) leftBehindText(namespaces []*ztv1.LeftBehind) string {
	if len(namespaces) == 0 {
		return ""
	}
	var b strings.Builder
	var names []string
	for _, l := range namespaces {
		names = append(names, l.Namespace)
		fmt.Fprintf(&b, "namespace %s is no longer in the files; its %s active\n", l.Namespace, phrase.Count(int(l.Documents), "document remains", "documents remain"))
	}
	fmt.Fprintf(&b, "hint: to empty the namespace, run %s\n", a.forSameCluster("ztctl", "apply", "--empty", strings.Join(names, ",")))
	return b.String()
}
