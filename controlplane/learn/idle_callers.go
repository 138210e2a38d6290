package learn

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
	"github.com/ztmesh/ztmesh/internal/wire/pinnedtext"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The values of IdleCaller.Kind.
const (
	IdleCronJobs   = "cronjobs"
	IdleWebhooks   = "webhooks"
	IdlePrometheus = "prometheus"
)

// reportDelay is how long the records of a finished job may take to reach the servers.
const reportDelay = 15 * time.Second

// IdleCaller is a caller that a Kubernetes object announces, but whose calls are not in the recorded traffic.
type IdleCaller struct {
	Kind string `json:"kind"`
	// Source is the CronJob as namespace/name, or the objects that configure the calls.
	Source    string `json:"source"`
	Workload  string `json:"workload,omitempty"` // the identity of a CronJob that has a sidecar
	Schedule  string `json:"schedule,omitempty"`
	Suspended bool   `json:"suspended,omitempty"`
	// Ports lists the ports that the caller may need and can reach today, as namespace/workload:port.
	Ports []string `json:"ports"`
	// Until is the earliest expiration time of that access. It is zero if the access is permanent.
	Until time.Time `json:"until,omitzero"`
	// Kept is false if a suggestion may end the access. It is initially false only for a CronJob that has no apparent
	// relationship with the ports' namespace. Otherwise, any namespace could keep all others open.
	Kept bool `json:"kept"`

	needs map[spec.Key]bool // the Grants and Exceptions that provide the access
	port  workloadPort      // the only port, unless the caller is a CronJob
	paths []string          // the paths that Prometheus requests

	monitors []string // the objects that Source lists for Prometheus
}

// These words start the name of a caller, also in the reason of a document that is kept for it.
const (
	cronJob    = pinnedtext.CronJob
	apiServer  = pinnedtext.APIServer
	prometheus = pinnedtext.Prometheus
)

// String names the caller.
func (c IdleCaller) String() string {
	switch c.Kind {
	case IdleCronJobs:
		return cronJob + " " + c.Source
	case IdleWebhooks:
		return apiServer + " (" + c.Source + ")"
	}
	return prometheus + " (" + c.Source + ")"
}

// need notes that the caller reaches a port through a document, unless the document has expired.
func (c *IdleCaller) need(d *spec.Document, at workloadPort, now time.Time) {
	if d == nil || hasExpired(d, now) {
		return
	}
	if c.needs == nil {
		c.needs = map[spec.Key]bool{}
	}
	c.needs[d.Key()], c.Ports = true, append(c.Ports, at.workload.String()+":"+at.port)
	if until := cmp.Or(d.GetGrant().GetUntil(), d.GetException().GetUntil()); until != nil {
		c.Until = earlier(c.Until, until.AsTime())
	}
}

// ExpectedCalls compares the calls that Kubernetes objects announce with the recorded requests.
type ExpectedCalls struct {
	judge     *Judge
	announced *ztv1.ListExpectedCallsResponse
	ports     map[workloadPort]*portUse
	lastCall  map[string]time.Time // by caller
	related   map[[2]string]bool   // the pairs of a calling and a called namespace
}

// portUse describes the announced and the recorded calls to one port.
type portUse struct {
	webhooks, monitors []string // the sources of the announced calls
	unscraped          []string // the metrics paths without a request
	exceptions         []*spec.Document

	first       time.Time
	byAPIServer bool // whether a caller may have been the API server
	byPod       bool // whether a pod remains outside the mesh, so that the suggestion admits the pod network anyway
}

