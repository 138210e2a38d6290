package cli_test

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"path/filepath"
	"slices"
	"testing"

	"github.com/ztmesh/ztmesh/cmd/cli"
)

func TestServe(t *testing.T) {
	failure := errors.New("disk full")
	tests := []struct {
		name    string
		run     func(become, stop func()) error
		want    []string
		wantErr error
	}{
		{"ready, then stopped", func(become, stop func()) error { become(); stop(); return nil }, []string{"READY=1", "STOPPING=1"}, nil},
		{"stopped before it is ready", func(_, stop func()) error { stop(); return nil }, []string{"STOPPING=1"}, nil},
		{"ready, then failed", func(become, _ func()) error { become(); return failure }, []string{"READY=1"}, failure},
		{"failed", func(_, _ func()) error { return failure }, nil, failure},
	}
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			socket := filepath.Join(t.TempDir(), "notify")
			conn, err := net.ListenUnixgram("unixgram", &net.UnixAddr{Name: socket, Net: "unixgram"})
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()
			t.Setenv("NOTIFY_SOCKET", socket)
			ctx, stop := context.WithCancel(t.Context())
			defer stop()
			ready := make(chan struct{})
			var got []string
			read := func() {
				message := make([]byte, 100)
				n, err := conn.Read(message)
				if err != nil {
					t.Error(err)
				}
				got = append(got, string(message[:n]))
			}
			err = cli.Serve(ctx, ready, slog.New(slog.DiscardHandler), func(context.Context) error {
				return test.run(func() { close(ready); read() }, stop)
			})
			if !errors.Is(err, test.wantErr) {
				t.Errorf("error %v, not %v", err, test.wantErr)
			}
			if len(got) < len(test.want) {
				read()
			}
			if !slices.Equal(got, test.want) {
				t.Errorf("systemd received %q, want %q", got, test.want)
			}
		})
	}
}
