package main

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The rows for the changes that are made during the churn experiment.
const (
	churnGrant    = "churn-grant"
	churnEndpoint = "churn-endpoint"
)

const (
	maxChurn = 10_000 // instances per second
	// maxChurning limits the instances that come and go at the same time. If the servers are too slow for the
	// requested rate, the limit lowers the achieved rate.
	maxChurning = 64
	// firstChurnAddress is the number of the first churning instance's address (see proxyKind.address).
	firstChurnAddress = 1 << 22
)

// churningServices returns the range of services whose instances come and go. Neither these services nor their
// callers take part in the measured changes, so a response that churn causes is never mistaken for one of those.
func (b *bench) churningServices() (from, to int) {
	return 2*b.rounds + callersPerService + 1, b.load.services/2 - callersPerService
}

func (b *bench) validateChurn() error {
	switch from, to := b.churningServices(); {
	case b.churnRate < 0 || b.churnRate > maxChurn:
		return fmt.Errorf("--churn must be between 0 and %d", maxChurn)
	case b.churnRate == 0 && slices.Contains(b.only, churn):
		return errors.New("the churn experiment needs a rate; set --churn")
	case b.churnRate > 0 && (b.before != "" || b.repeat > 1):
		return errors.New("the churn experiment runs only once; omit --before and --repeat")
	case b.churnRate > 0 && b.churnFor <= 0:
		return errors.New("--churn-for must be positive")
	case b.churnRate > 0 && from >= to:
		return fmt.Errorf("--churn with %d rounds needs at least %d services", b.rounds, 2*(from+callersPerService+1))
	}
	return nil
}

// measureChurn lets instances come and go, and meanwhile measures how long grants and endpoints take to arrive.
func (b *bench) measureChurn(ctx context.Context, s *meshSubject, f *fleet, r *report) error {
	before, err := s.usage()
	if err != nil {
		return err
	}
	if _, err := f.callAll(request{Op: "failures"}); err != nil {
		return err
	}
	r.Churn = &churnReport{Requested: b.churnRate}
	c := &churner{bench: b, mesh: s.mesh, file: s.fleet, servers: f.servers, proxies: newProxyGroup()}
	began, probed := time.Now(), make(chan struct{})
	g, running := errgroup.WithContext(ctx)
	g.Go(func() error { return c.run(running, probed) })
	g.Go(func() error {
		defer close(probed)
		return b.probe(running, s, f, r)
	})
	if err := g.Wait(); err != nil {
		return err
	}
	after, err := s.usage()
	if err != nil {
		return err
	}
	m := measure{
		Latencies: c.configured, Reached: len(c.configured), CPU: after.cpu - before.cpu, Over: time.Since(began),
		RSSPerProxy: after.rss / int64(b.load.total()), PeakRSS: after.peak,
	}
	r.add(kindMesh, churn, m)
	r.Churn.Achieved, r.Churn.Refused = float64(m.Reached)/m.Over.Seconds(), c.refused
	r.Churn.RSSPerServer = after.rss / int64(len(f.servers))
	counted, err := f.callAll(request{Op: "failures"})
	r.Churn.FailedConnections = counted.Failures
	return err
}

// probe changes one grant and adds one endpoint in each round. The rounds are spread over the experiment.
func (b *bench) probe(ctx context.Context, s subject, f *fleet, r *report) error {
	began := time.Now()
	for round := range b.rounds {
		due := began.Add(b.churnFor * time.Duration(round+1) / time.Duration(b.rounds))
		if err := wait.Sleep(ctx, time.Until(due)); err != nil {
			return err
		}
		for _, p := range []struct{ experiment, row string }{{grant, churnGrant}, {endpoint, churnEndpoint}} {
			// The experiments without churn have already made the changes of the first rounds.
			m, err := b.measureChange(ctx, s, f, p.experiment, b.rounds+round, true)
			if overloaded(err) {
				r.Churn.FailedChanges++
				continue
			}
			if err != nil {
				return fmt.Errorf("%s: %w", p.experiment, err)
			}
			r.add(kindMesh, p.row, measure{Latencies: m.Latencies, Reached: m.Reached}) // the other figures include the churn
		}
	}
	return nil
}

// A churner starts short-lived instances.
type churner struct {
	*bench
	mesh    *mesh
	file    fleetFile
	servers []string
	proxies *proxyGroup

	mu         sync.Mutex      // guards the fields below
	configured []time.Duration // for each instance, from its enrollment request until it had all resources
	refused    int             // the instances that an overloaded server did not enroll
}

// The run method starts instances at the requested rate until stop is closed, and waits until all have left.
func (c *churner) run(ctx context.Context, stop <-chan struct{}) error {
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(maxChurning)
	began := time.Now()
	for n := 0; ; n++ {
		g.Go(func() error { return c.comeAndGo(ctx, n) })
		due := time.After(time.Until(began.Add(time.Duration(n+1) * time.Second / time.Duration(c.churnRate))))
		select {
		case <-due:
		case <-stop:
			return g.Wait()
		case <-ctx.Done():
			return errors.Join(g.Wait(), ctx.Err())
		}
	}
}

// comeAndGo enrolls instance n, connects its proxy, and deregisters the instance once the proxy is configured.
func (c *churner) comeAndGo(ctx context.Context, n int) error {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	from, to := c.churningServices()
	i, err := c.mesh.enrollOne(ctx, c.load.instance(from+n%(to-from), firstChurnAddress+n%firstChurnAddress))
	if overloaded(err) {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.refused++
		return nil
	}
	if err != nil {
		return fmt.Errorf("enroll: %w", err)
	}
	at, err := c.configure(ctx, i, c.servers[n%len(c.servers)])
	if err != nil {
		return err
	}
	leave := &ztv1.DeregisterInstanceRequest{Instance: i.ID, IdempotencyKey: i.ID}
	for {
		if _, err = c.mesh.admin.DeregisterInstance(ctx, leave); !overloaded(err) {
			break
		}
		if err = wait.Sleep(ctx, 100*time.Millisecond); err != nil {
			break
		}
	}
	if err != nil {
		return fmt.Errorf("deregister: %w", err)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.configured = append(c.configured, at.Sub(i.enrollStart))
	return nil
}

func overloaded(err error) bool {
	return slices.Contains([]codes.Code{codes.ResourceExhausted, codes.Unavailable, codes.DeadlineExceeded}, status.Code(err))
}

// configure runs an instance's proxy until it has all resources, and returns that time.
func (c *churner) configure(ctx context.Context, i instance, server string) (at time.Time, err error) {
	configs := []*tls.Config{nil}
	if !c.plain {
		if configs, err = clientTLS(c.file, []instance{i}); err != nil {
			return at, err
		}
	}
	ctx, disconnect := context.WithCancel(ctx)
	defer disconnect()
	p := c.proxies.newProxy(i)
	p.onComplete = func() {
		at = time.Now()
		disconnect()
	}
	c.proxies.keepConnected(ctx, p, server, configs[0])
	if at.IsZero() {
		return at, errors.Join(fmt.Errorf("new instance %s did not receive all its resources", i.ID), c.proxies.takeError())
	}
	return at, nil
}
