package learn_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestReplayOfHosts checks that listing a port's hosts is compared with the Hosts that callers have sent, and
// that shadow mode is not trusted to report the change.
func TestReplayOfHosts(t *testing.T) {
	judge := func(hosts string) *learn.Judge {
		return shop(t, "Mesh mesh/mesh {trustDomain: "+specgen.TrustDomain+", routing: address}",
			"Workload shop/site {serves: [{name: http, port: 80, protocol: http, "+hosts+"}]}", "Grant shop/g {from: {workloads: [web]}, to: {services: [site]}}")
	}
	before, after := judge(""), judge("hosts: [www.shop.test]")
	replay, resolver := learn.NewReplay(before, after), &traffic.Resolver{}
	resolver.Specs = append(resolver.Specs, before.Index(), after.Index())
	for i, host := range []string{"www.shop.test", "site.shop.svc.cluster.local", "old.shop.test"} {
		e := traffic.FromRecord(&ztv1.DecisionRecord{
			Caller: request("web GET site /").Caller, Source: "10.0.0.1", Service: "shop/site", Port: "http", Method: "GET", Path: "/" + "abc"[i:i+1], Host: host, Allowed: true,
		})
		r, err := resolver.Resolve(e)
		if err != nil {
			t.Fatal(err)
		}
		replay.Add(r)
	}
	if got := replay.Report().Differences; len(got) != 1 || fmt.Sprint(got[0].Effect, " ", got[0].Path) != "denied /c" {
		t.Errorf("the differences are %+v", got)
	}
	if got := fmt.Sprint(learn.Unshadowed(before.Index(), after.Index(), after.Index())); got != "[shop/site]" {
		t.Errorf("unshadowed workloads: %s", got)
	}
}

// TestReplayOfPreflights checks that a recorded OPTIONS request may be a preflight that a Segment allows.
func TestReplayOfPreflights(t *testing.T) {
	judge := func(field string) *learn.Judge {
		return shop(t, "Segment mesh/s {workloads: [shop/web, shop/orders], requireUser: corp, "+field+"}",
			"Grant shop/g {from: {workloads: [web]}, to: {services: [orders], methods: [PUT]}}")
	}
	replay := learn.NewReplay(judge("allowPreflight: true"), judge(""))
	replay.Add(request("web OPTIONS orders /a"))
	if got := replay.Report().Differences; len(got) != 1 {
		t.Errorf("the differences are %+v", got)
	}
}

// TestReplayOfAmbiguousPath checks that a new expression is certain to deny an ambiguous path, whatever it reads.
func TestReplayOfAmbiguousPath(t *testing.T) {
	const grant = "Grant shop/g {from: {workloads: [web]}, to: {services: [orders]}"
	replay := learn.NewReplay(shop(t, grant+"}"), shop(t, grant+`, when: {cel: '"x-a" in request.headers'}}`))
	replay.Add(request("web GET orders /./Packages"))
	if got := replay.Report().Differences; len(got) != 1 || fmt.Sprint(got[0].Effect, " ", got[0].DependsOn) != "denied []" {
		t.Errorf("the differences are %+v", got)
	}
}

// TestSkippingKeepsTheReport compares a Replay with a Replay that evaluates every request, for random changes.
func TestSkippingKeepsTheReport(t *testing.T) {
	var skipped, changed uint64
	isGrant := func(d *spec.Document) bool { return d.GetGrant() != nil }
	rapidtest.CheckUntil(t, func() bool { return skipped > 0 && changed > 0 }, func(t *rapid.T) {
		docs := specgen.Valid(t)
		edited := specgen.Edited(t, docs)
		editedGrants := slices.DeleteFunc(slices.Clone(edited), func(d *spec.Document) bool { return !isGrant(d) })
		versions := [][]*spec.Document{edited, append(slices.DeleteFunc(slices.Clone(docs), isGrant), editedGrants...)}
		for i, d := range docs {
			if isGrant(d) {
				versions = append(versions, slices.Delete(slices.Clone(docs), i, i+1))
			}
		}
		original := judgeOf(docs)
		requests := randomTraffic(t, original)
		for i := range requests {
			switch s := &requests[i]; i % 8 {
			case 0:
				s.record.Caller, s.record.Plaintext, s.record.Source = "", true, s.whole.Source
			case 1:
				s.record.Last = s.record.First.Add(time.Hour)
			case 2:
				s.record.Host = s.record.Service.Name
			}
		}
		for _, version := range versions {
			other := judgeOf(version)
			for _, specs := range [][2]*learn.Judge{{original, other}, {other, original}} {
				got, want := learn.NewReplay(specs[0], specs[1]), learn.NewFullReplay(specs[0], specs[1])
				for _, s := range requests {
					got.Add(s.record)
					want.Add(s.record)
					if got.Skips(s.record) {
						skipped++
					}
				}
				if diff := cmp.Diff(want.Report(), got.Report()); diff != "" {
					t.Fatalf("%s\n%s\nafter:\n%s", diff, yamlOf(specs[0].Documents()), yamlOf(specs[1].Documents()))
				}
				changed += want.Report().Total()
			}
		}
	})
	if t.Logf("%d requests were skipped, and %d changed", skipped, changed); skipped == 0 || changed == 0 {
		t.Error("the test needs both skipped and changed requests")
	}
}

// TestReplayOfExternalServiceNamedLikeWorkload checks that the workload's unchanged policy does not hide a change.
func TestReplayOfExternalServiceNamedLikeWorkload(t *testing.T) {
	const service = "Service shop/batch {external: {hosts: [batch.example.com], port: 443, protocol: http}}"
	replay := learn.NewReplay(shop(t, service, "Grant shop/g {from: {workloads: [web]}, to: {services: [batch]}}"), shop(t, service))
	r := request("web GET batch /a")
	r.Port, r.Host = spec.ExternalPort, ""
	replay.Add(r)
	if got := replay.Report(); got.Denied != 1 {
		t.Errorf("got %+v, want one denied request", got)
	}
}
