package client

import (
	"context"
	"errors"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/types/dynamicpb"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/fakeadmin"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// scripted is an Admin API that fails its first calls with errs and records the requests of Apply.
type scripted struct {
	ztv1.UnimplementedAdminServiceServer
	advertise []string

	mu      sync.Mutex
	errs    []error
	applied []*ztv1.ApplyRequest
}

func (s *scripted) next() (err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.errs) > 0 {
		err, s.errs = s.errs[0], s.errs[1:]
	}
	return err
}

func (s *scripted) Apply(_ context.Context, req *ztv1.ApplyRequest) (*ztv1.ApplyResponse, error) {
	s.mu.Lock()
	s.applied = append(s.applied, req)
	s.mu.Unlock()
	return &ztv1.ApplyResponse{}, s.next()
}

func (s *scripted) GetServerInfo(ctx context.Context, _ *ztv1.GetServerInfoRequest) (*ztv1.GetServerInfoResponse, error) {
	if err := grpc.SetHeader(ctx, metadata.MD{adminServersHeader: s.advertise}); err != nil {
		return nil, err
	}
	return &ztv1.GetServerInfoResponse{}, s.next()
}

func (s *scripted) requests() []*ztv1.ApplyRequest {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.applied)
}

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func newClient(t *testing.T, x identity.Context, opts Options) *Client {
	c := must(New(x, opts))
	t.Cleanup(func() { c.Close() })
	return c
}

// downServer is the address that an in-memory client cannot connect to.
const downServer = "down.test:1"

// newInMemoryClient returns a Client for use in a synctest bubble. All addresses except downServer serve api.
func newInMemoryClient(t *testing.T, api ztv1.AdminServiceServer, opts Options, addresses ...string) *Client {
	l := bufconn.Listen(64 << 10)
	c := newClient(t, fakeadmin.ServeOn(t, l, api, addresses...), opts)
	c.conn.dial = func(ctx context.Context, _, address string) (net.Conn, error) {
		if address == downServer {
			return nil, syscall.ECONNREFUSED
		}
		return l.DialContext(ctx)
	}
	return c
}

func TestChangeIsRetriedWithOneKey(t *testing.T) {
	api := &scripted{errs: []error{status.Error(codes.DeadlineExceeded, "outcome unknown")}}
	c := newClient(t, fakeadmin.Serve(t, api), Options{})
	req := &ztv1.ApplyRequest{Message: "m", Files: []*ztv1.File{{Name: "a.yaml"}}}
	for range 2 {
		if _, err := c.Apply(t.Context(), req); err != nil {
			t.Fatal(err)
		}
	}
	got := api.requests()
	if len(got) != 3 || got[0].IdempotencyKey == "" || got[1].IdempotencyKey != got[0].IdempotencyKey {
		t.Fatalf("requests = %v, want three, the first two with the same key", got)
	}
	if got[2].IdempotencyKey == got[0].IdempotencyKey || req.IdempotencyKey != "" {
		t.Error("a reused request kept the key of the first change")
	}
	if got[0].Message != "m" || len(got[0].Files) != 1 {
		t.Errorf("the request lost fields: %v", got[0])
	}
}

func TestUnknownOutcomeHasTheKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		api := &scripted{errs: slices.Repeat([]error{status.Error(codes.DeadlineExceeded, "outcome unknown")}, 1000)}
		c := newInMemoryClient(t, api, Options{Timeout: 2 * time.Second}, downServer, "a.test:1")
		_, err := c.Apply(t.Context(), &ztv1.ApplyRequest{IdempotencyKey: "k1"})
		var unknown *UnknownOutcomeError
		if !errors.As(err, &unknown) || unknown.IdempotencyKey != "k1" {
			t.Errorf("error = %v, want an unknown outcome with key k1", err)
		}
	})
}

// TestLostResponseIsAnUnknownOutcome checks that one server's "nothing changed" does not hide that an earlier
// server may have accepted the change.
func TestLostResponseIsAnUnknownOutcome(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		noLeader := must(status.New(codes.Unavailable, "no leader").WithDetails(&ztv1.NothingChanged{})).Err()
		lost := status.Error(codes.Unavailable, "connection reset")
		api := &scripted{errs: append([]error{lost}, slices.Repeat([]error{noLeader}, 1000)...)}
		c := newInMemoryClient(t, api, Options{Timeout: 2 * time.Second}, "a.test:1", "b.test:1")
		_, err := c.Apply(t.Context(), &ztv1.ApplyRequest{})
		var unknown *UnknownOutcomeError
		if !errors.As(err, &unknown) {
			t.Errorf("error = %v, want an unknown outcome", err)
		}
	})
}

