package main

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The experiments of "ztbench open", in the order in which they run after the cold start.
const (
	newInstance = "instance"  // an instance of a service is added
	newWorkload = "workload"  // a workload is added, and then its first instance
	earlyBlock  = "block"     // a caller is blocked as soon as a new workload has been committed
	lateBlock   = "lateblock" // a caller is blocked as soon as the first proxy has received a part of that update
)

// opening is the row for applying the Grant with --connect-first.
const opening = "opening"

var openExperiments = []string{newInstance, newWorkload, earlyBlock, lateBlock}

// The suffixes of the additional rows of a Block. Each time starts with the Block's request.
const (
	blockCommit  = "-commit"  // until the response
	blockReceipt = "-receipt" // until the receipt is complete, which is what "ztctl block" waits for
	blockCut     = "-cut"     // until real proxies have cut the caller's open stream
	blockLogout  = "-logout"  // until all real gateways deny the cookie of a person who logs out at the same moment
)

func (b *bench) validateOpen() error {
	errs := b.validateCommon(openExperiments)
	if b.load.kind == bare {
		errs = append(errs, errors.New("bare proxies receive no lists of peers; use --proxies agents, sidecars or mixed"))
	}
	if _, err := exec.LookPath(b.envoy); b.envoy != "" && err != nil {
		errs = append(errs, fmt.Errorf("--envoy must name an Envoy program: %w", err))
	}
	return errors.Join(errs...)
}

// runOpen runs the experiments of "ztbench open".
func (b *bench) runOpen(ctx context.Context) (*report, error) {
	return b.alternate(ctx, func(ctx context.Context, s *meshSubject, f *fleet, r *report) error {
		o := &openMesh{bench: b, server: s, fleet: f, report: r, ids: b.load.instancesOf(s.fleet, nil), newcomers: newProxyGroup()}
		defer o.connections.Wait()
		var cancel context.CancelFunc
		o.lifetime, cancel = context.WithCancel(ctx)
		defer cancel()
		return o.run(ctx)
	})
}

// An openMesh is one server's run of the experiments in a mesh in which every workload may call every service.
type openMesh struct {
	*bench
	server *meshSubject
	fleet  *fleet
	report *report
	ids    []string     // the instances of the fleet
	real   *realProxies // nil without --envoy

	added       int             // the number of workloads that the experiments have added
	others      int             // the number of connected proxies outside the fleet
	newcomers   *proxyGroup     // simulates the new instances, which would otherwise be withdrawn during a later experiment
	connections sync.WaitGroup  // of the new instances
	lifetime    context.Context // of these connections
}

func (o *openMesh) run(ctx context.Context) (err error) {
	documents := workloadDocument(blockedCaller, "{}")
	if o.envoy != "" && (o.wants(earlyBlock) || o.wants(lateBlock)) {
		if o.real, err = newRealProxies(o.server.mesh, o.envoy); err != nil {
			return err
		}
		defer func() { err = errors.Join(err, o.real.stop()) }()
		documents += o.real.documents()
	}
	if _, err := o.server.apply(ctx, documents); err != nil {
		return err
	}
	empty, err := o.server.usage()
	if err != nil {
		return err
	}
	if err := o.measureCold(ctx, o.server, o.fleet, empty, o.report); err != nil {
		return err
	}
	if o.load.connectFirst {
		if err := o.step(ctx, opening, func(ctx context.Context) error { return o.measure(ctx, opening, 0) }); err != nil {
			return err
		}
	}
	if err := o.step(ctx, "waiting for an idle server", o.prepare); err != nil {
		return err
	}
	for _, experiment := range openExperiments {
		if !o.wants(experiment) {
			continue
		}
		err := o.profiled(o.server, experiment, func() (err error) {
			for round := 0; round < o.rounds && err == nil; round++ {
				err = o.step(ctx, experiment, func(ctx context.Context) error { return o.measure(ctx, experiment, round) })
			}
			return err
		})
		if err != nil {
			return err
		}
	}
	counted, err := o.fleet.callAll(request{Op: "failures"})
	if counted.Failures > 0 {
		o.report.notef("%s: the simulated proxies lost %d connections", o.server.name, counted.Failures)
	}
	return err
}

func (o *openMesh) step(ctx context.Context, name string, run func(context.Context) error) error {
	o.progress("%s: %s", o.server.name, name)
	ctx, cancel := context.WithTimeout(ctx, o.timeout)
	defer cancel()
	if err := run(ctx); err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	return nil
}

// prepare starts the real proxies, and waits until the cold start has ended.
func (o *openMesh) prepare(ctx context.Context) error {
	if o.real != nil {
		if err := o.real.start(ctx); err != nil {
			return err
		}
		o.others += len(realInstances)
	}
	_, _, err := o.settle(ctx)
	return err
}

