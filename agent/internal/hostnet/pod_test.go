//go:build linux

package hostnet

import (
	"log/slog"
	"net"
	"strings"
	"testing"
)

// TestDetectSocketLoadBalancing uses a replacement that needs no privileges. Linux connects a socket to 127.0.0.1 if
// the socket asks for 0.0.0.0.
func TestDetectSocketLoadBalancing(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	_, port, _ := net.SplitHostPort(l.Addr().String())
	t.Setenv("KUBERNETES_SERVICE_PORT", port)
	for host, want := range map[string]bool{"0.0.0.0": true, "127.0.0.1": false, "api.example": false, "::1": false, "": false} {
		t.Setenv("KUBERNETES_SERVICE_HOST", host)
		var log strings.Builder
		got := detectSocketLoadBalancing(slog.New(slog.NewTextHandler(&log, nil)))
		if got != want || strings.Contains(log.String(), "socketLB.hostNamespaceOnly=true") != want {
			t.Errorf("%q: got %t, want %t; log: %s", host, got, want, &log)
		}
	}
}
