package logins

import (
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

type noPeers struct{ Peers }

func (noPeers) Addresses() map[string]string { return nil }

// TestWaitForLoginInProgress checks which logins postpone the end of a session whose refresh token was rejected.
func TestWaitForLoginInProgress(t *testing.T) {
	for name, test := range map[string]struct {
		gateway         string
		waited          time.Duration
		completed, want bool
	}{
		"login began before the rejection": {gateway: "edge/public", want: true},
		"login began after the rejection":  {gateway: "edge/public", waited: time.Hour},
		"login has completed":              {gateway: "edge/public", completed: true},
		"login at another gateway":         {gateway: "edge/other"},
	} {
		ready := make(chan struct{})
		close(ready)
		m := New(Config{Ready: ready, Dir: t.TempDir(), State: state.New, Peers: noPeers{}, Metrics: prometheus.NewRegistry()})
		if done := m.redeeming.begin(test.gateway); test.completed {
			done()
		}
		e := entry{Session: &edgev1.Session{Gateway: "edge/public"}}
		if got := m.askHolder(t.Context(), state.New(), e, verdict{end: "rejected"}, true, test.waited); got.waits() != test.want || (got.end == "") != test.want {
			t.Errorf("%s: got %+v, want waiting=%t", name, got, test.want)
		}
	}
}
