package learn_test

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

type announced = ztv1.ListExpectedCallsResponse

func onboardedShop(t *testing.T) *learn.Judge {
	const until = ", reason: r, until: 2026-03-09T00:00:00Z}"
	const grant = "Grant shop/t-%s {from: {anyWorkload: true}, to: {services: [%[1]s]}, learn: true" + until
	const exception = `Exception shop/t-%s {finding: plaintext, subject: "%[1]s:%s", peers: [0.0.0.0/0, 10.0.0.0/8], owner: o` + until
	return markTemporary(shop(t, "Workload ops/backup {}", fmt.Sprintf(grant, "orders"), fmt.Sprintf(grant, "db"),
		fmt.Sprintf(exception, "orders", "http"), fmt.Sprintf(exception, "db", "sql")))
}

func suggestWith(j *learn.Judge, rollout learn.Rollout, calls *announced, requests ...traffic.Request) *learn.Suggestion {
	learner, outside, expected := learn.NewLearner(j, learn.Options{}), learn.NewOutsideCallers(j, "", now), learn.NewExpectedCalls(j, "shop", calls)
	for _, r := range append(requests, request("web GET orders /a")) {
		learner.Add(r)
		outside.Add(r)
		expected.Add(r)
	}
	rollout.Idle = expected.Idle(now.Add(-24*time.Hour), now)
	s := learner.SuggestFor(rollout, now)
	outside.Suggest(s, rollout, now)
	return s
}

// access describes the Grants and Exceptions of a spec, apart from the Grant for web.
func access(j *learn.Judge) (out []string) {
	for _, d := range j.Documents() {
		g, e := d.GetGrant(), d.GetException()
		line := strings.Join(slices.Concat(g.GetFrom().GetWorkloads(), e.GetPeers(), []string{"to"}, g.GetTo().GetServices(),
			strings.Fields(e.GetSubject()), g.GetTo().GetMethods(), g.GetTo().GetPaths()), " ")
		if d.KeptFor() != "" && strings.Contains(spec.YAML(d), "2026-03-09") {
			line += " for " + d.KeptFor()
		}
		if (g != nil || e != nil) && line != "web to orders GET /a" {
			out = append(out, line)
		}
	}
	slices.Sort(out)
	return out
}

func cronJob(workload, calls string, ranAgo ...time.Duration) []*ztv1.CronJob {
	job := &ztv1.CronJob{Name: "n/job", Workload: workload, Calls: strings.Fields(calls)}
	for _, ago := range ranAgo {
		job.Runs = append(job.Runs, &ztv1.CronJobRun{Started: timestamppb.New(now.Add(-ago - time.Second)), Finished: timestamppb.New(now.Add(-ago))})
	}
	return []*ztv1.CronJob{job}
}

