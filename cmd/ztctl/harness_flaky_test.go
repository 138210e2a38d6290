package main

import (
	"bytes"
	"context"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/fakeadmin"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// flaky is a fake admin API that simulates lost responses. Each call to Apply or CreateToken returns the next
// error in errs. The tests need a fake because a real server cannot be told to lose a response.
type flaky struct {
	ztv1.UnimplementedAdminServiceServer
	errs   []error
	keys   []string // idempotency keys received, excluding dry runs
	tokens int
	ended  []string // IDs of the logins that EndSessions has ended
	hangs  bool     // whether dry runs hang without a response
}

func (*flaky) WatchReceipt(req *ztv1.WatchReceiptRequest, s grpc.ServerStreamingServer[ztv1.WatchReceiptResponse]) error {
	if err := s.Send(&ztv1.WatchReceiptResponse{Revision: req.Revision, Proxies: []*ztv1.ProxyReceipt{{State: "sent"}}, Counts: &ztv1.ReceiptCounts{Affected: 1, Sent: 1}}); err != nil {
		return err
	}
	<-s.Context().Done()
	return s.Context().Err()
}

func (f *flaky) next() error {
	if len(f.errs) == 0 {
		return nil
	}
	err := f.errs[0]
	f.errs = f.errs[1:]
	return err
}

func (f *flaky) ListDocuments(context.Context, *ztv1.ListDocumentsRequest) (*ztv1.ListDocumentsResponse, error) {
	return &ztv1.ListDocumentsResponse{Namespaces: map[string]uint64{"bank": 3}}, nil
}

func (f *flaky) Apply(ctx context.Context, req *ztv1.ApplyRequest) (*ztv1.ApplyResponse, error) {
	if f.hangs && req.DryRun {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	if req.DryRun {
		return &ztv1.ApplyResponse{}, nil
	}
	f.keys = append(f.keys, req.IdempotencyKey)
	return &ztv1.ApplyResponse{Revision: 7}, f.next()
}

func (f *flaky) CreateToken(_ context.Context, req *ztv1.CreateTokenRequest) (*ztv1.CreateTokenResponse, error) {
	f.tokens++
	f.keys = append(f.keys, req.IdempotencyKey)
	return &ztv1.CreateTokenResponse{Token: "t"}, f.next()
}

// EndSessions ignores the Exact field, like an older server.
func (f *flaky) EndSessions(_ context.Context, req *ztv1.EndSessionsRequest) (*ztv1.EndSessionsResponse, error) {
	resp := &ztv1.EndSessionsResponse{}
	for _, s := range []*ztv1.Session{{Id: "1", Subject: "id-anna", Username: "anna"}, {Id: "2", Subject: "id-mallory", Username: "id-anna"}} {
		if req.Id == s.Id || req.User == s.Subject || req.User == s.Username {
			if resp.Sessions = append(resp.Sessions, s); !req.DryRun {
				f.ended = append(f.ended, s.Id)
			}
		}
	}
	return resp, nil
}

// serveFlaky serves f and returns the path of a contexts file that lists two servers: an address with no
// listener, followed by the address of f.
func serveFlaky(t *testing.T, f *flaky) (contexts string) {
	t.Helper()
	t.Setenv("XDG_CACHE_HOME", t.TempDir())
	all := &identity.Contexts{}
	all.Put(fakeadmin.Serve(t, f))
	contexts = filepath.Join(t.TempDir(), "contexts.yaml")
	if err := identity.SaveContexts(contexts, all); err != nil {
		t.Fatal(err)
	}
	return contexts
}

const oneWorkload = "apiVersion: ztmesh.dev/v1alpha1\nkind: Workload\nmetadata: {namespace: shop, name: web}\nspec: {}\n"

func runFlaky(t *testing.T, f *flaky, args ...string) (code int, stdout, stderr string) {
	t.Helper()
	var out, errs bytes.Buffer
	a := program{&app.App{In: strings.NewReader(oneWorkload), Out: &out, Err: &errs, Now: time.Now}}
	code = a.main(t.Context(), append(args, "--config", serveFlaky(t, f)), nil)
	return code, out.String(), errs.String()
}