// NewExpectedCalls returns an ExpectedCalls for the ports of a namespace, or of all namespaces if the namespace is empty.
func NewExpectedCalls(j *Judge, namespace string, announced *ztv1.ListExpectedCallsResponse) *ExpectedCalls {
	e := &ExpectedCalls{j, announced, map[workloadPort]*portUse{}, map[string]time.Time{}, map[[2]string]bool{}}
	if len(announced.GetCronJobs())+len(announced.GetWebhooks())+len(announced.GetScrapes()) == 0 {
		return e
	}
	for _, d := range j.docs {
		if ref := d.Ref(); cmp.Or(namespace, ref.Namespace) == ref.Namespace {
			for _, p := range d.GetWorkload().GetServes() {
				e.ports[workloadPort{ref, p.Name}] = &portUse{}
			}
			if d.GetService().GetExternal() != nil {
				e.ports[workloadPort{ref, spec.ExternalPort}] = &portUse{}
			}
		}
	}
	find := func(subject, namespace string) *portUse {
		workload, port, _ := spec.ParseServicePort(subject, namespace) // an invalid name matches no port
		return cmp.Or(e.ports[workloadPort{workload, port}], &portUse{})
	}
	for _, d := range j.docs {
		if isTemporary(d) && d.GetException().GetFinding() == spec.FindingPlaintext {
			p := find(d.GetException().Subject, d.Ref().Namespace)
			p.exceptions = append(p.exceptions, d)
		}
	}
	for _, c := range announced.Webhooks {
		p := find(c.Workload+":"+c.Port, "")
		p.webhooks = append(p.webhooks, c.Source)
	}
	for _, c := range announced.Scrapes {
		p := find(c.Workload+":"+c.Port, "")
		p.monitors, p.unscraped = append(p.monitors, c.Source), append(p.unscraped, "/"+strings.TrimPrefix(c.Path, "/"))
	}
	return e
}

// Add records a request.
func (e *ExpectedCalls) Add(r traffic.Request) {
	p := e.ports[workloadPort{r.Service, r.Port}]
	if p == nil || r.Verdict == traffic.Denied {
		return
	}
	p.first = earlier(p.first, r.First)
	if caller, ok := e.judge.ix.WorkloadOf(r.Caller); ok {
		e.related[[2]string{caller.Namespace, r.Service.Namespace}] = true
		if name := e.judge.callerName(r); r.Last.After(e.lastCall[name]) {
			e.lastCall[name] = r.Last
		}
	}
	if r.Pod.Joined {
		return // the suggestion does not allow this call
	}
	p.unscraped = slices.DeleteFunc(p.unscraped, func(path string) bool { return r.TCP || path == r.Path })
	if account := r.Pod.Account; r.Plaintext {
		// A managed API server calls through a tunnel that ends in a pod in kube-system.
		p.byAPIServer = p.byAPIServer || account.Name == "" || account.Namespace == "kube-system"
		p.byPod = p.byPod || account.Name != ""
	}
}

// Idle returns the callers whose calls are missing, for Rollout.Idle. The records must begin at the first parameter, and
// must have been read after the second.
func (e *ExpectedCalls) Idle(since, now time.Time) (out []IdleCaller) {
	for _, job := range e.announced.GetCronJobs() {
		out = append(out, e.idleCronJob(job, since, now)...)
	}
	for at, p := range e.ports {
		if p.webhooks != nil && !p.byAPIServer {
			out = append(out, e.idleWebhook(at, now))
		}
		if len(p.unscraped) > 0 {
			out = append(out, e.idleScrape(at, now))
		}
	}
	out = slices.DeleteFunc(out, func(c IdleCaller) bool { return c.Ports == nil })
	for i := range out {
		out[i].Ports = sortedSet(out[i].Ports)
	}
	slices.SortFunc(out, func(a, b IdleCaller) int {
		return cmp.Or(strings.Compare(a.String(), b.String()), slices.Compare(a.Ports, b.Ports))
	})
	return out
}

// idleWebhook needs the port's Exceptions. It also needs a grant with the learn field, because the proxy would otherwise
// record only a sample of the calls.
func (e *ExpectedCalls) idleWebhook(at workloadPort, now time.Time) IdleCaller {
	p := e.ports[at]
	c := IdleCaller{Kind: IdleWebhooks, Source: listed(sortedSet(slices.Clone(p.webhooks))), Kept: true, port: at}
	for _, d := range p.exceptions {
		c.need(d, at, now)
	}
	for _, rule := range e.judge.rules(at.workload, at.port) {
		d := e.judge.grants[rule.Grant]
		learns := isTemporary(d) && d.GetGrant().Learn && rule.Upgrades == nil
		if c.Ports != nil && learns && availableTo(d, apiServer) && (rule.Callers.Any || namesCaller(rule.Callers, at.workload)) {
			c.need(d, at, now)
		}
	}
	return c
}

