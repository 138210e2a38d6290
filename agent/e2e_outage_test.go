package agent_test

import (
	"errors"
	"fmt"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestOutageBudget stops all servers and checks that new connections succeed until the time predicted by
// GetBudget, and fail afterward. The caller has an agent and the callee does not. The test verifies property
// P6 in docs/development/testing.md.
func TestOutageBudget(t *testing.T) {
	t.Parallel()
	var connect func() error
	var predicted [2]time.Time
	for attempt, holds := 1, false; !holds; attempt++ {
		if attempt > 5 {
			t.Fatal("the certificates in use never end when GetBudget has predicted")
		}
		connect, predicted, holds = beginOutage(t)
	}
	first := predicted[0]
	if predicted[1].Before(first) {
		first = predicted[1]
	}

	tick := time.NewTicker(200 * time.Millisecond)
	defer tick.Stop()
	for {
		begun := time.Now()
		err := connect()
		ended := time.Now()
		var slow net.Error
		switch {
		case errors.As(err, &slow) && slow.Timeout(): // ignore timeouts on a busy machine
		case err != nil && ended.Before(first):
			t.Fatalf("a connection fails at %s, and the prediction was %s: %v", ended, first, err)
		case err == nil && begun.After(first.Add(time.Second)):
			t.Fatalf("a connection succeeds at %s, and the prediction was %s", begun, first)
		case err != nil:
			fmt.Printf("figure outage-prediction %.2g s goal <= 1 met\n", ended.Sub(first).Seconds())
			return
		}
		<-tick.C
	}
}

// beginOutage starts a mesh, asks for the predicted expiration of its two workloads' certificates, and stops
// the servers. It returns a function that connects one workload to the other, and the prediction. The holds
// result is false if a renewal has invalidated the prediction.
func beginOutage(t *testing.T) (connect func() error, predicted [2]time.Time, holds bool) {
	t.Helper()
	c := cluster{mesh.New(t, mesh.Config{Servers: 2})}
	c.Apply(fmt.Sprintf(spec, "60s"))
	web := start(t, withEnvoy(t, c.config(t, "shop/web")))
	web.waitServing(t)
	orders := c.Enrol("shop/orders").Start()
	addr := net.JoinHostPort(orders.Address, "8080")
	var inUse [2]time.Time // expiration times of the certificates of orders and web
	connect = func() error {
		chain, err := handshake(t, web.cfg.DataDir, addr)
		if err != nil {
			return err
		}
		_, err = identity.VerifySVID(chain, td, c.Roots(), time.Now()) // as a calling proxy would
		inUse = [2]time.Time{chain[0].NotAfter, must(agent.ReadStatus(web.cfg.DataDir, time.Now()))(t).Outage.ServesUntil}
		return err
	}
	mesh.Until(t, "a connection", func() bool { return connect() == nil })

	mesh.Until(t, "a prediction", func() bool {
		for _, s := range c.Servers { // one of the servers has to query the other
			resp, err := s.Admin().GetBudget(t.Context(), &ztv1.GetBudgetRequest{Stale: true})
			if mesh.Retryable(err) {
				return false
			}
			check(t, err)
			if len(resp.Workloads) != 2 || resp.Workloads[0].Assumed+resp.Workloads[1].Assumed > 0 {
				return false // the agent has not connected yet
			}
			at := [2]time.Time{resp.Workloads[0].Until.AsTime(), resp.Workloads[1].Until.AsTime()}
			if s != c.Servers[0] && at != predicted {
				return false
			}
			predicted = at
		}
		return true
	})
	var stopping sync.WaitGroup
	for _, s := range c.Servers { // stop them together, so that proxies have little time to fail over
		stopping.Go(s.Stop)
	}
	stopping.Wait()
	mesh.Until(t, "a connection without servers", func() bool { return connect() == nil })
	return connect, predicted, inUse == predicted
}