func TestIdleCallers(t *testing.T) {
	plain := func(text, account string) []traffic.Request {
		r := request(text)
		r.Caller, r.Plaintext, r.Foreign, r.Source, r.Pod.Account.Name = "", true, false, netip.MustParseAddr("10.1.1.1"), account
		return []traffic.Request{r}
	}
	webhook := []*ztv1.ExpectedCall{{Workload: "shop/db", Port: "sql", Source: "hook"}}
	scrape := func(path string) []*ztv1.ExpectedCall {
		return []*ztv1.ExpectedCall{{Workload: "shop/orders", Port: "http", Source: "monitor", Path: path}}
	}
	const forJob, forHook, forScrape = " for CronJob n/job", " for the API server (hook)", " for Prometheus (monitor)"
	const forForeign = " for CronJob */* (in another namespace)"
	ownJob := []*ztv1.CronJob{{Name: "shop/job", Calls: []string{"shop"}}}
	monitors := slices.Concat(scrape("m"), scrape("m"))
	monitors[0].Source, monitors[1].Source = "PodMonitor ops/secret", "PodMonitor shop/own"
	const forMonitors = " for Prometheus (PodMonitor shop/own, a PodMonitor in another namespace)"
	waiting := []string{"batch to db" + forJob, "batch to orders" + forJob}
	withoutPod := cronJob("shop/batch", "shop", time.Hour)
	withoutPod[0].Runs[0].Started = withoutPod[0].Runs[0].Finished
	for name, test := range map[string]struct {
		calls    *announced
		requests []traffic.Request
		want     []string
	}{
		"no run":                {calls: &announced{CronJobs: cronJob("shop/batch", "shop")}, want: waiting},
		"an old run":            {calls: &announced{CronJobs: cronJob("shop/batch", "shop", 25*time.Hour)}, want: waiting},
		"an unreported run":     {calls: &announced{CronJobs: cronJob("shop/batch", "shop", time.Second)}, want: waiting},
		"a run without calls":   {calls: &announced{CronJobs: cronJob("shop/batch", "shop", time.Hour)}},
		"a run without a pod":   {calls: &announced{CronJobs: withoutPod}, want: waiting},
		"an unrelated CronJob":  {calls: &announced{CronJobs: cronJob("ops/backup", "")}},
		"a related CronJob":     {calls: &announced{CronJobs: cronJob("ops/backup", "shop")}, want: []string{"ops/backup to db" + forForeign, "ops/backup to orders" + forForeign}},
		"a job without sidecar": {calls: &announced{CronJobs: cronJob("", "shop")}, want: []string{"10.0.0.0/8 to db:sql" + forForeign, "10.0.0.0/8 to orders:http" + forForeign}},
		"an own job without sidecar": {
			calls: &announced{CronJobs: ownJob}, want: []string{"10.0.0.0/8 to db:sql for CronJob shop/job", "10.0.0.0/8 to orders:http for CronJob shop/job"},
		},
		"a monitor in another namespace": {
			calls: &announced{Scrapes: monitors}, want: []string{"10.0.0.0/8 to orders:http" + forMonitors, "to orders GET /m" + forMonitors},
		},
		"a run before the callee joined": {
			calls: &announced{CronJobs: cronJob("shop/batch", "shop", time.Hour), MeshedSince: map[string]*timestamppb.Timestamp{"shop/db": timestamppb.New(now)}},
			want:  waiting[:1],
		},
		"an idle webhook":         {calls: &announced{Webhooks: webhook}, want: []string{"10.0.0.0/8 to db:sql" + forHook, "db to db" + forHook}},
		"a called webhook":        {&announced{Webhooks: webhook}, plain("x TCP db", ""), []string{"10.1.1.1/32 to db:sql"}},
		"a pod calls the webhook": {&announced{Webhooks: webhook}, plain("x TCP db", "curl"), []string{"10.0.0.0/8 to db:sql", "10.0.0.0/8 to db:sql" + forHook, "db to db" + forHook}},
		"a scraped port":          {&announced{Scrapes: scrape("/m")}, plain("x GET orders /m", "prom"), []string{"10.0.0.0/8 to orders:http"}},
		"an odd metrics path":     {calls: &announced{Scrapes: scrape("/a b/*")}, want: []string{"10.0.0.0/8 to orders:http" + forScrape, "to orders GET" + forScrape}},
		"a scrape and a CronJob": {
			calls: &announced{Scrapes: scrape("m"), CronJobs: cronJob("shop/batch", "shop")},
			want:  []string{"10.0.0.0/8 to orders:http" + forScrape, waiting[0], waiting[1], "to orders GET /m" + forScrape},
		},
	} {
		for _, rollout := range []learn.Rollout{inPlace, {}} {
			s := suggestWith(onboardedShop(t), rollout, test.calls, test.requests...)
			if diff := cmp.Diff(test.want, access(s.After)); diff != "" {
				t.Errorf("%s: skipped %v; access (-want +got):\n%s", name, s.Skipped, diff)
			}
			if again := suggestWith(s.After, rollout, test.calls, test.requests...); len(again.Changes)+len(again.Exceptions)+len(again.Skipped) > 0 {
				t.Errorf("%s: a second suggestion is %+v, want no changes", name, again)
			}
		}
	}
}

func TestIdleCronJobRuns(t *testing.T) {
	kept := suggestWith(onboardedShop(t), inPlace, &announced{CronJobs: cronJob("shop/batch", "shop")}).After
	unsure := learn.Rollout{Hold: func(d *spec.Document) string { return d.KeptFor() }}
	if s := suggestWith(kept, unsure, nil); len(s.Changes) > 0 || len(s.Skipped) != 2 {
		t.Errorf("the suggestion for held documents is %+v, want two skipped grants", s)
	}
	s := suggestWith(kept, inPlace, &announced{CronJobs: cronJob("shop/batch", "shop", time.Second)}, request("batch TCP db"))
	if got, want := access(s.After), []string{"batch to db"}; !slices.Equal(got, want) {
		t.Errorf("the access after the run is %q, want %q", got, want)
	}
}

func TestIdleCronJobKeepsPermanentGrant(t *testing.T) {
	j := shop(t, "Grant shop/g {from: {workloads: [web, batch]}, to: {services: [orders]}}")
	if s := suggestWith(j, inPlace, &announced{CronJobs: cronJob("shop/batch", "shop")}); len(s.Changes) > 0 || !strings.Contains(fmt.Sprint(s.Skipped), "CronJob n/job") {
		t.Errorf("the suggestion is %+v, want the grant skipped because of the CronJob", s)
	}
}
