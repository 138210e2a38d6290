package activity

import (
	"context"
	"errors"
	"io/fs"
	"math/rand/v2"
	"os"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// If a call fails, the server may still have stored the report. The Recorder therefore sends the same report again, and
// the servers check whether any of them has it. While a server that may have it is unreachable, the report waits in its
// slot, and later reports use another slot.

const (
	slots            = 64
	maxReportRecords = 1000
	maxReportBytes   = 512 << 10

	reportInterval = time.Second
	maxReportPause = 10 * time.Second
	reportTimeout  = 30 * time.Second
	// lastTimeout is how long a stopping agent keeps sending.
	lastTimeout = 2 * time.Second
	// fileInterval is how often the time in Config.File advances.
	fileInterval = 10 * time.Second
	// confirmInterval is how often the servers learn that time.
	confirmInterval = time.Minute
)

// sender holds the state of the delivery.
type sender struct {
	mu        sync.Mutex                       // guards the fields below, and is held while reports are sent
	waiting   [slots]*ztv1.ReportPeopleRequest // nil for a free slot
	postponed [slots]bool                      // a server has postponed the report in the slot
	complete  time.Time                        // the servers have every entry that arrived before this time
	saved     time.Time                        // the value of complete in Config.File
	confirmed time.Time                        // the value of complete that the servers know
	failing   bool
	finished  bool // Envoy has stopped, and the servers have all of its entries
}

// resume reads the time of the previous agent's last complete delivery.
func (r *Recorder) resume() {
	r.sender.complete = r.started
	text, err := os.ReadFile(r.cfg.File)
	if err != nil {
		return
	}
	since, err := time.Parse(time.RFC3339Nano, string(text))
	if err != nil { // the agent stopped while it wrote the file
		since = r.started.Add(-time.Hour)
	}
	r.resumed, r.sender.complete, r.sender.saved = since, since, since
	r.start()
}

// Run delivers the records until shortly after ctx is canceled. Envoy's entries must be able to arrive when it is called.
func (r *Recorder) Run(ctx context.Context) error {
	// Even an orderly upgrade of the agent leaves a gap, because Envoy does not resend the entries that were in transit.
	if !r.resumed.IsZero() {
		r.Lost(r.resumed)
	}
	select {
	case <-r.active:
	case <-ctx.Done():
		return ctx.Err()
	}
	backoff := wait.Backoff{First: reportInterval, Max: maxReportPause, Jitter: 0.5}
	for {
		pause := reportInterval
		if r.deliver(ctx) && r.confirm(ctx) == nil {
			backoff.Reset()
		} else {
			pause = backoff.Next()
		}
		if err := wait.Sleep(ctx, pause); err != nil {
			r.briefly(context.WithoutCancel(ctx), func(ctx context.Context) { r.deliver(ctx) })
			return err
		}
	}
}

// Finish delivers the last records after Envoy has stopped. If that succeeds, neither the next agent nor the removal of
// the instance causes a gap.
func (r *Recorder) Finish(ctx context.Context) {
	r.briefly(ctx, func(ctx context.Context) {
		if !r.deliver(ctx) {
			return
		}
		r.sender.mu.Lock()
		err := os.Remove(r.cfg.File)
		r.sender.finished, r.sender.confirmed = err == nil || errors.Is(err, fs.ErrNotExist), time.Time{}
		r.sender.mu.Unlock()
		_ = r.confirm(ctx) // a failure causes at most a gap without any loss
	})
}

// briefly runs the last task of a stopping agent at a gateway, and waits for at most lastTimeout.
func (r *Recorder) briefly(ctx context.Context, task func(context.Context)) {
	select {
	case <-r.active:
	default:
		return
	}
	ctx, cancel := context.WithTimeout(ctx, lastTimeout)
	go func() { // the task may have to wait for a call of Run
		defer cancel()
		task(ctx)
	}()
	<-ctx.Done()
}

// confirm tells the servers until when they have all records, unless it has recently done so. They need that time to
// report a gap if the instance is lost.
func (r *Recorder) confirm(ctx context.Context) error {
	s := &r.sender
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.complete.Sub(s.confirmed) < confirmInterval {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, reportTimeout)
	defer cancel()
	err := r.cfg.Call(ctx, func(ctx context.Context, c ztv1.NodeServiceClient) error {
		_, err := c.ReportPeople(ctx, &ztv1.ReportPeopleRequest{Id: 1, CompleteUntil: timestamppb.New(s.complete), Stopped: s.finished})
		return err
	})
	if err == nil {
		s.confirmed = s.complete
	}
	return err
}

// deliver sends the waiting reports and the buffers, and reports whether the servers then have all records.
func (r *Recorder) deliver(ctx context.Context) bool {
	s := &r.sender
	s.mu.Lock()
	defer s.mu.Unlock()
	r.save()
	began := r.cfg.Now()
	emptied, err := r.sendAll(ctx)
	if err != nil && !s.failing && ctx.Err() == nil {
		r.cfg.Logger.Warn("the records of people wait in memory until a server accepts them", "error", err)
	}
	s.failing = err != nil
	if !emptied || slices.ContainsFunc(s.waiting[:], func(req *ztv1.ReportPeopleRequest) bool { return req != nil }) {
		return false
	}
	s.complete = began
	return true
}

// sendAll reports whether it has moved all records out of the buffers. The caller must hold r.sender.mu.
//
// A failed report goes first, so that an outage occupies only one slot. The postponed reports go last, so that they
// delay no others.
func (r *Recorder) sendAll(ctx context.Context) (emptied bool, err error) {
	postponed := r.sender.postponed
	repeat := func(wanted bool) error {
		for slot, req := range r.sender.waiting {
			if req != nil && postponed[slot] == wanted {
				if err := r.send(ctx, req); err != nil {
					return err
				}
			}
		}
		return nil
	}
	if err := repeat(false); err != nil {
		return false, err
	}
	if emptied, err = r.sendBuffers(ctx); err != nil {
		return false, err
	}
	return emptied, repeat(true)
}

// sendBuffers sends new reports until the buffers are empty or no slot is free. The caller must hold r.sender.mu.
func (r *Recorder) sendBuffers(ctx context.Context) (emptied bool, err error) {
	waiting := r.sender.waiting[:]
	for !emptied && err == nil {
		slot := slices.Index(waiting, nil)
		if slot < 0 {
			return false, nil
		}
		req := &ztv1.ReportPeopleRequest{Slot: uint32(slot), Id: rand.Uint64() | 1}
		r.mu.Lock()
		req.Records, req.Gaps = append(r.logins.take(), r.bearers.take()...), r.gaps.take()
		emptied = r.logins.bytes+r.bearers.bytes == 0
		r.mu.Unlock()
		if len(req.Records)+len(req.Gaps) > 0 {
			waiting[slot] = req
			err = r.send(ctx, req)
		}
	}
	return emptied, err
}

// send frees the slot of a report if a server stores it. The caller must hold r.sender.mu.
func (r *Recorder) send(ctx context.Context, req *ztv1.ReportPeopleRequest) error {
	ctx, cancel := context.WithTimeout(ctx, reportTimeout)
	defer cancel()
	return r.cfg.Call(ctx, func(ctx context.Context, c ztv1.NodeServiceClient) error {
		var server peer.Peer // stays empty if the request has not left this process
		resp, err := c.ReportPeople(ctx, req, grpc.Peer(&server))
		if err != nil {
			req.Resent = req.Resent || server.Addr != nil && !isRejection(err)
			return err
		}
		if r.sender.postponed[req.Slot] = resp.Postponed; !resp.Postponed {
			r.sender.waiting[req.Slot] = nil
		}
		return nil
	})
}

// isRejection reports whether an error proves that the server has not stored the report.
func isRejection(err error) bool {
	s := status.Convert(err)
	return s.Code() == codes.Unimplemented || s.Code() == codes.ResourceExhausted || slices.ContainsFunc(s.Details(), func(detail any) bool {
		_, unchanged := detail.(*ztv1.NothingChanged)
		return unchanged
	})
}

// save updates Config.File. After a failure, the next call tries again. The caller must hold r.sender.mu.
func (r *Recorder) save() {
	s := &r.sender
	if !s.finished && s.complete.Sub(s.saved) >= fileInterval && os.WriteFile(r.cfg.File, []byte(s.complete.Format(time.RFC3339Nano)), 0o600) == nil {
		s.saved = s.complete
	}
}
