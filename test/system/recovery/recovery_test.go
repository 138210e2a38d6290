//go:build system

package recovery_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/fleet"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// patience is the timeout for operations that normally take a second or two.
const patience = 2 * time.Minute

const trustDomain = "shop.example"

// spec defines a caller and a callee, without a grant.
const spec = `apiVersion: ztmesh.dev/v1alpha1
kind: Mesh
metadata: {namespace: mesh, name: mesh}
spec: {trustDomain: shop.example}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: orders}
spec:
  serves:
  - {name: http, port: 8443, target: "APP:8080", protocol: http}
`

const grant = `apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: web-reads-orders}
spec:
  from: {workloads: [web]}
  to: {services: [orders], methods: [GET], paths: ["/orders/**"]}
`

// run is a cluster of three servers.
type run struct{ *fleet.Test }

// begin starts three servers, which are built with the given additional go build flags.
func begin(t *testing.T, flags ...string) *run {
	t.Helper()
	r := &run{fleet.NewTest(t, patience, flags...)}
	r.StartThree(trustDomain, "--election-timeout", "500ms")
	return r
}

// apply merges documents into the spec through server n, retrying until the server accepts them.
func (r *run) apply(n int, yaml string) uint64 {
	r.T.Helper()
	req := fleet.Documents(yaml)
	req.Merge = true
	return r.Submit(n, req)
}

// replace replaces all documents in the namespaces that yaml mentions, retrying until server n accepts them.
func (r *run) replace(n int, yaml string) {
	r.T.Helper()
	r.Submit(n, fleet.Documents(yaml))
}

// lead transfers leadership to a server.
func (r *run) lead(n int) error {
	return fleet.Until(r.Context(), "another leader", func(ctx context.Context) error {
		if _, err := r.API(n).TransferLeadership(ctx, &ztv1.TransferLeadershipRequest{Id: r.IDs[n]}); err != nil {
			return err
		}
		leader, err := r.Leader(ctx)
		if err == nil && leader != n {
			err = fmt.Errorf("%d leads", leader)
		}
		return err
	})
}

// call sends a request from web to orders through both proxies.
func (r *run) call(ctx context.Context) error {
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	return fleet.Get(ctx, client, r.Block.At(11), "orders.shop.mesh", "/orders/7")
}

