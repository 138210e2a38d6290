package api

import (
	"bytes"
	"context"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"path/filepath"
	"reflect"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/refusals"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// TestEveryCallIsOnRecord checks every method that changes something or returns a secret. Before the call has
// any effect, the server must log the caller, the source address and the method. If that record cannot be
// written, the server must reject the call and change nothing. This test verifies property P9 in
// docs/development/testing.md.
func TestEveryCallIsOnRecord(t *testing.T) {
	t.Parallel()
	tried := map[string]bool{}
	for name, row := range methods {
		if row.record == recordNone {
			continue
		}
		tried[name] = true
		prepare := func() *fixture {
			f := newFixture(t)
			f.prepareCredentials(t, name)
			f.prepareGateway(t, name)
			switch name {
			case ztv1.AdminService_Login_FullMethodName:
				f.allowLogins(t)
			case ztv1.NodeService_Return_FullMethodName:
				f.enrollReturning(t)
			}
			return f
		}
		f := prepare()
		req := requests(f)[name]
		if req == nil {
			t.Errorf("%s has to be recorded, but requests has none for it", name)
			continue
		}
		if err := f.invoke(t, name, req); err != nil {
			t.Errorf("%s: %v, but the request must succeed for this test", name, err)
			continue
		}
		id := "spiffe://control.shop.example/" + callers[row.caller].String()
		switch {
		case name == ztv1.AdminService_Login_FullMethodName:
			id = "spiffe://control.shop.example/admin/" + loginOf(f)
		case name == ztv1.AdminService_Logout_FullMethodName:
			id = "spiffe://control.shop.example/admin/guest"
		case isLoginCall(name):
			id = gatewayAuthors[name]
		case row.caller == RoleNobody:
			id = "nobody"
		}
		if name == ztv1.PeerService_RecordAccess_FullMethodName {
			id = "spiffe://control.shop.example/admin/root"
		}
		found := false
		for _, r := range f.log.records {
			found = found || r.Method == name && r.From == "192.0.2.7" && r.Who == id && r.Outcome == "ok"
		}
		signed := strings.Contains(strings.Join(f.effects, ","), "sign ")
		if row.record == recordJournal && !signed || row.record != recordJournal && !found {
			t.Errorf("%s is not recorded: %v, %v", name, f.log.records, f.effects)
		}

		f = prepare()
		req = requests(f)[name]
		f.log.broken = true
		before := f.log.State().Index()
		err := f.invoke(t, name, req)
		if code := status.Code(err); code != codes.Unavailable && !(row.record == recordJournal || name == ztv1.AdminService_AddAdmin_FullMethodName) || err == nil {
			t.Errorf("%s, while nothing can be recorded: %v", name, err)
		}
		if len(f.effects) > 0 || f.log.State().Index() != before {
			t.Errorf("%s was refused, but had an effect: %v, index %d, was %d", name, f.effects, f.log.State().Index(), before)
		}
	}
	for name := range requests(newFixture(t)) {
		if !tried[name] {
			t.Errorf("requests has one for %s, which does not have to be recorded", name)
		}
	}
}

// TestRightsAreJudgedAtCommit checks that a call changes nothing if the admin loses the required permissions
// while the call is running. The call succeeds if the admin's remaining permissions are sufficient.
func TestRightsAreJudgedAtCommit(t *testing.T) {
	t.Parallel()
	put := func(role string) *logv1.Entry {
		return &logv1.Entry{Op: &logv1.Entry_PutAdmin{PutAdmin: &logv1.PutAdmin{Admin: &logv1.Admin{Name: "mal", Role: role}}}}
	}
	tried := 0
	for name, row := range methods {
		if row.caller != RoleAdmin || row.record == recordNone || row.right == rightViewer {
			continue
		}
		tried++
		for what, tt := range map[string]struct {
			meanwhile *logv1.Entry
			want      codes.Code
		}{
			"removed":     {&logv1.Entry{Op: &logv1.Entry_DeleteAdmin{DeleteAdmin: &logv1.DeleteAdmin{Name: "mal"}}}, codes.PermissionDenied},
			"a viewer":    {put("viewer"), codes.PermissionDenied},
			"still admin": {&logv1.Entry{Op: &logv1.Entry_PutAdmin{PutAdmin: &logv1.PutAdmin{Admin: &logv1.Admin{Name: "mal", Role: "admin", KeyHashes: [][]byte{hash32("k")}}}}}, codes.OK},
		} {
			f := newFixture(t)
			f.prepareCredentials(t, name)
			f.prepareGateway(t, name)
			if _, err := f.log.Propose(t.Context(), put("admin")); err != nil {
				t.Fatal(err)
			}
			req := requests(f)[name]
			f.log.overtaking = tt.meanwhile
			before := f.log.State()
			err := f.invokeAs(t, Principal{RoleAdmin, "mal"}, name, req)
			if status.Code(err) != tt.want || f.log.overtaking != nil {
				t.Errorf("%s, admin meanwhile %s: %v, want %v", name, what, err, tt.want)
			}
			if err == nil {
				continue
			}
			changed := state.Diff(before, f.log.State())
			if !reflect.DeepEqual(changed, state.Changes{Admins: true}) || slices.ContainsFunc(f.effects, func(s string) bool { return s != "sign admin" }) {
				t.Errorf("%s, admin meanwhile %s: changed %+v and did %v", name, what, changed, f.effects)
			}
		}
	}
	if tried < 15 {
		t.Errorf("only %d methods were found", tried)
	}
}

// TestRevocationIsJudgedAtCommit covers the revocation of an approved request. Unlike the denial of a pending request,
// which TestRightsAreJudgedAtCommit covers, it changes the documents.
func TestRevocationIsJudgedAtCommit(t *testing.T) {
	t.Parallel()
	const decide, revoke = edgev1.AccessService_DecideAccess_FullMethodName, ztv1.AdminService_RevokeAccess_FullMethodName
	f, reqs := newFixture(t), gatewayRequests()
	f.prepareGateway(t, revoke)
	if err := f.invoke(t, decide, reqs[decide]); err != nil {
		t.Fatal(err)
	}
	put := func(role string) *logv1.Entry {
		return &logv1.Entry{Op: &logv1.Entry_PutAdmin{PutAdmin: &logv1.PutAdmin{Admin: &logv1.Admin{Name: "mal", Role: role}}}}
	}
	if _, err := f.log.Propose(t.Context(), put("admin")); err != nil {
		t.Fatal(err)
	}
	f.log.overtaking = put("viewer")
	err := f.invokeAs(t, Principal{RoleAdmin, "mal"}, revoke, reqs[revoke])
	if got := f.log.State().AccessRequest(fixtureAccessRequest).GetState(); status.Code(err) != codes.PermissionDenied || got != accessApproved {
		t.Errorf("after a call by an admin who became a viewer, the request is %v; error: %v", got, err)
	}
	err = f.invoke(t, revoke, reqs[revoke])
	if got := f.log.State().AccessRequest(fixtureAccessRequest).GetState(); err != nil || got != accessRevoked {
		t.Fatalf("after a call by an admin, the request is %v; error: %v", got, err)
	}
	if r := f.log.records[len(f.log.records)-1]; r.Method != revoke || r.Who != "spiffe://control.shop.example/admin/root" || r.Outcome != "ok" {
		t.Errorf("the revocation's record is %v", r)
	}
}

// refusalLog records rejected calls in a real refusals.Log.
type refusalLog struct{ *refusals.Log }

func (k refusalLog) Refused(who, method, from string, code codes.Code, reason string) {
	k.Add(refusals.Refusal{Who: who, What: method, From: from, Code: code.String(), Reason: reason})
}

func (k refusalLog) ReadRefusals(func(uint64, string) error, func([]byte) error) error { return nil }

// TestFloodOfRefusedCalls sends 100,000 unauthorized calls of several kinds through the interceptors, each
// from a different address. It checks that the calls add no entries to the replicated log and use little disk
// space and memory.
func TestFloodOfRefusedCalls(t *testing.T) {
	const maxBytes = 256 << 10
	f := newFixture(t)
	dir := t.TempDir()
	logged := &bytes.Buffer{}
	l, err := refusals.Open(refusals.Config{
		Path: filepath.Join(dir, "refusals.log"), MaxBytes: maxBytes, Now: time.Now, Logger: slog.New(slog.NewTextHandler(logged, nil)),
	})
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	f.cfg.Refusals, f.cfg.Logger = refusalLog{l}, slog.New(slog.NewTextHandler(logged, nil))
	index := f.log.State().Index()
	kinds := []struct {
		who    Principal
		method string
		req    proto.Message
	}{
		{Principal{}, ztv1.AdminService_Apply_FullMethodName, &ztv1.ApplyRequest{}},
		{Principal{RoleAdmin, "eve"}, ztv1.AdminService_Block_FullMethodName, &ztv1.BlockRequest{}},
		{Principal{}, ztv1.NodeService_Enrol_FullMethodName, requests(f)[ztv1.NodeService_Enrol_FullMethodName]},
		{Principal{RoleNode, "gone"}, ztv1.NodeService_Renew_FullMethodName, &ztv1.RenewRequest{}},
	}
	kinds[2].req.(*ztv1.EnrolRequest).Token = "wrong"
	var before, after runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&before)
	began := time.Now()
	for i := range 100_000 {
		k := kinds[i%len(kinds)]
		if k.who.Role == RoleNode {
			k.who.Name = fmt.Sprint("gone-", i) // a single instance would hit its rate limit
		}
		address := net.IPv4(10, byte(i>>16), byte(i>>8), byte(i)).String()
		who := func(context.Context) (call, error) { return call{principal: k.who, address: address}, nil }
		ctx := peer.NewContext(t.Context(), &peer.Peer{Addr: &net.TCPAddr{IP: net.ParseIP(address)}})
		_, err := f.unary(who)(ctx, k.req, &grpc.UnaryServerInfo{FullMethod: k.method}, func(ctx context.Context, req any) (any, error) {
			switch r := req.(type) {
			case *ztv1.EnrolRequest:
				return f.Enrol(ctx, r)
			case *ztv1.RenewRequest:
				return f.Renew(ctx, r)
			}
			return nil, fmt.Errorf("%s was not refused", k.method)
		})
		if c := status.Code(err); c != codes.PermissionDenied && c != codes.Unauthenticated {
			t.Fatalf("%s by %s: %v", k.method, k.who, err)
		}
		if i%1000 == 0 {
			l.Flush()
		}
	}
	took := time.Since(began)
	l.Flush()
	runtime.GC()
	runtime.ReadMemStats(&after)
	size := int64(0)
	if err := filepath.WalkDir(dir, func(_ string, d fs.DirEntry, err error) error {
		if info, ierr := d.Info(); err == nil && ierr == nil && !d.IsDir() {
			size += info.Size()
		}
		return err
	}); err != nil {
		t.Fatal(err)
	}
	grew := int64(after.HeapAlloc) - int64(before.HeapAlloc)
	t.Logf("100,000 refused calls in %v (%.0f/s): %d bytes on disk, heap grew by %d, %d bytes of text log",
		took.Round(time.Millisecond), 100_000/took.Seconds(), size, grew, logged.Len())
	if size > maxBytes*3/2 || grew > 8<<20 || logged.Len() > 1<<20 {
		t.Errorf("%d bytes on disk, heap grew by %d, %d bytes of text log", size, grew, logged.Len())
	}
	if now := f.log.State().Index(); now != index {
		t.Errorf("%d entries were added to the log", now-index)
	}
}

