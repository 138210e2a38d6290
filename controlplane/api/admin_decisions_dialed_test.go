package api

import (
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

type oneDenial struct {
	Denials
	denial *ztv1.Denial
}

func (d oneDenial) All(context.Context, time.Time) *ztv1.ListDeniedResponse {
	return &ztv1.ListDeniedResponse{Denied: []*ztv1.Denial{d.denial}}
}

type oneDecision struct {
	Records
	record *ztv1.DecisionRecord
}

func (r oneDecision) All(_ context.Context, _ *ztv1.ListDecisionsRequest, f func([]*ztv1.DecisionRecord) error) (*ztv1.DecisionCoverage, error) {
	return &ztv1.DecisionCoverage{}, f([]*ztv1.DecisionRecord{r.record})
}

type decisionStream struct {
	grpc.ServerStream
	ctx     context.Context
	records []*ztv1.DecisionRecord
}

func (s *decisionStream) Context() context.Context { return s.ctx }

func (s *decisionStream) Send(resp *ztv1.ListDecisionsResponse) error {
	s.records = append(s.records, resp.Records...)
	return nil
}

// TestCallBeforeClusterIPJoined checks that neither "ztctl denied" nor "ztctl suggest" asks for an external Service for a
// ClusterIP that was called before its first pod enrolled.
func TestCallBeforeClusterIPJoined(t *testing.T) {
	t.Parallel()
	f, ctx := newFixture(t), as(t.Context(), "root")
	text := files(`
{apiVersion: ztmesh.dev/v1alpha1, kind: Mesh, metadata: {namespace: mesh, name: mesh}, spec: {trustDomain: shop.example, kubernetes: [{name: east}]}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: team, name: app}, spec: {attest: {kubernetes: {cluster: east}}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: db, name: pg}, spec: {serves: [{name: pg, port: 5432, protocol: tcp}]}}`)
	if _, err := f.Apply(ctx, &ztv1.ApplyRequest{Files: text}); err != nil {
		t.Fatal(err)
	}
	docs, _ := spec.Parse([]spec.File{{Content: text[0].Content}})
	judge := learn.NewJudge(policy.New("shop.example", docs), docs)
	f.log.put(t, &logv1.Entry{Op: &logv1.Entry_KubernetesFacts{KubernetesFacts: &logv1.KubernetesFacts{Cluster: "east", PutServices: []*logv1.KubernetesService{{
		Cluster: "east", Namespace: "db", Name: "pg", Address: "198.51.100.1",
		Ports: []*logv1.KubernetesPort{{Port: 5000, Target: 5432, Tcp: true}}, Backends: []*logv1.KubernetesBackend{{Workload: "db/pg"}},
	}}}}})

	caller := policy.ID("shop.example", spec.Ref{Namespace: "team", Name: "app"})
	for address, inMesh := range map[string]bool{"198.51.100.1": true, "198.51.100.2": false} {
		dialed := &ztv1.DialedDestination{Address: address, Port: 5000, Protocol: policy.TCP}
		f.cfg.Denials = oneDenial{denial: &ztv1.Denial{Caller: caller, Host: address, Dialed: dialed, Reason: policy.ReasonPassed, Passed: true}}
		denied, err := f.ListDenied(ctx, &ztv1.ListDeniedRequest{Passed: true})
		if err != nil {
			t.Fatal(err)
		}
		hints, want := strings.Join(denied.Denied[0].Hints, "; "), "to generate an external Service"
		if inMesh {
			want = "belongs to db/pg, so new calls stay in the mesh and need no external Service; no grant allows team/app to connect"
		}
		if !strings.Contains(hints, want) {
			t.Errorf("%s: got the hints %q, want %q", address, hints, want)
		}

		f.cfg.Records = oneDecision{record: &ztv1.DecisionRecord{
			Caller: caller, ByCaller: true, Tcp: true, Host: address, Dialed: dialed, Allowed: true, Reason: policy.ReasonPassed,
		}}
		stream := &decisionStream{ctx: ctx}
		if err := f.ListDecisions(&ztv1.ListDecisionsRequest{}, stream); err != nil {
			t.Fatal(err)
		}
		l := learn.NewLearner(judge, learn.Options{Destinations: true})
		l.Add(traffic.FromRecord(stream.records[0]).Request)
		s := l.SuggestDestinations(epoch)
		named := slices.ContainsFunc(s.Skipped, func(k learn.Skipped) bool { return strings.Contains(k.Why, "belongs to db/pg") })
		if named != inMesh || (len(s.Changes) == 0) != inMesh {
			t.Errorf("%s: got %d changes and skipped %+v", address, len(s.Changes), s.Skipped)
		}
	}
}
