package api

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/leasecall"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// This file confirms that a gateway ends its open streams after a change. The gateway's configuration proves nothing about
// that, because it may stay the same, and a paused agent counts as connected for several seconds. The agent is therefore
// asked at which log index its streams were last evaluated.

const (
	// firstStreamAnswer is how long a receipt's first message waits for the gateways.
	firstStreamAnswer = 1500 * time.Millisecond
	// openStreams is the entry in ProxyReceipt.differs for a gateway that has not confirmed.
	openStreams = "verification of open streams"
)

// A streamCheck holds the instances that have not confirmed yet.
type streamCheck struct {
	mu      sync.Mutex // guards pending
	pending []*ztv1.InstanceRef
}

// checkStreams asks some instances until they have confirmed a log index or ctx is done.
func (s *Server) checkStreams(ctx context.Context, index uint64, instances []*ztv1.InstanceRef) *streamCheck {
	c := &streamCheck{pending: slices.Clone(instances)}
	var connected sync.WaitGroup
	for _, i := range instances {
		done := func() {}
		if h, _ := s.cfg.Proxies.Status(i.Instance); h != nil {
			connected.Add(1)
			done = connected.Done
		}
		go func() {
			defer done()
			for pause := (wait.Backoff{First: receiptPause, Max: receiptRest, Factor: 1.5}); !s.verifiesStreams(ctx, i.Instance, index); {
				if wait.Sleep(ctx, pause.Next()) != nil {
					return
				}
			}
			c.mu.Lock()
			defer c.mu.Unlock()
			c.pending = slices.DeleteFunc(c.pending, func(p *ztv1.InstanceRef) bool { return p == i })
		}()
	}
	answered := make(chan struct{})
	go func() {
		connected.Wait()
		close(answered)
	}()
	select {
	case <-answered:
	case <-time.After(firstStreamAnswer):
	}
	return c
}

// verifiesStreams reports whether an instance's streams have been evaluated at a log index. An agent of an earlier release can
// only show that it is running.
func (s *Server) verifiesStreams(ctx context.Context, instance string, index uint64) bool {
	if _, enrolled := s.cfg.Log.State().Instance(instance); !enrolled {
		return true
	}
	h, _ := s.cfg.Proxies.Status(instance)
	if !h.GetHoldsLeases() && !h.GetProxy().GetAgent() {
		return h != nil
	}
	r := s.cfg.Proxies.Read(ctx, instance, []string{leasecall.IndexQuery})
	return r.GetError() == "" && (r.LeaseIndex == nil || r.GetLeaseIndex() >= index)
}

// lagging returns the instances that have not confirmed, in the form that Server.receipt takes.
func (c *streamCheck) lagging() (out []*ztv1.CredentialHolder) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, i := range c.pending {
		out = append(out, &ztv1.CredentialHolder{Instance: i.Instance, Workload: i.Workload})
	}
	return out
}

// explainStreams adds the reason to the connected proxies among the results of lagging, unless they have another one.
func explainStreams(r *ztv1.WatchReceiptResponse, lagging []*ztv1.CredentialHolder) {
	for _, p := range r.Proxies {
		if p.State == stateSent && p.Differs == nil && slices.ContainsFunc(lagging, func(h *ztv1.CredentialHolder) bool { return h.Instance == p.Instance }) {
			p.Differs = []string{openStreams}
		}
	}
}
