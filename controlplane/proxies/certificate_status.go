package proxies

import (
	"context"
	"math/rand/v2"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/cluster"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Lifetimes implements api.Proxies.
func (t *Tracker) Lifetimes(ctx context.Context) (answers []*ztv1.ListLifetimesResponse, unreachable, outdated []string) {
	var here *ztv1.ListLifetimesResponse
	var wg sync.WaitGroup
	wg.Go(func() { here = t.LocalLifetimes(ctx) })
	answers, unreachable, outdated = cluster.AskAll(ctx, t.cfg.Cluster, func(ctx context.Context, c ztv1.PeerServiceClient) (*ztv1.ListLifetimesResponse, error) {
		return c.ListLifetimes(ctx, &ztv1.ListLifetimesRequest{})
	})
	wg.Wait()
	return append(answers, here), unreachable, outdated
}

// LocalLifetimes implements api.Proxies.
func (t *Tracker) LocalLifetimes(ctx context.Context) *ztv1.ListLifetimesResponse {
	out := &ztv1.ListLifetimesResponse{
		Lifetimes: t.cfg.IssuedLifetimes(), IntermediateNotAfter: timestamppb.New(t.cfg.IntermediateEnds()),
	}
	t.inquireAll(ctx, &ztv1.ConfirmResponse{Lifetimes: true}, func(instance string, answer *ztv1.ConfirmRequest, _ error) {
		if l := answer.GetLifetimes(); l != nil { // older agents do not report lifetimes
			out.Lifetimes[instance] = l
		}
	})
	return out
}

// renewalsPerSecond limits the rate at which agents are asked to renew their certificates.
const renewalsPerSecond = 50

// AskToRenew asks agents to renew their certificates. The callback selects the instances that must renew. The
// requests are spread over time.
func (t *Tracker) AskToRenew(due func(instance string) bool) {
	t.mu.Lock()
	var calls []*agentCall
	instances := make(map[string]*agentCall, len(t.agents))
	for i, c := range t.agents {
		instances[i] = c
	}
	t.mu.Unlock()
	for i, c := range instances { // runs without t.mu, because the callback may acquire a lock
		if due(i) {
			calls = append(calls, c)
		}
	}
	span := time.Second * time.Duration(len(calls)/renewalsPerSecond)
	for _, c := range calls {
		time.AfterFunc(rand.N(span+1), c.askToRenew)
	}
}

func (c *agentCall) askToRenew() {
	select {
	case c.renew <- struct{}{}:
	default: // a renewal request is already pending
	}
}
