package kubernetes

import (
	"context"
	"regexp"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/internal/inject"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// maxRuns is the number of runs that are reported for a CronJob.
const maxRuns = 3

type surveyedCronJob struct {
	surveyedMeta `json:"metadata"`
	Spec         struct {
		Schedule    string
		Suspend     bool
		JobTemplate struct {
			Spec struct{ Template surveyedPod }
		}
	}
	Status struct{ LastSuccessfulTime time.Time }
}

// addCronJobs adds the CronJobs that have a Workload, and those without a sidecar that probably call a wanted namespace.
func (s *survey) addCronJobs(ctx context.Context) {
	var pods map[string][]*surveyedPod
	injected := map[string]bool{}
	for _, c := range listAll[surveyedCronJob](ctx, s, "/apis/batch/v1", "cronjobs") {
		template := &c.Spec.JobTemplate.Spec.Template
		template.Namespace = c.Namespace
		job := &ztv1.CronJob{Name: c.key(), Schedule: c.Spec.Schedule, Suspended: c.Spec.Suspend, Calls: s.probableCallees(template)}
		workload, declared := s.workloadOf(template)
		if !s.sees(s.meshNamespace(c.Namespace)) || !declared && len(job.Calls) == 0 {
			continue
		}
		if s.getsSidecar(ctx, template, injected) {
			if !declared {
				continue // no policy can let these pods call the mesh
			}
			job.Workload = workload.String()
		}
		if pods == nil {
			pods = s.podsByCronJob(ctx)
		}
		job.Runs = c.runs(pods[c.key()], job.Workload != "")
		s.out.CronJobs = append(s.out.CronJobs, job)
	}
}

// getsSidecar reports whether the webhook would inject a pod. The map caches the setting of each namespace.
func (s *survey) getsSidecar(ctx context.Context, p *surveyedPod, injected map[string]bool) bool {
	if own := p.Labels[inject.Label]; p.Spec.HostNetwork || own == "true" || own == "false" {
		return own == "true" && !p.Spec.HostNetwork
	}
	if _, known := injected[p.Namespace]; !known {
		var namespace struct{ Metadata surveyedMeta }
		found := s.read(ctx, s.api.Get().AbsPath("/api/v1/namespaces", p.Namespace), "namespaces", &namespace)
		injected[p.Namespace] = !found || namespace.Metadata.Labels[inject.Label] == "true"
	}
	return injected[p.Namespace]
}

var dottedName = regexp.MustCompile(`[a-z0-9-]+(\.[a-z0-9-]+)+`)

// probableCallees returns the wanted namespaces that contain a pod, or that it names in a host such as db.shop.svc.
func (s *survey) probableCallees(p *surveyedPod) []string {
	namespaces := []string{s.meshNamespace(p.Namespace)}
	for _, c := range p.containers() {
		texts := slices.Concat(c.Command, c.Args)
		for _, e := range c.Env {
			texts = append(texts, e.Value)
		}
		for _, host := range dottedName.FindAllString(strings.Join(texts, " "), -1) {
			host, _, _ = strings.Cut(strings.TrimSuffix(host, ".mesh")+".svc.", ".svc.")
			namespaces = append(namespaces, s.meshNamespace(host[strings.LastIndexByte(host, '.')+1:]))
		}
	}
	slices.Sort(namespaces)
	return slices.DeleteFunc(slices.Compact(namespaces), func(ns string) bool { return !s.called[ns] })
}

// podsByCronJob returns the remaining pods of each CronJob, including those from "kubectl create job --from".
func (s *survey) podsByCronJob(ctx context.Context) map[string][]*surveyedPod {
	owners, pods := map[string]string{}, map[string][]*surveyedPod{}
	for _, job := range listAll[struct{ Metadata surveyedMeta }](ctx, s, "/apis/batch/v1", "jobs") {
		owners[job.Metadata.key()] = job.Metadata.owner("CronJob")
	}
	for _, p := range listAll[surveyedPod](ctx, s, "/api/v1", "pods", "job-name") {
		if owner := owners[p.owner("Job")]; owner != "" {
			pods[owner] = append(pods[owner], p)
		}
	}
	return pods
}

// runs returns the latest successful runs. A failed run may have stopped before it made all of its calls, and
// a run with another service account made its calls as another workload.
func (c *surveyedCronJob) runs(pods []*surveyedPod, needsSidecar bool) (runs []*ztv1.CronJobRun) {
	add := func(started, finished time.Time) {
		runs = append(runs, &ztv1.CronJobRun{Started: timestamppb.New(started), Finished: timestamppb.New(finished)})
	}
	// The status outlives the pods, but does not tell whether they had a sidecar.
	const statusDelay = 5 * time.Minute
	last := c.Status.LastSuccessfulTime
	podIsGone := !last.IsZero()
	for _, p := range pods {
		if finished := p.succeededAt(); !finished.IsZero() {
			podIsGone = podIsGone && last.After(finished.Add(statusDelay))
			if p.hasSidecar() && p.account() == c.Spec.JobTemplate.Spec.Template.account() || !needsSidecar {
				add(p.CreationTimestamp, finished)
			}
		}
	}
	if podIsGone {
		add(last, last) // the start of the run is unknown
	}
	slices.SortFunc(runs, func(a, b *ztv1.CronJobRun) int { return b.Finished.AsTime().Compare(a.Finished.AsTime()) })
	return runs[:min(len(runs), maxRuns)]
}

// succeededAt returns when the last application container exited, or the zero time unless all of them succeeded. The pod's
// phase changes only after the sidecar has stopped too.
func (p *surveyedPod) succeededAt() (at time.Time) {
	for _, c := range p.Status.ContainerStatuses {
		end := c.State.Terminated
		if end == nil || end.ExitCode != 0 {
			return time.Time{}
		}
		if end.FinishedAt.After(at) {
			at = end.FinishedAt
		}
	}
	return at
}
