package learn_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
)

var inPlace = learn.Rollout{InPlace: func(string) bool { return true }}

// markTemporary gives every grant and Exception whose name starts with "t" the marks of a temporary document that Helm
// installed.
func markTemporary(j *learn.Judge) *learn.Judge {
	for _, d := range j.Documents() {
		if strings.HasPrefix(d.Ref().Name, "t") {
			d.Metadata.Labels = map[string]string{
				spec.TemporaryLabel: spec.TemporaryValue, "team": "shop", "app.kubernetes.io/managed-by": "Helm", "helm.sh/chart": "shop-1",
				"app.kubernetes.io/instance": "shop", "kustomize.toolkit.fluxcd.io/name": "shop", "generated-by": "x",
			}
			d.Metadata.Annotations = map[string]string{"kubernetes.ztmesh.dev/cluster": "main/1", "argocd.argoproj.io/tracking-id": "x"}
		}
	}
	return j
}

func TestTemporaryGrantsAreOverwritten(t *testing.T) {
	const open = "Grant shop/t-%s {from: {anyWorkload: true}, to: {services: [%[1]s]}, learn: true, reason: r, until: 2026-03-09T00:00:00Z}"
	j := markTemporary(shop(t, "Workload shop/mail {serves: [{name: smtp, port: 25, protocol: tcp, serverFirst: true}]}",
		fmt.Sprintf(open, "orders"), fmt.Sprintf(open, "mail"), fmt.Sprintf(open, "db"), fmt.Sprintf(open, "stock")))
	mail := request("web TCP mail")
	mail.Port, mail.Host = "smtp", ""
	requests := []traffic.Request{request("web GET orders /a"), request("batch PUT orders /b"), mail}
	suggest := func(j *learn.Judge) *learn.Suggestion {
		learner, rollout := learn.NewLearner(j, learn.Options{}), inPlace
		for _, r := range requests {
			r.First = now.Add(-2 * time.Hour)
			learner.Add(r)
		}
		rollout.Postpone = func(service spec.Ref) string { return map[string]string{"stock": "not restarted"}[service.Name] }
		return learner.SuggestFor(rollout, now)
	}
	s := suggest(j)
	var got []string
	var puts []*spec.Document
	for _, c := range s.Changes {
		for _, g := range c.Grants {
			got, puts = append(got, fmt.Sprint(brief(g), " ", g.Metadata.Labels, g.Metadata.Annotations)), append(puts, g)
		}
		if d := c.Expired; d != nil {
			got, puts = append(got, fmt.Sprint(d.Ref().Name, " expired ", d.GetGrant().Until.AsTime().Before(now), " ", d.IsTemporary(), " ", d.GetGrant().From.Workloads)), append(puts, d)
		}
	}
	for _, k := range s.Skipped {
		got = append(got, k.Grant.Name+" "+k.Why)
	}
	want := []string{
		"t-db expired true true [db]",
		"t-mail from: workloads: [web] to: services: [mail] ports: [smtp] map[team:shop] map[]",
		"t-orders from: workloads: [batch] to: services: [orders] ports: [http] methods: [PUT] paths: [/b] map[team:shop] map[]",
		"web-to-orders from: workloads: [web] to: services: [orders] ports: [http] methods: [GET] paths: [/a] map[team:shop] map[]",
		"t-stock not restarted",
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
	if again := suggest(j.With(puts, nil)); len(again.Changes) > 0 {
		t.Errorf("a second suggestion changes %v", again.Changes)
	}
}

func TestReleasedAnnotationMarksTemporaryGrants(t *testing.T) {
	j := shop(t)
	start := learn.Start(j, "shop", now, now.Add(time.Hour)).WithoutLearn(j, now)
	if format := spec.YAML(start.Changes[0].Grants[0]); !strings.Contains(format, "ztctl-suggest: temporary") || strings.Contains(format, "learn:") {
		t.Fatalf("earlier servers cannot use:\n%s", format)
	}
	learner := learn.NewLearner(start.After, learn.Options{})
	learner.Add(request("web GET orders /a"))
	var got string
	for _, d := range learner.Suggest(now).After.Documents() {
		if d.GetGrant() != nil {
			got += fmt.Sprint(brief(d), d.Metadata.Annotations)
		}
	}
	if want := "web-to-orders from: workloads: [web] to: services: [orders] ports: [http] methods: [GET] paths: [/a]map[]"; got != want {
		t.Errorf("the grants are %q, want %q", got, want)
	}
}
