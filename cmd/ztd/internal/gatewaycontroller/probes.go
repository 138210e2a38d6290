package gatewaycontroller

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"slices"
	"sync"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/tools/cache"
)

// serveProbes responds to the kubelet's probes until ctx is done. Liveness does not depend on the API server, whose failure
// no restart would repair.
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
	mux.HandleFunc("GET /readyz", c.serveReadiness)
	s := &http.Server{Handler: mux, ReadTimeout: 10 * time.Second}
	context.AfterFunc(ctx, func() { _ = s.Close() })
	running.Go(func() { _ = s.Serve(l) }) // after a failure, the liveness probe restarts the controller
	return nil
}

// serveReadiness reports whether the workers can start, and whether the API server still responds to the controller.
func (c *controller) serveReadiness(w http.ResponseWriter, r *http.Request) {
	c.probing.Lock() // any pod can call the port, and must not use up the controller's share of the API server
	defer c.probing.Unlock()
	if slices.ContainsFunc(c.required, func(synced cache.InformerSynced) bool { return !synced() }) {
		http.Error(w, "the controller has not read the Gateway API objects yet; see its log", http.StatusServiceUnavailable)
	} else if _, err := c.client.Resource(resources["GatewayClass"]).List(r.Context(), metav1.ListOptions{Limit: 1}); err != nil {
		http.Error(w, "the controller cannot list GatewayClasses; check the API server and the ClusterRole "+manager, http.StatusServiceUnavailable)
	}
}
