package gatewaycontroller

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"sync"
	"time"
)

// serveProbes responds to the kubelet's probes until ctx is done. The controller is ready once its workers can start.
func (c *controller) serveProbes(ctx context.Context, running *sync.WaitGroup) error {
	if c.ProbeListen == "" {
		return nil
	}
	l, err := new(net.ListenConfig).Listen(ctx, "tcp", c.ProbeListen)
	if err != nil {
		return fmt.Errorf("--probe-listen: %w", err)
	}
	mux := http.NewServeMux()
	mux.HandleFunc("GET /healthz", func(http.ResponseWriter, *http.Request) {})
	mux.HandleFunc("GET /readyz", func(w http.ResponseWriter, _ *http.Request) {
		for _, synced := range c.required {
			if !synced() {
				http.Error(w, "the controller has not read the Gateway API objects yet; see its log", http.StatusServiceUnavailable)
				return
			}
		}
	})
	s := &http.Server{Handler: mux, ReadTimeout: 10 * time.Second}
	context.AfterFunc(ctx, func() { _ = s.Close() })
	running.Go(func() { _ = s.Serve(l) }) // after a failure, the liveness probe restarts the controller
	return nil
}