// TestQuorumLost permanently stops two of three servers, one of which has fewer log entries than the
// survivor. The survivor continues in read-only mode and is then recovered with the documented commands. The
// proxies must serve throughout, and must receive policy changes after the recovery. The old servers are
// rejected and must rejoin.
func TestQuorumLost(t *testing.T) {
	r := begin(t)
	app, err := zttest.NewHTTPApp("orders", r.Block.At(32)+":8080")
	r.Check(err)
	t.Cleanup(app.Close)
	workloads := strings.ReplaceAll(spec, "APP", r.Block.At(32))
	r.apply(0, workloads+"---\n"+grant)
	r.AgentWithEnvoy("shop/web", 21, 11)
	r.AgentWithEnvoy("shop/orders", 22, 12)
	r.Until("web reaches orders", r.call)

	// When ztd recover runs on the server that is behind, it must point to the survivor with newer entries.
	stale, lost, fresh := r.Servers[1], r.Servers[0], r.Servers[2]
	stale.Kill()
	before := r.apply(2, "apiVersion: ztmesh.dev/v1alpha1\nkind: Workload\nmetadata: {namespace: shop, name: later}\nspec: {}\n")
	load := zttest.StartCalls(t.Context(), 1, 20*time.Millisecond, r.call)
	lost.Kill()
	_, err = r.Command(r.Context(), "ztd", "recover", "--yes", "--data-dir", stale.Name, "--lost", r.IDs[0])
	if err == nil || !strings.Contains(err.Error(), "server "+r.IDs[2]+" ("+fresh.Host+":7402) has entries that this server lacks") || !strings.Contains(err.Error(), "which is a quorum") {
		t.Fatalf("ztd recover on the server that is behind: got %v, want an error that names the server with newer entries", err)
	}

	// The survivor is read-only, and the proxies keep working.
	read, err := r.API(2).ListDocuments(r.Context(), &ztv1.ListDocumentsRequest{Kind: "Workload", Stale: true})
	if err != nil || len(read.Documents) < 2 { // the server may not have applied the last entry yet
		t.Errorf("a stale read without a quorum: got %v, %v, want at least 2 workloads", read, err)
	}
	_, err = r.API(2).Apply(r.Context(), fleet.Documents(grant))
	if c := status.Code(err); c != codes.Unavailable && c != codes.DeadlineExceeded {
		t.Errorf("an apply without a quorum: got %v, want Unavailable or DeadlineExceeded", err)
	}

	// Follow the procedure in docs/operations/recovery.md#recover-from-a-lost-quorum.
	began := time.Now()
	fresh.Kill()
	recover := []string{"recover", "--data-dir", fresh.Name, "--lost", r.IDs[0] + "," + r.IDs[1]}
	report, err := r.Command(r.Context(), "ztd", "recover", "--report", "--data-dir", stale.Name)
	r.Check(err)
	file := filepath.Join(r.Dir, "report.json")
	r.Check(os.WriteFile(file, []byte(report), 0o600))
	if _, err := r.Command(r.Context(), "ztd", "recover", "--yes", "--data-dir", fresh.Name, "--survivor", file, "--lost", r.IDs[0]); err == nil || !strings.Contains(err.Error(), "which is a quorum") {
		t.Errorf("ztd recover while a quorum of disks survives: got %v, want a refusal", err)
	}
	said, err := r.Command(r.Context(), "ztd", append(recover, "--dry-run")...)
	if err != nil || !strings.Contains(said, "nothing was changed") || !strings.Contains(said, fmt.Sprintf("revision %d", before)) {
		t.Fatalf("ztd recover --dry-run should name revision %d and change nothing; got %v and the output\n%s", before, err, said)
	}
	if !strings.Contains(said, "will be kept: this server's decision records") {
		t.Errorf("ztd recover --dry-run printed the following, want what happens to the decision records:\n%s", said)
	}
	if _, err := r.Command(r.Context(), "ztd", recover...); err == nil || !strings.Contains(err.Error(), "nothing was changed") {
		t.Errorf("ztd recover without a confirmation: got %v, want that nothing was changed", err)
	}
	said, err = r.Command(r.Context(), "ztd", append(recover, "--yes", "-o", "json")...)
	r.Check(err)
	var done controlplane.Recovered
	if err := json.Unmarshal([]byte(said), &done); err != nil || !done.Done || done.Before.Server != r.IDs[2] || len(done.Lost) != 2 {
		t.Fatalf("ztd recover -o json: got %v and the output\n%s", err, said)
	}
	r.Check(fresh.Start(r.Site))
	r.Check(fresh.Ready(r.Context()))
	after := r.apply(2, "apiVersion: ztmesh.dev/v1alpha1\nkind: Workload\nmetadata: {namespace: shop, name: after}\nspec: {}\n")
	took := time.Since(began)
	if read, err = r.API(2).ListDocuments(r.Context(), &ztv1.ListDocumentsRequest{Kind: "Workload"}); err != nil || len(read.Documents) != 4 {
		t.Errorf("after the recovery: got the workloads %v, %v, want all 4 that were acknowledged", read, err)
	}
	if after < 1<<40 {
		t.Errorf("the first revision after the recovery is %d, want at least 2^40, far above the last one, %d", after, before)
	}
	if took > 5*time.Minute/3 {
		t.Errorf("the recovery took %v, want less than 100s", took)
	}
	calls, err := load.Stop()
	if err != nil || calls < 20 {
		t.Errorf("%d calls through the Envoys passed, want at least 20 and no failure: %v", calls, err)
	}
	t.Logf("recovered, and a change agreed on, in %v; 0 of %d calls failed meanwhile", took.Round(time.Millisecond), calls)

	// The proxies receive changes again, so removing the grant denies the call.
	r.Until("the grant ends", func(ctx context.Context) error {
		_, err := r.API(2).Apply(ctx, &ztv1.ApplyRequest{Files: []*ztv1.File{{Name: "f", Content: []byte(workloads)}}})
		return err
	})
	r.Until("web is denied", func(ctx context.Context) error { return fleet.WantDenied(r.call(ctx)) })

	// An old server that restarts is rejected and must rejoin.
	r.Check(lost.Start(r.Site))
	r.Until("the old server is rejected", func(context.Context) error {
		if log := zttest.Tail(r.Log(lost.Name), 200); !strings.Contains(log, "belongs to another epoch") && !strings.Contains(log, "failed to make requestVote RPC") {
			return errors.New(log)
		}
		return nil
	})
	group, err := fresh.RaftMembers(r.Context())
	if err != nil || len(group) != 1 {
		t.Errorf("the recovered server has the members %v (%v), want only itself", group, err)
	}
	lost.Kill()
	r.Servers, r.IDs, r.Ports = r.Servers[2:], []string{done.Server}, r.Ports[2:]
	for _, s := range []*fleet.Server{lost, stale} {
		args, err := r.joinArgs(s)
		r.Check(err)
		_, err = r.Command(r.Context(), "ztd", args...)
		r.Check(err)
		r.Check(s.Start(r.Site))
		r.Check(s.Ready(r.Context()))
		id, err := r.ID(s)
		r.Check(err)
		r.Servers, r.IDs = append(r.Servers, s), append(r.IDs, id)
	}
	r.Check(r.WaitVoters(r.Context()))
	r.Check(r.WaitConverged(r.Context()))
}

// joinArgs returns the ztd arguments that rejoin an old server to the cluster.
func (r *run) joinArgs(s *fleet.Server) ([]string, error) {
	token, err := r.Token(r.Context(), "")
	if err != nil {
		return nil, err
	}
	args, err := r.JoinArgs(s, token, 0)
	return append(args, "--replace"), err
}