func TestReadIsRetriedDuringAnElection(t *testing.T) {
	noLeader := must(status.New(codes.Unavailable, "no leader").WithDetails(&ztv1.NothingChanged{})).Err()
	c := newClient(t, fakeadmin.Serve(t, &scripted{errs: []error{noLeader, noLeader}}), Options{})
	if _, err := c.GetServerInfo(t.Context(), &ztv1.GetServerInfoRequest{}, NoRetry()); status.Code(err) != codes.Unavailable {
		t.Errorf("with NoRetry: %v, want UNAVAILABLE", err)
	}
	if _, err := c.GetServerInfo(t.Context(), &ztv1.GetServerInfoRequest{}); err != nil {
		t.Error(err)
	}
}

func TestReadWaitsForServersOnlyOnRequest(t *testing.T) {
	x := fakeadmin.Serve(t, &scripted{})
	x.Servers = x.Servers[:1] // the address without a listener
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	waits := 0
	c := newClient(t, x, Options{OnWait: func(error, time.Duration) { waits++; cancel() }})
	if _, err := c.GetServerInfo(ctx, &ztv1.GetServerInfoRequest{}); status.Code(err) != codes.Unavailable || waits != 0 {
		t.Errorf("by default: %v after %d waits, want UNAVAILABLE without waiting", err, waits)
	}
	if _, err := c.GetServerInfo(ctx, &ztv1.GetServerInfoRequest{}, WaitForServers()); !errors.Is(err, context.Canceled) || waits != 1 {
		t.Errorf("with WaitForServers: %v after %d waits, want one canceled wait", err, waits)
	}
}

// TestEveryMethodHasARetryPolicy fails if a new method looks like a change but would be retried as
// a read. Give its request an idempotency key, or add the method to keylessChanges.
func TestEveryMethodHasARetryPolicy(t *testing.T) {
	retriedAsReads := []string{"Can", "Check", "CollectDecisions", "Why", "WhoCan", "WhatCan", "Login", "Logout", "RenewAdmin", "TransferLeadership"}
	service := ztv1.File_zt_v1alpha1_admin_proto.Services().ByName("AdminService")
	for i := range service.Methods().Len() {
		m := service.Methods().Get(i)
		name := string(m.Name())
		isRead := m.IsStreamingServer() || strings.HasPrefix(name, "Get") || strings.HasPrefix(name, "List") || slices.Contains(retriedAsReads, name)
		if got := isChange("/"+string(service.FullName())+"/"+name, dynamicpb.NewMessage(m.Input())); got == isRead {
			t.Errorf("isChange(%s) = %v", name, got)
		}
	}
}

// TestSilentServer checks that concurrent calls skip an unresponsive server quickly, even with a
// long timeout.
func TestSilentServer(t *testing.T) {
	silent := must(net.Listen("tcp", "127.0.0.1:0"))
	defer silent.Close()
	x := fakeadmin.Serve(t, &scripted{})
	x.Servers = append([]string{silent.Addr().String()}, x.Servers...)
	c := newClient(t, x, Options{Timeout: time.Hour})
	var calls sync.WaitGroup
	for range 4 {
		calls.Go(func() {
			if _, err := c.GetServerInfo(t.Context(), &ztv1.GetServerInfoRequest{}); err != nil {
				t.Error(err)
			}
		})
	}
	calls.Wait()
}

func TestAdvertisedServersAreCached(t *testing.T) {
	closed := must(net.Listen("tcp", "127.0.0.1:0"))
	advertised := closed.Addr().String()
	x := fakeadmin.Serve(t, &scripted{advertise: []string{advertised}})
	closed.Close()
	dir := t.TempDir()
	c := must(New(x, Options{CacheDir: dir}))
	servers, skipped, err := c.Servers(t.Context())
	if err != nil || len(servers) != 2 || len(skipped) != 1 {
		t.Errorf("Servers = %v, %v, %v; want the two configured servers and one skipped server", servers, skipped, err)
	}
	c.Close()
	if got, want := KnownServers(x, dir), []string{x.Servers[1], x.Servers[0], advertised}; !slices.Equal(got, want) {
		t.Errorf("KnownServers = %v, want %v", got, want)
	}
}

func TestOpenErrors(t *testing.T) {
	path := filepath.Join(t.TempDir(), "contexts.yaml")
	var none *NoContextError
	if _, err := Open(path, "", Options{}); !errors.As(err, &none) || !none.FileMissing {
		t.Errorf("missing file: %v", err)
	}
	x, all := fakeadmin.Serve(t, &scripted{}), &identity.Contexts{}
	all.Put(x)
	if err := identity.SaveContexts(path, all); err != nil {
		t.Fatal(err)
	}
	if _, err := Open(path, "other", Options{}); !errors.As(err, &none) || none.FileMissing || none.FileEmpty {
		t.Errorf("unknown name: %v", err)
	}
	var expired *ExpiredError
	later := func() time.Time { return time.Now().AddDate(100, 0, 0) }
	if _, err := Open(path, "", Options{Now: later}); !errors.As(err, &expired) || expired.Login {
		t.Errorf("expired certificate: %v", err)
	}
	x.Servers = nil
	if _, err := New(x, Options{}); err == nil {
		t.Error("New accepted a context without servers")
	}
}
