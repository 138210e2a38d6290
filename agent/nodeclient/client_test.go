package nodeclient

import (
	"context"
	"errors"
	"testing"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestRetryOrRefusal checks that a client honors a busy server's retry delay, up to one minute, and gives up
// only if the server rejects the request.
func TestRetryOrRefusal(t *testing.T) {
	full := status.New(codes.ResourceExhausted, "too many instances enrol now")
	busy := func(delay time.Duration) error {
		s, err := full.WithDetails(&errdetails.RetryInfo{RetryDelay: durationpb.New(delay)})
		if err != nil {
			t.Fatal(err)
		}
		return s.Err()
	}
	for _, tt := range []struct {
		err     error
		delay   time.Duration
		refusal bool
	}{
		{busy(2 * time.Second), 2 * time.Second, false},
		{busy(time.Hour), time.Minute, false},
		{full.Err(), 0, false},
		{status.Error(codes.Unavailable, "no leader"), 0, false},
		{status.Error(codes.DeadlineExceeded, ""), 0, false},
		{status.Error(codes.PermissionDenied, "token refused"), 0, true},
	} {
		if delay, refusal := requestedDelay(tt.err), isRejection(status.Code(tt.err)); delay != tt.delay || refusal != tt.refusal {
			t.Errorf("%v: got delay %v and refusal %v, want %v and %v", tt.err, delay, refusal, tt.delay, tt.refusal)
		}
	}
}

// TestRetryWithoutServers checks that Retry returns an error if the server list is empty.
func TestRetryWithoutServers(t *testing.T) {
	err := new(Client).Retry(t.Context(), nil, func(context.Context, ztv1.NodeServiceClient) error { return nil })
	if _, refused := errors.AsType[*RefusedError](err); !refused {
		t.Errorf("got %v, want a refusal", err)
	}
}