// The measure method runs one round of an experiment.
func (o *openMesh) measure(ctx context.Context, experiment string, round int) error {
	if experiment == earlyBlock || experiment == lateBlock {
		return o.measureBlock(ctx, experiment, fmt.Sprintf("stolen-%s-%d", experiment, round))
	}
	if _, err := o.fleet.callAll(request{Op: "mark"}); err != nil {
		return err
	}
	before, err := o.server.usage()
	if err != nil {
		return err
	}
	began, err := o.change(ctx, experiment, round)
	if err != nil {
		return err
	}
	received, after, err := o.settle(ctx)
	if err != nil {
		return err
	}
	m := measure{CPU: after.cpu - before.cpu, PeakRSS: after.peak}
	m.addReceived(received, o.ids)
	for _, c := range received {
		m.Latencies = append(m.Latencies, c.Last.Sub(began))
	}
	return o.record(ctx, experiment, m, received, began)
}

// The change method makes the change of an experiment, and returns the time at which it began.
func (o *openMesh) change(ctx context.Context, experiment string, round int) (began time.Time, err error) {
	began, i := time.Now(), o.load.instance(o.load.grownService(round), o.load.total()+o.others)
	switch experiment {
	case opening:
		_, err = o.server.apply(ctx, openGrant())
	case newWorkload:
		if i.Workload, err = o.addWorkload(ctx); err == nil {
			_, err = o.addInstance(ctx, i)
		}
	default:
		i, err = o.addInstance(ctx, i)
		began = i.enrollStart
	}
	return began, err
}

// addWorkload adds a service to the namespace of the last one, and returns its name.
func (o *openMesh) addWorkload(ctx context.Context) (string, error) {
	o.added++
	ref := spec.Ref{Namespace: o.load.namespace(o.load.services - 1), Name: fmt.Sprint("added", o.added)}
	_, err := o.server.apply(ctx, workloadDocument(ref, fmt.Sprintf("{serves: [{name: http, port: %d, protocol: http}]}", o.load.port(o.added))))
	return ref.String(), err
}

// addInstance enrolls an agent, and keeps its proxy connected until the server stops.
func (o *openMesh) addInstance(ctx context.Context, i instance) (_ instance, err error) {
	i.Kind = agents // a pod cannot enroll without a Kubernetes API server
	if i, err = o.server.enrollOne(ctx, i); err != nil {
		return i, err
	}
	configs, err := clientTLS(o.server.fleet, []instance{i})
	if err != nil {
		return i, err
	}
	o.others++
	p := o.newcomers.newProxy(i)
	p.confirms = true
	o.connections.Go(func() { o.newcomers.keepConnected(o.lifetime, p, o.fleet.servers[0], configs[0]) })
	return i, nil
}

// idleShare returns the share of a core below which a server counts as idle. It grows with the fleet, because each agent
// sends pings.
func idleShare(proxies int) float64 { return 0.15 + float64(proxies)/10_000 }

// settle waits until each proxy has received a response since the last "mark" request, and the server has nothing left to
// do. It returns the proxies' counters and the server's usage at that point.
func (o *openMesh) settle(ctx context.Context) (map[string]counters, usage, error) {
	quiet := request{Op: "await", IDs: o.ids, Busy: true, Timeout: o.timeout}
	for {
		first, err := o.fleet.callAll(quiet)
		if err != nil {
			return nil, usage{}, err
		}
		before, err := o.server.usage()
		if err := errors.Join(err, wait.Sleep(ctx, quietTime)); err != nil {
			return nil, usage{}, err
		}
		after, err := o.server.usage()
		if err != nil {
			return nil, usage{}, err
		}
		if (after.cpu - before.cpu).Seconds() > idleShare(len(o.ids))*quietTime.Seconds() {
			continue
		}
		// A starved server also looks idle. Reading its status takes CPU time, so this check comes last.
		if err := o.server.awaitSettled(ctx, len(o.ids)+o.others); err != nil {
			return nil, usage{}, err
		}
		second, err := o.fleet.callAll(quiet)
		if err != nil || responses(first) == responses(second) {
			return second.Received, after, err
		}
	}
}

func responses(a response) (n int) {
	for _, c := range a.Received {
		n += c.Responses
	}
	return n
}

