package api

import (
	"context"
	"testing"

	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestRightsAreAskedWithinLimits checks that WhoCan stops when the call is canceled, and that WhoCan and
// WhatCan are rate-limited per admin.
func TestRightsAreAskedWithinLimits(t *testing.T) {
	t.Parallel()
	l := newFakeLog(t)
	l.autoCommit = true
	s := newServer(l)
	if _, err := s.Apply(as(t.Context(), "root"), &ztv1.ApplyRequest{Files: files(workloadYAML("a", "web"))}); err != nil {
		t.Fatal(err)
	}
	for name, ask := range map[string]func(context.Context) error{
		"who": func(ctx context.Context) error {
			_, err := s.WhoCan(ctx, &ztv1.WhoCanRequest{Request: "GET a/web /", Stale: true})
			return err
		},
		"what": func(ctx context.Context) error {
			_, err := s.WhatCan(ctx, &ztv1.WhatCanRequest{Caller: "a/web", Stale: true})
			return err
		},
	} {
		ctx := as(t.Context(), name)
		asked := 0
		var err error
		for ; err == nil && asked < 1000; asked++ {
			err = ask(ctx)
		}
		if st, _ := apierr.Status(err); st.Code() != codes.ResourceExhausted || asked < 10 {
			t.Errorf("%s, question %d: %v", name, asked, st)
		}
	}
	gone, cancel := context.WithCancel(as(t.Context(), "gone"))
	cancel()
	_, err := s.WhoCan(gone, &ztv1.WhoCanRequest{Request: "GET a/web /", Stale: true})
	if st, _ := apierr.Status(err); st.Code() != codes.Canceled {
		t.Errorf("a cancelled call: %v, want Canceled", st)
	}
}