// followerLog is the log of a server that is not the leader.
type followerLog struct{ *fakeLog }

func (followerLog) IsLeader() bool { return false }

// refusingLeader is a cluster whose leader responds to every call with an error.
type refusingLeader struct {
	fakeCluster
	grpc.ClientConnInterface
	err error
}

func (l refusingLeader) LeaderConn() (grpc.ClientConnInterface, error) { return l, nil }

func (l refusingLeader) Invoke(context.Context, string, any, any, ...grpc.CallOption) error {
	return l.err
}

// TestFollowerSaysWhyNothingIsRecorded checks that a follower reports a problem with the leader's disk only
// if the leader reported one.
func TestFollowerSaysWhyNothingIsRecorded(t *testing.T) {
	t.Parallel()
	for cause, want := range map[error]string{apierr.ErrNoLeader: "is electing", apierr.ErrNotRecorded: "disk is full"} {
		answer, _ := apierr.Status(cause)
		s := newServer(followerLog{newFakeLog(t)})
		s.cfg.Cluster = refusingLeader{err: answer.Err()}
		got, _ := apierr.Status(s.recordAccess(as(t.Context(), "root"), &logv1.Access{}))
		if text := got.Message(); got.Code() != codes.Unavailable || !strings.Contains(text, want) ||
			strings.Contains(text, "disk") != strings.Contains(want, "disk") {
			t.Errorf("the leader says %q, and the follower %v", answer.Message(), got)
		}
	}
}
