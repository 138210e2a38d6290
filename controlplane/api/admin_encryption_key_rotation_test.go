package api

import (
	"context"
	"log/slog"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// refusedKeys is a Keys implementation in which every other server rejects a new key.
type refusedKeys struct {
	Keys
	code codes.Code
}

func (k refusedKeys) Hand(context.Context, string, string) (*ztv1.ServerKeys, error) {
	return nil, status.Error(k.code, "refused")
}

// TestRotationDuringElection checks that clients may retry a key rotation that failed only because a server
// did not recognize the current leader.
func TestRotationDuringElection(t *testing.T) {
	t.Parallel()
	for refusal, want := range map[codes.Code]codes.Code{
		codes.PermissionDenied:   codes.Unavailable,
		codes.FailedPrecondition: codes.FailedPrecondition,
	} {
		s := newServer(newFakeLog(t))
		s.cfg.Keys, s.cfg.Logger = refusedKeys{code: refusal}, slog.New(slog.DiscardHandler)
		if got, _ := apierr.Status(s.distributeKey(t.Context(), "k2", []*ztv1.ServerKeys{{Server: "other"}})); got.Code() != want {
			t.Errorf("a server answers %v, and the leader %v; want %v", refusal, got, want)
		}
	}
}
