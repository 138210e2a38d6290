package kubernetes

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	// Kubernetes has no transactions, so kubectl and Helm send objects one at a time. The leader batches
	// these updates into one change. It applies the batch once no update has arrived for the duration given
	// by the "quiet" constant, or once the batch is maxBatch old.
	quiet    = time.Second
	maxBatch = 10 * time.Second
)

// batchEnds returns how much longer to wait for further changes before applying a batch. It also records the
// current version of each namespace.
func (a *applier) batchEnds(docs []*document) time.Duration {
	now, versions := a.cfg.Now(), map[string]version{}
	for _, d := range docs {
		versions[d.Namespace] = versions[d.Namespace].with(d)
	}
	if !maps.Equal(versions, a.versions) {
		a.versions, a.first, a.last = versions, cmp.Or(a.first, now), now
	}
	pause := min(a.last.Add(quiet).Sub(now), a.first.Add(maxBatch).Sub(now))
	if pause <= 0 {
		a.first = time.Time{}
	}
	return pause
}

// job is the apply of one batch.
type job struct {
	*task[answer]
	versions map[string]version // the batch's namespaces and the versions of their objects
	before   uint64             // the mesh revision before the apply
}

// answer is the result of an apply that was either accepted or rejected.
type answer struct {
	resp     *ztv1.ApplyResponse
	problems []*ztv1.Problem
}

func (j *job) accepted() bool { return j.err == nil && j.result.problems == nil }

// apply applies the documents of several namespaces, in one revision if possible. A namespace whose last
// attempt failed with an error is applied by itself, after the others.
func (a *applier) apply(ctx context.Context, batch map[string][]*ztv1.File) error {
	failed := func(ns string) bool { return a.attempts[ns].err != nil }
	together := filter(batch, func(ns string) bool { return !failed(ns) })
	alone := filter(batch, failed)
	return errors.Join(a.applyTogether(ctx, together), a.applyEach(ctx, alone))
}

// applyTogether applies a batch in one revision. If the batch is rejected, fails, or is slow, applyTogether
// retries it in parts, so that one team's objects do not hold up another team. The apply of a single slow
// namespace continues in the background.
func (a *applier) applyTogether(ctx context.Context, batch map[string][]*ztv1.File) error {
	j := a.startJob(batch)
	if j == nil {
		return nil
	}
	finished := j.await(ctx)
	switch alone := len(j.versions) == 1; {
	case finished && (alone || j.accepted()):
		return a.finish(j)
	case alone:
		return nil
	}
	a.abandon(j)
	if finished && j.err == nil {
		return a.applyParts(ctx, batch, j.result.problems)
	}
	err := a.applyEach(ctx, batch)
	// Namespaces that refer to each other's new documents are valid only together. They are all rejected at this
	// point, so another slow attempt holds up nothing that could be applied.
	if rest := filter(batch, a.isRejected); len(rest) > 1 {
		a.startJob(rest)
	}
	return err
}

// applyParts applies the parts of a rejected batch. It first applies, as one batch, the namespaces for which
// no problem was reported. It then applies each remaining namespace by itself.
func (a *applier) applyParts(ctx context.Context, batch map[string][]*ztv1.File, problems []*ztv1.Problem) error {
	named := func(ns string) bool {
		return slices.ContainsFunc(problems, func(p *ztv1.Problem) bool { return strings.Contains(p.File, " "+ns+"/") })
	}
	sound := filter(batch, func(ns string) bool { return !named(ns) })
	if len(sound) == len(batch) { // no problem names a namespace, as when a mesh-wide Assertion fails
		return a.applyEach(ctx, batch)
	}
	return errors.Join(a.applyTogether(ctx, sound), a.applyEach(ctx, filter(batch, named)))
}

