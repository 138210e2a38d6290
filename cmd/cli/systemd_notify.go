package cli

import (
	"context"
	"log/slog"

	"github.com/coreos/go-systemd/v22/daemon"

	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// Serve calls the run function and returns its error. If the program runs as a systemd service with
// Type=notify, Serve also notifies systemd. It sends READY=1 when the ready channel is closed, and STOPPING=1
// when ctx is canceled.
func Serve(ctx context.Context, ready <-chan struct{}, log *slog.Logger, run func(context.Context) error) error {
	notify := func(state string) {
		if _, err := daemon.SdNotify(false, state); err != nil {
			log.Warn("systemd not notified", "state", state, "error", err)
		}
	}
	running, ended := context.WithCancel(ctx)
	notified := make(chan struct{})
	go func() {
		defer close(notified)
		if wait.For(running, ready) == nil {
			notify(daemon.SdNotifyReady)
		}
		<-running.Done()
		if ctx.Err() != nil { // if ctx is not canceled, the run function has failed, and the caller may retry it
			notify(daemon.SdNotifyStopping)
		}
	}()
	err := run(ctx)
	ended()
	<-notified
	return err
}