// measureBlock adds a workload, blocks a caller while the proxies are being updated, and finally removes the Block.
func (o *openMesh) measureBlock(ctx context.Context, experiment, name string) error {
	if o.real != nil {
		if err := o.real.open(ctx); err != nil {
			return err
		}
	}
	marked := time.Now()
	if _, err := o.fleet.callAll(request{Op: "mark", Block: &awaitedBlock{name, policy.ID(trustDomain, blockedCaller)}}); err != nil {
		return err
	}
	if _, err := o.addWorkload(ctx); err != nil {
		return err
	}
	if experiment == lateBlock {
		if _, err := o.fleet.callAll(request{Op: "await-update", Timeout: o.timeout}); err != nil {
			return err
		}
	}
	began, err := o.block(ctx, experiment, name)
	if err != nil {
		return err
	}
	received, after, err := o.settle(ctx)
	if err != nil {
		return err
	}
	m := measure{Reached: len(received), PeakRSS: after.peak}
	overtaken, gates := 0, 0
	for id, c := range received {
		enforced, ok := c.enforced()
		if !ok {
			return fmt.Errorf("the receipt is complete, but instance %s has not received the Block's filter", id)
		}
		m.Latencies = append(m.Latencies, enforced.Sub(began))
		if !c.Closed.IsZero() {
			gates++
		}
		if c.Updated.After(began) {
			m.Pending++
		}
		if c.Updated.After(enforced) {
			overtaken++
		}
	}
	o.report.notef("%s, %s: %d of %d proxies were waiting for the new workload when the Block was requested, and %d when they ACKed it; %d got the closed gate",
		experiment, o.server.name, m.Pending, len(received), overtaken, gates)
	if o.real != nil {
		if err := o.real.check(ctx); err != nil {
			return err
		}
	}
	if err := o.record(ctx, experiment, m, received, marked); err != nil {
		return err
	}
	return o.unblock(ctx, name)
}

// The record method adds a round to the report, with the signs that the server has stalled since the given time.
func (o *openMesh) record(ctx context.Context, experiment string, m measure, received map[string]counters, since time.Time) error {
	late := 0
	for _, c := range received {
		if m.PingDelay = max(m.PingDelay, c.PingDelay); c.PingDelay > relayPingTimeout {
			late++
		}
	}
	o.report.add(o.server.name, experiment, m)
	if late > 0 {
		o.report.notef("%s, %s: %d simulated agents waited up to %s for the answer to a ping; real agents disconnect after %s",
			experiment, o.server.name, late, brief(m.PingDelay), relayPingTimeout)
	}
	if o.real == nil || experiment == opening { // the real proxies need the Grant to start
		return nil
	}
	n, err := o.real.reconnected(ctx, since)
	if n > 0 {
		o.report.notef("%s, %s: %d of %d real agents lost their connections", experiment, o.server.name, n, len(realInstances))
	}
	return err
}

// The block method creates a Block, and adds the times of its effects to the report. It returns the start of the request.
func (o *openMesh) block(ctx context.Context, experiment, name string) (time.Time, error) {
	var mu sync.Mutex // guards the report
	began := time.Now()
	record := func(suffix string, at time.Time, err error) error {
		mu.Lock()
		defer mu.Unlock()
		if err == nil {
			o.report.add(o.server.name, experiment+suffix, measure{Latencies: []time.Duration{at.Sub(began)}, Reached: 1})
		}
		return err
	}
	failedLogouts := 0
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error {
		resp, err := o.server.admin.Block(ctx, &ztv1.BlockRequest{
			Namespace: blockedCaller.Namespace, Name: name, Block: &ztv1.Block{Workloads: []string{blockedCaller.Name}, Reason: "benchmark"},
		})
		if err := record(blockCommit, time.Now(), err); err != nil {
			return err
		}
		err = o.server.awaitReceipt(ctx, resp.Revision)
		return record(blockReceipt, time.Now(), err)
	})
	if o.real != nil {
		g.Go(func() error {
			at, err := o.real.awaitCut(ctx, began)
			return record(blockCut, at, err)
		})
		g.Go(func() (err error) {
			failedLogouts, err = o.real.gateway.logOut(ctx)
			return record(blockLogout, time.Now(), err)
		})
	}
	err := g.Wait()
	if failedLogouts > 0 {
		o.report.notef("%s, %s: the logout failed %d times", experiment, o.server.name, failedLogouts)
	}
	return began, err
}

func (o *openMesh) unblock(ctx context.Context, name string) error {
	if _, err := o.fleet.callAll(request{Op: "mark"}); err != nil {
		return err
	}
	if _, err := o.server.admin.Unblock(ctx, &ztv1.UnblockRequest{Namespace: blockedCaller.Namespace, Name: name}); err != nil {
		return err
	}
	_, _, err := o.settle(ctx)
	return err
}

// awaitReceipt waits until all affected proxies enforce a revision.
func (m *mesh) awaitReceipt(ctx context.Context, revision uint64) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	receipts, err := m.admin.WatchReceipt(ctx, &ztv1.WatchReceiptRequest{Revision: revision})
	var counts *ztv1.ReceiptCounts
	for err == nil {
		var r *ztv1.WatchReceiptResponse
		if r, err = receipts.Recv(); r.GetComplete() {
			return nil
		} else if err == nil {
			counts = r.Counts
		}
	}
	return fmt.Errorf("the receipt is incomplete (%v): %w", counts, err)
}
