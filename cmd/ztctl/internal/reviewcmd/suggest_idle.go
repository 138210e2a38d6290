package reviewcmd

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/wire/pinnedtext"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// allIdle is the value of --close-idle that selects every kind of caller.
const allIdle = "all"

func (o suggestOptions) checkCloseIdle() error {
	kinds := []string{learn.IdleCronJobs, learn.IdleWebhooks, learn.IdlePrometheus}
	for _, kind := range o.closeIdle {
		if kind != allIdle && !slices.Contains(kinds, kind) {
			return cli.WithHint(fmt.Errorf("--close-idle: %q is not a kind of caller", kind), "specify %s or %s", strings.Join(kinds, ", "), allIdle)
		}
	}
	return nil
}

func (o suggestOptions) closes(kind string) bool {
	return slices.Contains(o.closeIdle, kind) || slices.Contains(o.closeIdle, allIdle)
}

// expectations holds the calls that Kubernetes objects announce.
type expectations struct {
	*learn.ExpectedCalls
	readAt time.Time
	unread []string // why some calls may be missing
	asked  bool     // whether the servers were asked
	failed bool     // whether a request to the Kubernetes API failed, so that another run may know more
}

// readExpectations must precede the reading of the records, so that the records cover every run that it finds.
func (a runner) readExpectations(ctx context.Context, j *learn.Judge, o suggestOptions) (e expectations, err error) {
	var resp *ztv1.ListExpectedCallsResponse
	e.asked = len(o.traffic.Files) == 0 && slices.ContainsFunc(j.Documents(), func(d *spec.Document) bool {
		_, inPod := d.ServiceAccount()
		return inPod
	})
	if e.asked {
		err = a.WithClient(func(c *client.Client) (err error) {
			resp, err = c.ListExpectedCalls(ctx, &ztv1.ListExpectedCallsRequest{Namespace: o.learn.Namespace})
			if e.unread = resp.GetUnread(); status.Code(err) == codes.Unimplemented {
				e.unread, err = []string{"the server runs an older version; upgrade the servers"}, nil
			}
			return a.ExplainError(err)
		})
	}
	e.failed = pinnedtext.RequestFailed(resp)
	e.ExpectedCalls, e.readAt = learn.NewExpectedCalls(j, o.learn.Namespace, resp), a.Now()
	return e, err
}

// findIdle sets s.idle, and warns about whatever it cannot check.
func (s *suggested) findIdle(e expectations, o suggestOptions) {
	if !e.asked {
		return
	}
	since := s.read.Coverage.Since
	if begin := s.read.Coverage.GetRecordsSince().AsTime(); begin.After(since) {
		since = begin
	}
	s.idle = e.Idle(since, e.readAt)
	for i, c := range s.idle {
		s.idle[i].Kept = c.Kept && !o.closes(c.Kind)
	}
	for _, why := range e.unread {
		effect := "the suggestion may close ports that a CronJob, a webhook or Prometheus needs"
		if e.failed && !o.closes(allIdle) {
			effect = "the suggestion replaces no temporary documents"
		}
		s.read.Warnings = append(s.read.Warnings, effect+", because "+why)
	}
	if !s.read.Visible("") {
		s.read.Warnings = append(s.read.Warnings, "your editor role cannot check whether the CronJobs of other namespaces have run")
	}
}

// hold returns a learn.Rollout.Hold that protects what an earlier run has kept, if this run knows less. After a
// failed request, it protects all temporary documents.
func (s suggested) hold(e expectations, o suggestOptions) func(*spec.Document) string {
	mesh := spec.MeshOf(s.before.Documents())
	hidden := func(namespace string) bool {
		return !s.read.Visible(namespace) && !slices.ContainsFunc(mesh.GetKubernetes(), func(c *ztv1.KubernetesCluster) bool {
			return s.read.Visible(spec.PodsBelongTo(mesh, c.Name, namespace))
		})
	}
	return func(d *spec.Document) string {
		if e.failed && d.IsTemporary() && !o.closes(allIdle) {
			return "the servers could not look for idle callers; try again, or add --close-idle"
		}
		callers := d.KeptFor()
		known := e.asked && len(e.unread) == 0 && !slices.ContainsFunc(pinnedtext.CronJobNamespaces(callers), hidden)
		if callers == "" || known || o.closes(allIdle) {
			return ""
		}
		return "it was kept for " + callers + ", which this run cannot check; to replace it anyway, add --close-idle"
	}
}

// idleWarnings names the idle callers, and explains what happens to their access.
func (s suggested) idleWarnings(o suggestOptions) (lines []string) {
	var unrelated []string
	for _, c := range s.idle {
		if !c.Kept && !o.closes(c.Kind) {
			unrelated = append(unrelated, c.Source)
			continue
		}
		var fact, kept, fix string
		switch ports := phrase.List(c.Ports, 3); c.Kind {
		case learn.IdleCronJobs:
			when := fmt.Sprintf("schedule %q", c.Schedule)
			if c.Suspended {
				when = "suspended"
			}
			fact, kept, fix = fmt.Sprintf("%s (%s) has not run to completion in the recorded period", c, when), c.Workload+" keeps its access to "+ports, "the job has run"
			if c.Workload == "" {
				kept = "it has no sidecar, so callers without TLS keep their access to " + ports
			}
		case learn.IdleWebhooks:
			fact, kept, fix = fmt.Sprintf("%s has not called the webhook port %s", c, ports), "the port stays open without TLS", "the first call"
		default:
			fact, kept, fix = fmt.Sprintf("%s has not scraped %s", c, ports), "the port stays open", "the first scrape"
		}
		if !c.Until.IsZero() {
			kept += " until " + c.Until.UTC().Format(time.RFC3339)
		}
		if c.Kept {
			lines = append(lines, fmt.Sprintf("%s; %s; run suggest again after %s, or add --close-idle=%s", fact, kept, fix, c.Kind))
		} else {
			lines = append(lines, fact+"; no access is kept for it because of --close-idle")
		}
	}
	if unrelated != nil {
		lines = append(lines, "these CronJobs have not run, and keep no access to the namespaces that they do not appear to call: "+
			firstFew(unrelated)+"; if one of them needs such access, run it before you apply the suggestion")
	}
	return lines
}

// idleDocuments returns the temporary documents that the suggestion narrows for idle callers.
func (s suggested) idleDocuments() (docs []*spec.Document) {
	for _, c := range s.Changes {
		docs = append(docs, c.Idle...)
	}
	for _, c := range s.Exceptions {
		docs = append(docs, c.Idle...)
	}
	return docs
}
