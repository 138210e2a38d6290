package pod_test

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ztmesh/ztmesh/agent/pod"
)

func TestIdleHandler(t *testing.T) {
	for _, c := range []struct {
		name, seconds  string
		callsFor, want time.Duration
		err            error
		status         int
	}{
		{"no calls", "10", 0, pod.Notice, nil, http.StatusOK},
		{"late callers", "10", 5 * time.Second, 5*time.Second + pod.Notice, nil, http.StatusOK},
		{"endless calls", "4", time.Hour, 4 * time.Second, nil, http.StatusOK},
		{"excessive delay", "600", time.Hour, pod.MaxIdleWait, nil, http.StatusOK},
		{"Envoy is down", "10", time.Hour, pod.Notice, errors.New("down"), http.StatusOK},
		{"invalid delay", "soon", 0, 0, nil, http.StatusBadRequest},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				start, mux, response := time.Now(), http.NewServeMux(), httptest.NewRecorder()
				mux.Handle(pod.IdlePath+"{seconds}", pod.IdleHandler(func(context.Context) (uint64, error) {
					return uint64(min(time.Since(start), c.callsFor)), c.err
				}))
				mux.ServeHTTP(response, httptest.NewRequestWithContext(t.Context(), http.MethodGet, pod.IdlePath+c.seconds, nil))
				if got := time.Since(start); got != c.want || response.Code != c.status {
					t.Errorf("got status %d after %s, want %d after %s", response.Code, got, c.status, c.want)
				}
			})
		})
	}
}
