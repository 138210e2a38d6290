package workloadapi

import (
	"context"
	"fmt"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/proto/spiffe/workload"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestJWTDuringOutage checks when an application receives a cached JWT-SVID, and how long it waits on the fake
// clock. The JWTs are valid for one minute.
func TestJWTDuringOutage(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		issued, failure := 0, codes.OK // DeadlineExceeded stands for servers that never respond
		s := New(Config{
			Logger: slog.New(slog.DiscardHandler), Now: time.Now,
			IssueJWT: func(ctx context.Context, _ *ztv1.IssueJWTRequest) (*ztv1.IssueJWTResponse, error) {
				code := failure
				if code == codes.DeadlineExceeded {
					<-ctx.Done()
				}
				if code != codes.OK {
					return nil, status.Error(code, "failed")
				}
				issued++
				return &ztv1.IssueJWTResponse{Token: fmt.Sprint("jwt-", issued), NotAfter: timestamppb.New(time.Now().Add(time.Minute))}, nil
			},
		})
		for _, step := range []struct {
			name     string
			after    time.Duration
			failure  codes.Code
			withhold bool
			audience string
			want     string
			waits    time.Duration
		}{
			{name: "the first request", audience: "a", want: "jwt-1"},
			{name: "the second half of the lifetime", after: 31 * time.Second, audience: "a", want: "jwt-2"},
			{name: "an outage", after: 31 * time.Second, failure: codes.Unavailable, audience: "a", want: "jwt-2"},
			{name: "a new audience during the outage", failure: codes.Unavailable, audience: "b", want: "Unavailable"},
			{name: "a rate limit", failure: codes.ResourceExhausted, audience: "a", want: "jwt-2"},
			{name: "silent servers", failure: codes.DeadlineExceeded, audience: "a", want: "jwt-2", waits: jwtPatience},
			{name: "silent servers again", failure: codes.DeadlineExceeded, audience: "a", want: "jwt-2"},
			{name: "an expired JWT", after: 29 * time.Second, failure: codes.Unavailable, audience: "a", want: "Unavailable"},
			{name: "the end of the outage", audience: "a", want: "jwt-3"},
			{name: "a Block", failure: codes.PermissionDenied, audience: "b", want: "PermissionDenied"},
			{name: "an outage after the Block", failure: codes.Unavailable, audience: "a", want: "Unavailable"},
			{name: "the end of the Block", audience: "a", want: "jwt-4"},
			{name: "an outage while credentials are withheld", withhold: true, failure: codes.Unavailable, audience: "a", want: "PermissionDenied"},
		} {
			time.Sleep(step.after)
			synctest.Wait()
			if failure = step.failure; step.withhold {
				s.Withhold(status.Error(codes.PermissionDenied, "blocked"))
			}
			began := time.Now()
			resp, err := s.FetchJWTSVID(t.Context(), &workload.JWTSVIDRequest{Audience: []string{step.audience}})
			got := status.Code(err).String()
			if err == nil {
				got = resp.Svids[0].Svid
			}
			if waited := time.Since(began); got != step.want || waited != step.waits {
				t.Errorf("%s: got %s after %v, want %s after %v", step.name, got, waited, step.want, step.waits)
			}
		}
	})
}
