package agent_test

import (
	"fmt"
	"net/http"
	"path/filepath"
	"strconv"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/xds"
)

// shares sends requests to a port of orders, and returns how many of them each instance has passed to its application.
func (w *networkWorld) shares(from *running, port, user string, requests int) (got [2]uint64, err error) {
	count := func() (n [2]uint64) {
		for i, r := range w.orders { // Envoy has no statistic before the first request
			n[i], _ = envoy.NewAdmin(filepath.Join(r.cfg.DataDir, "envoy-admin.sock")).Stat(w.t.Context(), "cluster."+xds.AppCluster(port)+".upstream_rq_total")
		}
		return n
	}
	before := count()
	for range requests {
		req, _ := http.NewRequestWithContext(w.t.Context(), http.MethodPost, "http://"+from.cfg.EgressAddress+":15001/", nil)
		req.Host, req.Close = port+".orders.shop.mesh", true
		req.Header.Set("X-User", user)
		resp, err := http.DefaultClient.Do(req)
		if err != nil {
			return got, err
		}
		if resp.Body.Close(); resp.StatusCode != http.StatusOK {
			return got, fmt.Errorf("status %d", resp.StatusCode)
		}
	}
	after := count()
	return [2]uint64{after[0] - before[0], after[1] - before[1]}, nil
}

func (w *networkWorld) checkWeights() {
	w.until("calls follow the weights", func() error { // an instance may still be waiting for its first health check
		if got, err := w.shares(w.web, "http", "", 100); err != nil || got[0] < 20 || got[0] > 30 {
			return fmt.Errorf("the instances received %v of 100 requests (error %v), want about 25 and 75", got, err)
		}
		return nil
	})
}

// checkHeaderAffinity compares the choices of web with those of a caller that dials the instances directly.
func (w *networkWorld) checkHeaderAffinity() {
	neighbor := w.run("shop/neighbor", func(c *agent.Config) { c.Address, c.Servers = w.hosts[0], []string{w.gateways[0] + ":7401"} })
	w.until("both networks choose the same instance for each user", func() error {
		chosen := map[[2]uint64]bool{}
		for user := 0; user < 12 || len(chosen) < 2 && user < 100; user++ {
			remote, err := w.shares(w.web, "hashed", strconv.Itoa(user), 2)
			local, localErr := w.shares(neighbor, "hashed", strconv.Itoa(user), 2)
			if chosen[remote] = true; err != nil || localErr != nil || remote != local || max(remote[0], remote[1]) != 2 {
				return fmt.Errorf("user %d: the instances received %v through the gateway (error %v), and %v directly (error %v)", user, remote, err, local, localErr)
			}
		}
		if len(chosen) < 2 {
			return fmt.Errorf("one instance serves all users: %v", chosen)
		}
		return nil
	})
}
