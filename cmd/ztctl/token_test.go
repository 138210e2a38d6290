package main

import (
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/protoadapt"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func TestCreateTokenAsksAgainWithTheSameKey(t *testing.T) {
	f := &flaky{errs: []error{status.Error(codes.Unavailable, "going away")}}
	code, _, stderr := runFlaky(t, f, "token", "create", "--server")
	if code != app.ExitOK || f.tokens != 2 || len(f.keys[0]) != 32 || f.keys[0] != f.keys[1] {
		t.Fatalf("exit %d after %d calls with %q\n%s", code, f.tokens, f.keys, stderr)
	}
}

// TestNoLeaderIsNoUnknownOutcome checks that the outcome is not reported as unknown if the server responds
// that it changed nothing.
func TestNoLeaderIsNoUnknownOutcome(t *testing.T) {
	none := must(status.New(codes.Unavailable, "no leader").WithDetails(protoadapt.MessageV1Of(&ztv1.NothingChanged{}))).Err()
	f := &flaky{errs: slices.Repeat([]error{none}, 1000)}
	code, _, stderr := runFlaky(t, f, "token", "create", "--server", "--request-timeout", "2s")
	if code != app.ExitError || strings.Contains(stderr, "not known") || len(slices.Compact(f.keys)) != 1 {
		t.Fatalf("exit %d\n%s", code, stderr)
	}
	f.errs = append([]error{status.Error(codes.Unavailable, "going away")}, slices.Repeat([]error{none}, 1000)...)
	if code, _, stderr = runFlaky(t, f, "token", "create", "--server", "--request-timeout", "2s"); code != app.ExitUnknown {
		t.Fatalf("after an answer that was lost, exit %d\n%s", code, stderr)
	}
}
