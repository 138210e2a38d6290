package api

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/decisions"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// directFixture has the workloads team/a and team/b at 10.0.0.2, and db/pg at 10.0.0.3.
type directFixture struct {
	*fixture
	recorded []decisions.Direct
}

// newDirectFixture returns a fixture in which the given workload may call db/pg.
func newDirectFixture(t *testing.T, granted string) *directFixture {
	t.Helper()
	f := &directFixture{fixture: newFixture(t)}
	f.cfg.Direct = &DirectConnections{
		Current: func() bool { return true }, Record: func(_ decisions.Reporter, all []decisions.Direct, _ bool) { f.recorded = all },
	}
	const document = "---\napiVersion: ztmesh.dev/v1alpha1\nkind: %s\nmetadata: {namespace: %s, name: %s}\nspec: %s\n"
	text := fmt.Sprintf(document, "Workload", "team", "a", "{}") + fmt.Sprintf(document, "Workload", "team", "b", "{}") +
		fmt.Sprintf(document, "Workload", "team", "elsewhere", "{}") +
		fmt.Sprintf(document, "Workload", "db", "pg", "{serves: [{name: pg, port: 5432, protocol: tcp}]}") +
		fmt.Sprintf(document, "Grant", "db", "g", "{from: {workloads: ["+granted+"]}, to: {services: [pg]}}")
	admin := context.WithValue(t.Context(), callKey{}, call{principal: Principal{Role: RoleAdmin, Name: "root"}, method: "test"})
	if _, err := f.Apply(admin, &ztv1.ApplyRequest{Files: files(text)}); err != nil {
		t.Fatal(err)
	}
	for id, at := range map[string][2]string{"2": {"team/a", "10.0.0.2"}, "3": {"team/b", "10.0.0.2"}, "4": {"db/pg", "10.0.0.3"}} {
		f.log.put(t, &logv1.Entry{Op: &logv1.Entry_PutToken{PutToken: &logv1.PutToken{Token: &logv1.Token{
			Id: id, Workload: at[0], SecretHash: hash32(id), Expires: timestamppb.New(epoch.Add(time.Hour)),
		}}}})
		f.log.put(t, &logv1.Entry{Op: &logv1.Entry_Redeem{Redeem: &logv1.Redeem{Id: id, SecretHash: hash32(id), Instance: &logv1.Instance{
			Id: strings.Repeat(id, 32), Workload: at[0], Address: at[1], ProvenAddress: at[1], Agent: true, Intercepts: true, KeyHash: []byte(id),
		}}}})
	}
	return f
}

// evaluate returns the verdict about a connection from team/b to db/pg.
func (f *directFixture) evaluate(ctx context.Context, forwarded bool) (*ztv1.EvaluateConnectionsResponse, error) {
	ctx = context.WithValue(ctx, callKey{}, call{principal: Principal{Role: RoleNode, Name: strings.Repeat("3", 32)}, forwarded: forwarded})
	return f.EvaluateConnections(ctx, &ztv1.EvaluateConnectionsRequest{Connections: []*ztv1.OpenConnections{
		{Outbound: true, Peer: "10.0.0.3", Port: 5432, Source: "10.0.0.2", Count: 1},
	}})
}

// TestEvaluateConnectionsOfNeighbors checks that a workload cannot use the Grant of another workload on its host.
func TestEvaluateConnectionsOfNeighbors(t *testing.T) {
	t.Parallel()
	for granted, want := range map[string]ztv1.ConnectionAction{
		"team/b":         ztv1.ConnectionAction_CONNECTION_ACTION_KEEP,
		"team/a":         ztv1.ConnectionAction_CONNECTION_ACTION_TERMINATE,
		"team/elsewhere": ztv1.ConnectionAction_CONNECTION_ACTION_IGNORE, // the callee's agent terminates it
	} {
		f := newDirectFixture(t, granted)
		resp, err := f.evaluate(t.Context(), false)
		if err != nil || resp.Verdicts[0].Action != want {
			t.Fatalf("a Grant for %s: got %v and the error %v, want %v", granted, resp, err, want)
		}
		if terminates(resp.Verdicts[0]) && (len(f.recorded) != 1 || f.recorded[0].Service != spec.Ref{}) {
			t.Errorf("got the records %v, want one that does not name the callee", f.recorded)
		}
	}
}

// directLeader passes forwarded calls to another fixture, or has no leader if that is nil.
type directLeader struct {
	Cluster
	grpc.ClientConnInterface
	leader *directFixture
}

func (l directLeader) LeaderConn() (grpc.ClientConnInterface, error) {
	if l.leader == nil {
		return nil, apierr.ErrNoLeader
	}
	return l, nil
}

func (l directLeader) Invoke(ctx context.Context, _ string, _, reply any, _ ...grpc.CallOption) error {
	resp, err := l.leader.evaluate(ctx, true)
	if err == nil {
		proto.Merge(reply.(proto.Message), resp)
	}
	return err
}

// TestEvaluateConnectionsOnFollower checks that a follower terminates a connection only if the leader agrees.
func TestEvaluateConnectionsOnFollower(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		leader *directFixture
		want   ztv1.ConnectionAction
	}{
		"the same spec": {newDirectFixture(t, "team/a"), ztv1.ConnectionAction_CONNECTION_ACTION_TERMINATE},
		"a newer Grant": {newDirectFixture(t, "team/b"), ztv1.ConnectionAction_CONNECTION_ACTION_UNSPECIFIED},
		"no leader":     {nil, ztv1.ConnectionAction_CONNECTION_ACTION_UNSPECIFIED},
	} {
		f := newDirectFixture(t, "team/a")
		f.cfg.Log, f.cfg.Cluster = followerLog{f.log.fakeLog}, directLeader{Cluster: f.cfg.Cluster, leader: test.leader}
		if resp, err := f.evaluate(t.Context(), false); err != nil || resp.Verdicts[0].Action != test.want {
			t.Errorf("%s: got %v and the error %v, want %v", name, resp, err, test.want)
		}
		if test.leader != nil && test.leader.recorded != nil {
			t.Errorf("%s: the leader has recorded %v too", name, test.leader.recorded)
		}
	}
}
