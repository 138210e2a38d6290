//go:build linux

package memory

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"syscall"
	"testing"

	"github.com/ztmesh/ztmesh/xds"
)

func TestConnectionLimit(t *testing.T) {
	for _, tt := range []struct {
		limit, percent uint64
		want           string
	}{
		{50, 89, ""},
		{50, 90, xds.TerminateCrowded(crowdShare, 5)},
		{1000, 90, ""}, // this process has too few files for the gauge to be read
	} {
		var got string
		g := &Guard{
			Limit: 1 << 30, MaxConnections: tt.limit, PID: os.Getpid, Logger: slog.New(slog.DiscardHandler),
			Admin: func(context.Context, string) ([]byte, error) {
				return fmt.Appendf(nil, "%s: %d\n", xds.ConnectionPressure, tt.percent), nil
			},
			Reset: func(_ context.Context, selection string) (int, error) { got = selection; return 1, nil },
		}
		if g.thinCrowds(t.Context(), 0); got != tt.want {
			t.Errorf("at %d%% of %d connections, the guard reset %q, want %q", tt.percent, tt.limit, got, tt.want)
		}
	}
}

func TestFewOpenFiles(t *testing.T) {
	var before syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &before); err != nil {
		t.Fatal(err)
	}
	if err := syscall.Setrlimit(syscall.RLIMIT_NOFILE, &syscall.Rlimit{Cur: 60, Max: before.Max}); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = syscall.Setrlimit(syscall.RLIMIT_NOFILE, &before) })
	var got string
	g := &Guard{
		Limit: 1 << 30, MaxConnections: 1000, PID: os.Getpid, Logger: slog.New(slog.DiscardHandler),
		Admin: func(context.Context, string) ([]byte, error) { return []byte(xds.ConnectionPressure + ": 6\n"), nil },
		Reset: func(_ context.Context, selection string) (int, error) { got = selection; return 1, nil },
	}
	if g.thinCrowds(t.Context(), 0); got != xds.TerminateCrowded(crowdShare, 6) {
		t.Errorf("with all of 60 files in use, the guard reset %q, want each address to keep 6 connections", got)
	}
}
