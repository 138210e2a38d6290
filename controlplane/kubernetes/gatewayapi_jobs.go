package kubernetes

import (
	"context"
	"errors"
	"maps"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/gatewayapi"
)

// slowJob applies a namespace's slow changes in the background, so that they do not delay other changes.
type slowJob struct {
	*task[map[version]rejection]
	sources map[spec.Key]bool
}

// sourcesIn returns the Gateway API objects whose changes affect documents in a namespace.
func sourcesIn(changes []gatewayapi.Change, namespace string) map[spec.Key]bool {
	out := map[spec.Key]bool{}
	for _, c := range changes {
		if c.Namespace == namespace {
			out[c.Source] = true
		}
	}
	return out
}

// startJobs applies the groups that are quick and valid by themselves, and leaves the rest to a job for each namespace.
// It records no rejection, because a group may be valid together with another.
func (d *deriver) startJobs(ctx context.Context, revision uint64, groups [][]gatewayapi.Change) {
	var left []gatewayapi.Change
	for _, group := range groups {
		if len(groups) == 1 || group[0].Follows && left != nil {
			left = append(left, group...)
		} else if problems, err := d.apply(ctx, patience, group); problems != nil || err != nil {
			left = append(left, group...)
		}
	}
	for len(left) > 0 {
		namespace, sources := left[0].Namespace, sourcesIn(left, left[0].Namespace)
		own := slices.DeleteFunc(slices.Clone(left), func(c gatewayapi.Change) bool { return !sources[c.Source] })
		left = slices.DeleteFunc(left, func(c gatewayapi.Change) bool { return sources[c.Source] })
		job := &deriver{cluster: d.cluster, api: d.api, rejected: map[version]rejection{}}
		d.jobs[namespace] = &slowJob{startTask(d.background, func(ctx context.Context) (map[version]rejection, error) {
			return job.rejected, job.applyChanges(ctx, &translation{revision: revision}, own)
		}), sources}
	}
}

// readyChanges returns the changes that need not wait for a job. The servers validate one change of a namespace at a time, so
// another object's change interrupts the namespace's job. The next job may then finish, or frequent edits would starve it.
func (d *deriver) readyChanges(changes []gatewayapi.Change) []gatewayapi.Change {
	waiting := map[spec.Key]bool{}
	for namespace, job := range d.jobs {
		sources := sourcesIn(changes, namespace)
		if !d.interrupted[namespace] && slices.ContainsFunc(slices.Collect(maps.Keys(sources)), func(k spec.Key) bool { return !job.sources[k] }) {
			job.cancel()
			d.interrupted[namespace] = true
		}
		maps.Copy(waiting, sources)
	}
	return slices.DeleteFunc(slices.Clone(changes), func(c gatewayapi.Change) bool { return waiting[c.Source] })
}

// collectJobs records the rejections of the jobs that have ended, and returns their errors.
func (d *deriver) collectJobs() (err error) {
	for namespace, job := range d.jobs {
		if !job.finished() {
			continue
		}
		maps.Copy(d.rejected, job.result)
		if delete(d.jobs, namespace); !errors.Is(job.err, context.Canceled) {
			delete(d.interrupted, namespace)
			err = errors.Join(err, job.err)
		}
	}
	return err
}