// applyEach applies each namespace by itself. It starts with the smallest, which is the least likely to be slow.
func (a *applier) applyEach(ctx context.Context, batch map[string][]*ztv1.File) error {
	var errs []error
	for _, ns := range slices.SortedFunc(maps.Keys(batch), func(x, y string) int {
		return cmp.Or(cmp.Compare(len(batch[x]), len(batch[y])), cmp.Compare(x, y))
	}) {
		errs = append(errs, a.applyTogether(ctx, map[string][]*ztv1.File{ns: batch[ns]}))
	}
	return errors.Join(errs...)
}

// isRejected reports whether the current objects of a namespace have been rejected.
func (a *applier) isRejected(ns string) bool {
	last := a.attempts[ns]
	return last.version == a.versions[ns] && last.problems != nil
}

// startJob starts to apply a batch. It leaves out the namespaces that are already being applied or whose files
// are outdated, and returns nil if no namespace remains.
func (a *applier) startJob(batch map[string][]*ztv1.File) *job {
	a.mu.Lock()
	defer a.mu.Unlock()
	j, req := &job{versions: map[string]version{}, before: a.cfg.Log.State().Revision()}, &ztv1.ApplyRequest{}
	for _, ns := range slices.Sorted(maps.Keys(batch)) {
		if a.jobs[ns] != nil || a.outdated[ns] {
			continue
		}
		a.jobs[ns], j.versions[ns] = j, a.versions[ns]
		if req.Files = append(req.Files, batch[ns]...); len(batch[ns]) == 0 {
			req.Empties = append(req.Empties, ns)
		}
	}
	if len(j.versions) == 0 {
		return nil
	}
	j.task = startTask(a, func(ctx context.Context) (answer, error) {
		resp, problems, err := a.api.ApplyFromCluster(ctx, a.name, req)
		if problems != nil {
			if joint := a.applyWithRoutes(ctx, req, slices.Collect(maps.Keys(j.versions))); joint != nil {
				return answer{resp: joint}, nil
			}
		}
		return answer{resp, problems}, err
	})
	return j
}

// abandon cancels a job if it is still running, and makes its namespaces available to other jobs.
func (a *applier) abandon(j *job) {
	j.cancel()
	a.mu.Lock()
	defer a.mu.Unlock()
	maps.DeleteFunc(a.jobs, func(_ string, other *job) bool { return other == j })
}

// finish records the result of a finished job. If a job with several namespaces did not succeed, each
// namespace keeps the result of its own last attempt.
func (a *applier) finish(j *job) (err error) {
	a.abandon(j)
	if errors.Is(j.err, context.Canceled) || len(j.versions) > 1 && !j.accepted() {
		return nil
	}
	resp, problems := j.result.resp, j.result.problems
	for ns, applied := range j.versions {
		if problems != nil && a.attempts[ns].version != applied {
			a.cfg.Logger.Warn("objects refused", "namespace", ns, "problems", describe(problems))
		}
		if j.err != nil {
			err = fmt.Errorf("apply the objects in namespace %s: %w", ns, j.err)
		}
		a.attempts[ns] = attempt{applied, max(j.before, resp.GetRevision()), a.cfg.Now(), problems, resp.GetWarnings(), j.err}
	}
	return err
}

// collect records the results of the jobs that have finished in the background. It also abandons a job with
// several namespaces if the objects of one of them have changed, so that the new objects do not have to wait.
func (a *applier) collect() error {
	var errs []error
	for ns, j := range a.running() {
		switch {
		case j.finished():
			errs = append(errs, a.finish(j))
		case len(j.versions) > 1 && j.versions[ns] != a.versions[ns]:
			a.abandon(j)
		}
	}
	return errors.Join(errs...)
}

// running returns the jobs whose results have not been recorded yet, by namespace.
func (a *applier) running() map[string]*job {
	a.mu.Lock()
	defer a.mu.Unlock()
	return maps.Clone(a.jobs)
}

// filter returns the part of a batch whose namespaces satisfy a condition.
func filter(batch map[string][]*ztv1.File, keep func(ns string) bool) map[string][]*ztv1.File {
	out := maps.Clone(batch)
	maps.DeleteFunc(out, func(ns string, _ []*ztv1.File) bool { return !keep(ns) })
	return out
}
