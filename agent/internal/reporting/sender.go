// Package reporting receives the traffic counts of an agent's Envoy and delivers each count to exactly one server.
//
// Servers do not share their counts, so only the server that has counted a report can recognize a repetition. A report
// that was sent but not acknowledged is therefore repeated only to the same server, while all other counts fail over.
package reporting

import (
	"cmp"
	"context"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
)

const (
	// The pause after a server's failure is measured in report intervals. It doubles up to maxPause. A server that is
	// too old for reports gets outdatedPause. A pause ends early when the agent connects to the server.
	maxPause      = 6
	outdatedPause = 60
	// maxUncertain is how long a report waits for the unreachable server that may have counted it. Another server then
	// receives the counts, because the first server rarely fails between counting and acknowledging.
	maxUncertain = 15 * time.Minute
)

// Config configures a Reporter. All fields except Interval and Checkpoint are required.
type Config struct {
	// Servers returns the addresses of the servers, best first.
	Servers func() []string
	// Connect opens a connection to a server for the duration of the use function.
	Connect  func(ctx context.Context, server string, use func(context.Context, grpc.ClientConnInterface) error) error
	Interval time.Duration // default: trafficstats.ReportInterval
	// Checkpoint is called before and after each attempt to send a report. It must store the Snapshot before it returns,
	// so that an agent that restores the snapshot sends no count to a second server.
	Checkpoint func()
	Logger     *slog.Logger
	Now        func() time.Time
}

// A Reporter sends traffic counts to the servers. Its methods are safe for concurrent use.
type Reporter struct {
	cfg     Config
	backlog *backlog
	shared  atomic.Pointer[link] // the agent's lasting connection, or nil

	sending sync.Mutex // guards the following fields, and the streams of all links
	current *link      // the value of the shared field in the latest round
	pauses  map[string]pause
}

// A pause keeps the Reporter from contacting a server that has failed.
type pause struct {
	length, left int // in report intervals
}

// New returns a Reporter. It sends nothing until Run or Flush is called.
func New(cfg Config) *Reporter {
	cfg.Interval = cmp.Or(cfg.Interval, trafficstats.ReportInterval)
	if cfg.Checkpoint == nil {
		cfg.Checkpoint = func() {}
	}
	return &Reporter{cfg: cfg, backlog: &backlog{period: cfg.Interval, epoch: max(1, rand.Uint64())}, pauses: map[string]pause{}}
}

// Add queues the counts of a flush.
func (r *Reporter) Add(f trafficstats.Flush) { r.backlog.add(r.cfg.Now(), f.Samples, f.Dropped) }

// Status describes the counts that have not reached a server.
func (r *Reporter) Status() Status { return r.backlog.status(r.cfg.Now()) }

// Connected lets the Reporter use an existing connection to a server until the returned function is called.
func (r *Reporter) Connected(server string, conn grpc.ClientConnInterface) (end func()) {
	l := &link{server: server, conn: conn}
	r.shared.Store(l)
	return func() { r.shared.CompareAndSwap(l, nil) }
}

// Run sends the queued counts periodically until ctx is canceled. The delays are randomized, so that agents that start
// together do not report together.
func (r *Reporter) Run(ctx context.Context) error {
	delay := wait.Jitter(r.cfg.Interval, 1)
	for wait.Sleep(ctx, delay) == nil {
		r.round(ctx)
		delay = wait.Jitter(r.backlog.interval(), 0.1)
	}
	return nil
}

// Flush makes a last attempt to send all queued counts, also to servers that have failed recently. Call it after the
// context of Run has been canceled.
func (r *Reporter) Flush(ctx context.Context) {
	r.sending.Lock()
	clear(r.pauses)
	r.shared.Store(nil) // the connection is about to close
	r.sending.Unlock()
	r.round(ctx)
}

// round sends the new counts to the first server that accepts them, and then repeats the unacknowledged reports.
func (r *Reporter) round(ctx context.Context) {
	r.sending.Lock()
	defer r.sending.Unlock()
	r.updatePauses()
	if r.backlog.hasBatches() {
		servers := r.cfg.Servers()
		if r.current != nil {
			servers = slices.Concat([]string{r.current.server}, servers)
		}
		for _, server := range servers {
			if r.try(ctx, server) {
				break
			}
		}
	}
	for _, rep := range r.backlog.assigned() {
		if r.try(ctx, rep.server) || ctx.Err() != nil {
			continue
		}
		if r.current != nil && r.current.server != rep.server && r.cfg.Now().Sub(rep.uncertainSince) > maxUncertain &&
			slices.Contains(r.backlog.assigned(), rep) {
			r.backlog.release(rep)
		}
	}
}

// updatePauses starts a new round. It shortens all pauses, and ends the pause of a newly connected server.
func (r *Reporter) updatePauses() {
	for server, p := range r.pauses {
		r.pauses[server] = pause{p.length, max(0, p.left-1)}
	}
	if l := r.shared.Load(); l != r.current {
		if r.current != nil {
			r.current.close()
		}
		if r.current = l; l != nil {
			delete(r.pauses, l.server)
		}
	}
}

// try sends a server all counts that it may receive, and reports whether it has acknowledged them.
func (r *Reporter) try(ctx context.Context, server string) bool {
	if r.pauses[server].left > 0 || ctx.Err() != nil {
		return false
	}
	var err error
	if r.current != nil && r.current.server == server {
		err = r.deliver(ctx, r.current)
	} else {
		err = r.cfg.Connect(ctx, server, func(ctx context.Context, conn grpc.ClientConnInterface) error {
			l := &link{server: server, conn: conn}
			defer l.close()
			return r.deliver(ctx, l)
		})
	}
	if err == nil {
		delete(r.pauses, server)
		return true
	}
	length := min(max(1, 2*r.pauses[server].length), maxPause)
	if status.Code(err) == codes.Unimplemented {
		length = outdatedPause
	}
	r.pauses[server] = pause{length, length}
	r.cfg.Logger.Debug("the server did not accept the traffic report", "server", server, "error", err)
	return false
}

// deliver sends reports over a link until none is left for its server.
func (r *Reporter) deliver(ctx context.Context, l *link) error {
	defer r.cfg.Checkpoint()
	for {
		rep := r.backlog.next(l.server, r.cfg.Now())
		if rep == nil {
			return nil
		}
		r.cfg.Checkpoint()
		sent, err := l.exchange(ctx, rep.request)
		switch {
		case err == nil:
			r.backlog.remove(rep)
			r.backlog.setInterval(max(r.cfg.Interval, min(l.interval, trafficstats.MaxReportInterval)))
			continue
		case status.Code(err) == codes.InvalidArgument:
			r.cfg.Logger.Warn("the server rejected a traffic report, so its counts are lost", "server", l.server, "error", err)
			r.backlog.discard(rep, r.cfg.Now())
		case !rep.uncertainSince.IsZero(): // an earlier attempt may have been counted
		case sent && !isRejection(err):
			rep.uncertainSince = r.cfg.Now()
		default:
			r.backlog.release(rep)
		}
		return err
	}
}

// isRejection reports whether an error shows that the server has not counted the report.
func isRejection(err error) bool {
	return slices.Contains([]codes.Code{
		codes.Unimplemented, codes.Unauthenticated, codes.PermissionDenied, codes.NotFound, codes.FailedPrecondition, codes.ResourceExhausted,
	}, status.Code(err))
}