// idleScrape needs both grants and Exceptions, because Prometheus may or may not have a sidecar.
func (e *ExpectedCalls) idleScrape(at workloadPort, now time.Time) IdleCaller {
	p := e.ports[at]
	c := IdleCaller{Kind: IdlePrometheus, Source: listed(sortedSet(slices.Clone(p.monitors))), Kept: true, port: at, paths: sortedSet(slices.Clone(p.unscraped))}
	c.monitors = p.monitors
	for _, d := range p.exceptions {
		if !p.byPod {
			c.need(d, at, now)
		}
	}
	for _, rule := range e.judge.rules(at.workload, at.port) {
		if d := e.judge.grants[rule.Grant]; isTemporary(d) && rule.Upgrades == nil && availableTo(d, prometheus) {
			c.need(d, at, now)
		}
	}
	return c
}

// availableTo is false for a grant that an earlier suggestion has narrowed for another kind of caller.
func availableTo(d *spec.Document, caller string) bool {
	return d.KeptFor() == "" || pinnedtext.StartsWithCaller(d.KeptFor(), caller)
}

// idleCronJob returns a caller with the access to keep, and another with the rest. A CronJob can call any port.
func (e *ExpectedCalls) idleCronJob(job *ztv1.CronJob, since, now time.Time) []IdleCaller {
	rest := IdleCaller{Kind: IdleCronJobs, Source: job.Name, Workload: job.Workload, Schedule: job.Schedule, Suspended: job.Suspended}
	kept := rest
	kept.Kept = true
	caller, _ := spec.ParseRef(job.Workload, "")
	for at, p := range e.ports {
		if slices.ContainsFunc(job.Runs, func(run *ztv1.CronJobRun) bool { return e.recorded(job, run, at, since, now) }) {
			continue
		}
		related := slices.Contains(job.Calls, at.workload.Namespace) || e.related[[2]string{caller.Namespace, at.workload.Namespace}]
		if job.Workload == "" {
			for _, d := range p.exceptions {
				if related {
					kept.need(d, at, now)
				}
			}
			continue
		}
		for _, rule := range e.judge.rules(at.workload, at.port) {
			switch d := e.judge.grants[rule.Grant]; {
			case d == nil || !availableTo(d, cronJob):
			case namesCaller(rule.Callers, caller), rule.Callers.Any && related:
				kept.need(d, at, now)
			case rule.Callers.Any:
				rest.need(d, at, now)
			}
		}
	}
	return []IdleCaller{kept, rest}
}

func namesCaller(c policy.Callers, workload spec.Ref) bool {
	return slices.Contains(c.Workloads, workload) || slices.Contains(c.Namespaces, workload.Namespace)
}

// recorded reports whether the records would contain the calls of a run to a port.
func (e *ExpectedCalls) recorded(job *ztv1.CronJob, run *ztv1.CronJobRun, at workloadPort, since, now time.Time) bool {
	started, finished := run.Started.AsTime(), run.Finished.AsTime().Add(time.Second) // Kubernetes truncates its times
	if finished.Before(since) || now.Sub(finished) < reportDelay && e.lastCall[job.Workload].Before(started) {
		return false
	}
	// A run without a duration is known only from the CronJob's status, so it may have had no sidecar or another identity.
	if job.Workload != "" && started.Equal(run.Finished.AsTime()) && e.lastCall[job.Workload].IsZero() {
		return false
	}
	// Only a sidecar records the calls to its pod. A record proves that a pod which no longer exists had one.
	first := e.ports[at].first
	return !started.Before(e.announced.MeshedSince[at.workload.String()].AsTime()) || !first.IsZero() && first.Before(finished)
}
