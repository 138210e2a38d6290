// Package catchup brings a server's state up to date before the server rejects a credential.
//
// The leader returns a new credential as soon as it has applied the entry that registers the credential. The
// client can then reach a follower before that entry does. Agents and ztctl treat a rejection as final, so a
// server must apply all entries that were committed before the call, and only then reject the credential. This
// also applies to the leader, because it may have lost its leadership without noticing.
package catchup

import (
	"context"
	"errors"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	// timeout limits one catch-up. A caller waits at most twice as long, because it may first have to wait for
	// a catch-up that began before it arrived.
	timeout = 3 * time.Second
	// queryInterval and queryBurst limit the queries that a flood of invalid credentials causes at the leader.
	queryInterval = 50 * time.Millisecond
	queryBurst    = 10
	// appliedPoll is the interval at which a follower checks whether it has reached the leader's index.
	appliedPoll = 5 * time.Millisecond
)

// barrierHeader asks the receiver of a GetReport call to confirm with a quorum that it is the leader, and to
// apply all committed entries before it responds. Servers of earlier releases ignore the header, and report
// their current state.
const barrierHeader = "zt-barrier"

// WantsBarrier reports whether an incoming GetReport call comes from a follower that is catching up.
func WantsBarrier(ctx context.Context) bool {
	return len(metadata.ValueFromIncomingContext(ctx, barrierHeader)) > 0
}

// ErrBehind is returned if this server's state does not accept a credential, but may be out of date. The code
// Unavailable makes clients try another server. PermissionDenied would make an agent discard its secrets and
// enroll again.
var ErrBehind = apierr.WithDetail(codes.Unavailable, "this server cannot verify the caller's access, because it has no leader or "+
	"cannot catch up with the leader; try another server, or try again later; nothing was changed", &ztv1.NothingChanged{})

// Config configures a Follower.
type Config struct {
	IsLeader   func() bool
	Barrier    func(context.Context) error // confirms with a quorum that this server is the leader and is up to date
	LeaderConn func() (grpc.ClientConnInterface, error)
	Applied    func() uint64 // returns the index of this server's state
}

// Follower catches up with the leader on behalf of concurrent callers.
type Follower struct {
	cfg      Config
	barriers Barriers
	queries  *rate.Limiter
}

// New returns a Follower.
func New(cfg Config) *Follower {
	return &Follower{cfg: cfg, queries: rate.NewLimiter(rate.Every(queryInterval), queryBurst)}
}

// Check calls the "accepted" function, which must check a credential against this server's current state. If
// the function returns false, Check catches up and calls it again.
//
// Check returns nil if the function's last result is final, whether that result is true or false. Otherwise,
// it returns ErrBehind.
func (f *Follower) Check(ctx context.Context, accepted func() bool) error {
	if accepted() {
		return nil
	}
	err := f.barriers.Wait(ctx, f.catchUp)
	if accepted() || err == nil {
		return nil
	}
	return ErrBehind
}

// catchUp waits until this server has applied every entry that the leader has applied. It takes no context,
// because one caller's cancellation must not affect the others.
func (f *Follower) catchUp() error {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	if f.cfg.IsLeader() {
		return f.cfg.Barrier(ctx)
	}
	conn, err := f.cfg.LeaderConn()
	if err != nil {
		return err
	}
	if err := f.queries.Wait(ctx); err != nil {
		return err
	}
	leader, err := ztv1.NewPeerServiceClient(conn).GetReport(metadata.AppendToOutgoingContext(ctx, barrierHeader, "1"), &ztv1.GetReportRequest{})
	if err != nil {
		return err
	}
	if leader.Leader != leader.Server {
		return errors.New("the leader has changed")
	}
	for f.cfg.Applied() < leader.AppliedIndex {
		if err := wait.Sleep(ctx, appliedPoll); err != nil {
			return err
		}
	}
	return nil
}
