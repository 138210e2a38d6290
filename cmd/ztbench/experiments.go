package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// The experiments, in the order in which they run.
const (
	cold      = "cold"      // all proxies connect to a running server at the same time
	idle      = "idle"      // the proxies stay connected and nothing changes
	renew     = "renew"     // every agent renews its certificate
	grant     = "grant"     // one caller is added to one service
	endpoint  = "endpoint"  // an instance of a service is added
	wide      = "wide"      // the policy of every proxy changes
	churn     = "churn"     // instances come and go while grants and endpoints change
	reconnect = "reconnect" // the server restarts, and all proxies reconnect with their current resources
)

var experiments = []string{cold, idle, renew, grant, endpoint, wide, churn, reconnect}

// A bench describes one benchmark run: a workload and the options for measuring it.
type bench struct {
	load      workload
	rounds    int
	repeat    int    // the number of times that each server is measured, each time with a new cluster
	before    string // the ztbench of another version; empty if there is none
	confirm   bool   // whether the agents open their Confirm streams
	servers   int
	churnRate int // instances per second; 0 skips the churn experiment
	churnFor  time.Duration
	plain     bool
	envoy     string // the program for the real proxies of an open mesh; empty if there are none
	only      []string
	baselines []string
	profiles  string // the directory for CPU profiles; empty if none are wanted
	timeout   time.Duration
	progress  func(text string, args ...any)
}

func (b *bench) validate() error {
	errs := b.validateCommon(experiments)
	if slices.Equal(b.baselines, []string{"none"}) {
		b.baselines = nil
	}
	for _, k := range b.baselines {
		if k != kindFloor && k != kindSnapshot {
			errs = append(errs, fmt.Errorf("unknown baseline %q; use %s, %s or none", k, kindFloor, kindSnapshot))
		}
	}
	if b.load.kind != bare && slices.Contains(b.baselines, kindSnapshot) {
		errs = append(errs, errors.New("the snapshot baseline serves only bare proxies; use --against floor"))
	}
	if b.confirm && (b.plain || b.load.kind == bare) {
		errs = append(errs, errors.New("only agents confirm, and only with TLS; use --proxies agents, sidecars or mixed, and omit --plaintext"))
	}
	switch {
	case b.servers < 1:
		errs = append(errs, errors.New("--servers must be at least 1"))
	case b.servers > 1 && len(b.baselines) > 0:
		errs = append(errs, errors.New("the baselines have only one server; use --against none"))
	case b.servers > 1 && b.before != "":
		errs = append(errs, errors.New("another version can be measured only with one server; omit --servers"))
	case b.servers > 1 && slices.Contains(b.only, reconnect):
		errs = append(errs, errors.New("the reconnect experiment needs one server; omit --servers"))
	}
	return errors.Join(append(errs, b.validateChurn())...)
}

// validateCommon checks the options that all commands have.
func (b *bench) validateCommon(experiments []string) (errs []error) {
	for _, e := range b.only {
		if !slices.Contains(experiments, e) {
			errs = append(errs, fmt.Errorf("unknown experiment %q; valid experiments are %s", e, strings.Join(experiments, ", ")))
		}
	}
	if b.rounds < 1 {
		errs = append(errs, errors.New("--rounds must be at least 1"))
	}
	if b.repeat < 1 {
		errs = append(errs, errors.New("--repeat must be at least 1"))
	}
	if b.load.namespaceSize < 0 {
		errs = append(errs, errors.New("--namespace-size must not be negative"))
	}
	if _, err := exec.LookPath(b.before); b.before != "" && err != nil {
		errs = append(errs, fmt.Errorf("--before must name the ztbench program of another version: %w", err))
	}
	return errs
}

func (b *bench) wants(experiment string) bool {
	return len(b.only) == 0 || slices.Contains(b.only, experiment)
}

// perProcess is the maximum number of proxies that one process simulates. Each proxy needs up to two connections,
// and a process is limited to 20,000 open files.
const perProcess = 9000

// A fleet is the set of processes that simulate the proxies of one server.
type fleet struct {
	groups  []*child
	path    string // the path of the fleet file
	total   int
	servers []string // the proxies are spread evenly over these addresses
	plain   bool
	floor   bool
	confirm bool
}

// start starts the processes.
func (f *fleet) start(ctx context.Context) error {
	for range (f.total + perProcess - 1) / perProcess {
		c, _, err := startChild(ctx, "proxies")
		if err != nil {
			return errors.Join(err, f.stop())
		}
		f.groups = append(f.groups, c)
	}
	return nil
}

func (f *fleet) stop() error {
	var errs []error
	for _, c := range f.groups {
		errs = append(errs, c.stop())
	}
	return errors.Join(errs...)
}

// callAll sends a request to every process and merges the responses.
func (f *fleet) callAll(o request) (response, error) {
	for i, c := range f.groups {
		o.From, o.To = i*perProcess, min((i+1)*perProcess, f.total)
		if err := c.send(o); err != nil {
			return response{}, err
		}
	}
	united := response{Times: map[string]time.Time{}, Received: map[string]counters{}}
	var errs []error
	for _, c := range f.groups {
		a, err := c.receive()
		errs = append(errs, err)
		united.Failures += a.Failures
		for id, t := range a.Times {
			united.Times[id] = t
		}
		for id, n := range a.Received {
			united.Received[id] = n
		}
	}
	return united, errors.Join(errs...)
}

func (f *fleet) connect(timeout time.Duration) (response, error) {
	return f.callAll(request{Op: "connect", Fleet: f.path, Servers: f.servers, Plain: f.plain, Floor: f.floor, Confirm: f.confirm, Timeout: timeout})
}

// The run method runs the experiments of "ztbench run".
func (b *bench) run(ctx context.Context) (*report, error) {
	return b.alternate(ctx, func(ctx context.Context, m *meshSubject, f *fleet, r *report) error {
		return b.runExperiments(ctx, m, f, r)
	})
}

// A meshExperiments function measures a control plane whose proxies are enrolled, but not connected yet.
type meshExperiments func(context.Context, *meshSubject, *fleet, *report) error

// alternate measures all servers in turn, b.repeat times. A failure of the other version ends only that version's
// measurements. After any failure, the report has the results so far.
func (b *bench) alternate(ctx context.Context, run meshExperiments) (*report, error) {
	r := &report{Workload: b.load.String(), Proxies: b.load.total(), Plaintext: b.plain, Servers: b.servers, ProxyKind: b.load.kind.String(), Confirm: b.confirm}
	measure := func(kind, program string, baselines []string) error {
		err := b.measureServers(ctx, kind, program, baselines, run, r)
		if err != nil {
			err = fmt.Errorf("%s: %w", kind, errors.Join(err, ctx.Err()))
			r.notef("the results are incomplete: %v", err)
		}
		return err
	}
	var errBefore, err error
	for n := 0; n < b.repeat && err == nil; n++ {
		if b.before != "" && errBefore == nil {
			if errBefore = measure(kindBefore, b.before, nil); errBefore != nil {
				b.progress("%v", errBefore)
			}
		}
		if errBefore != nil && ctx.Err() != nil {
			break
		}
		err = measure(kindMesh, "", b.baselines)
	}
	r.compare()
	return r, errors.Join(errBefore, err)
}

// measureServers measures a control plane and then the baseline servers. The baselines
// run last because the "floor" baseline must send the same number of bytes that the control plane sent.
func (b *bench) measureServers(ctx context.Context, kind, program string, baselines []string, run meshExperiments, r *report) (err error) {
	dir, err := os.MkdirTemp("", "ztbench")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	b.progress("%s: starting a cluster", kind)
	m, err := startMesh(ctx, program, dir)
	if err != nil {
		return err
	}
	path, err := b.measureMesh(ctx, &meshSubject{mesh: m, name: kind, load: b.load}, run, r)
	if err := errors.Join(err, m.conn.Close(), m.stop()); err != nil {
		return err
	}
	for _, kind := range baselines {
		b.progress("measuring %s", kind)
		if err := b.measureBaseline(ctx, kind, path, r); err != nil {
			return fmt.Errorf("%s: %w", kind, err)
		}
	}
	return nil
}

// measureMesh measures the control plane. It returns the path of the fleet file.
func (b *bench) measureMesh(ctx context.Context, m *meshSubject, run meshExperiments, r *report) (_ string, err error) {
	b.progress("applying %s", b.load)
	if b.load.services > defaultQuotaServices || b.load.open {
		if _, err := m.apply(ctx, b.load.quotas()); err != nil {
			return "", err
		}
	}
	if _, err := m.apply(ctx, b.load.spec()); err != nil {
		return "", err
	}
	b.progress("enrolling %d proxies", b.load.total())
	if _, err := m.enroll(ctx, b.load, 0, b.load.services, b.load.proxies); err != nil {
		return "", err
	}
	path, err := m.save()
	if err != nil {
		return "", err
	}
	// Restart the server to free the memory that enrollment used, so that this memory does not count as a
	// cost of serving proxies. Then wait until the server has reloaded all enrolled proxies. The reload is
	// complete when the server responds to a call that requires a leader.
	if err := m.stop(); err != nil {
		return "", err
	}
	if err := m.recordPods(ctx, b.load); err != nil {
		return "", fmt.Errorf("record the pods: %w", err)
	}
	if err := m.start(ctx); err != nil {
		return "", err
	}
	if err := b.awaitSettled(ctx, m, 0); err != nil {
		return "", err
	}
	defer func() { err = errors.Join(err, m.stopFollowers()) }()
	if err := m.grow(ctx, b.servers, b.timeout); err != nil {
		return "", err
	}
	f := &fleet{path: path, total: b.load.total(), servers: m.proxyAddresses(b.plain), plain: b.plain, confirm: b.confirm}
	if err := f.start(ctx); err != nil {
		return "", err
	}
	return path, errors.Join(run(ctx, m, f, r), f.stop())
}

// The stop method stops the first server, if it is running.
func (m *mesh) stop() error {
	c := m.child
	m.child = nil
	return c.stop()
}

func (m *mesh) restart(ctx context.Context) (began time.Time, err error) {
	if err := m.stop(); err != nil {
		return began, err
	}
	began = time.Now()
	return began, m.start(ctx)
}

// subject is a server that the experiments run on.
type subject interface {
	kind() string
	usage() (usage, error)
	// The change method applies an experiment's change. It returns the time when the change began and the
	// proxies that the change must reach.
	change(ctx context.Context, experiment string, round int) (began time.Time, reaches []string, err error)
	// awaitSettled waits until the server reports that all proxies are up to date.
	awaitSettled(ctx context.Context, proxies int) error
	// The restart method restarts the server at the same address and returns the time when the old process
	// exited. The second result is false if the server does not support restarts.
	restart(ctx context.Context) (began time.Time, can bool, err error)
}

// awaitSettled calls s.awaitSettled with the timeout of a step.
func (b *bench) awaitSettled(ctx context.Context, s subject, proxies int) error {
	ctx, cancel := context.WithTimeout(ctx, b.timeout)
	defer cancel()
	return s.awaitSettled(ctx, proxies)
}

// measureCold connects the proxies. The "before" parameter is the server's usage without them.
func (b *bench) measureCold(ctx context.Context, s subject, f *fleet, before usage, r *report) error {
	b.progress("%s: %s", s.kind(), cold)
	var began time.Time
	var connected response
	err := b.profiled(s, cold, func() (err error) {
		began = time.Now()
		connected, err = f.connect(b.timeout)
		return err
	})
	if err != nil {
		return fmt.Errorf("%s: %w", cold, err)
	}
	after, err := s.usage()
	if err != nil {
		return err
	}
	received, err := f.callAll(request{Op: "count"})
	if err != nil {
		return err
	}
	m := measure{CPU: after.cpu - before.cpu, Reached: len(connected.Times)}
	for _, at := range connected.Times {
		m.Latencies = append(m.Latencies, at.Sub(began))
	}
	m.addReceived(received.Received, nil)
	if err := b.awaitSettled(ctx, s, b.load.total()); err != nil {
		return fmt.Errorf("%s: %w", cold, err)
	}
	at, err := s.usage()
	if err != nil {
		return err
	}
	m.RSSPerProxy, m.PeakRSS = (at.rss-before.rss)/int64(b.load.total()), at.peak
	r.add(s.kind(), cold, m)
	if b.servers > 1 { // adding servers does not reduce this memory
		r.notef("before the proxies connected, each server used %s", size(before.rss/int64(b.servers)))
	}
	return nil
}

// runExperiments runs the experiments in order and adds the results to the report.
func (b *bench) runExperiments(ctx context.Context, s subject, f *fleet, r *report) error {
	empty, err := s.usage()
	if err != nil {
		return err
	}
	if err := b.measureCold(ctx, s, f, empty, r); err != nil {
		return err
	}
	if b.wants(idle) {
		if err := b.measureIdle(ctx, s, empty, r); err != nil {
			return err
		}
	}
	if _, isMesh := s.(*meshSubject); isMesh && b.wants(renew) && !b.plain {
		if err := b.measureRenewals(s, f, r); err != nil {
			return fmt.Errorf("%s: %w", renew, err)
		}
	}
	for _, experiment := range []string{grant, endpoint, wide} {
		if !b.wants(experiment) {
			continue
		}
		b.progress("%s: %s", s.kind(), experiment)
		if err := b.profiled(s, experiment, func() error { return b.measureRounds(ctx, s, f, experiment, r) }); err != nil {
			return fmt.Errorf("%s: %w", experiment, err)
		}
	}
	if m, ok := s.(*meshSubject); ok && b.wants(churn) && b.churnRate > 0 {
		b.progress("%s: %s", s.kind(), churn)
		if err := b.profiled(s, churn, func() error { return b.measureChurn(ctx, m, f, r) }); err != nil {
			return fmt.Errorf("%s: %w", churn, err)
		}
	}
	if b.wants(reconnect) && b.servers <= 1 {
		return b.measureReconnect(ctx, s, f, r)
	}
	return nil
}

// idleFor is the duration of the idle experiment.
const idleFor = 10 * time.Second

func (b *bench) measureIdle(ctx context.Context, s subject, empty usage, r *report) error {
	b.progress("%s: %s", s.kind(), idle)
	before, err := s.usage()
	if err != nil {
		return err
	}
	if err := wait.Sleep(ctx, idleFor); err != nil {
		return err
	}
	after, err := s.usage()
	if err != nil {
		return err
	}
	r.add(s.kind(), idle, measure{CPU: after.cpu - before.cpu, Over: idleFor, RSSPerProxy: (after.rss - empty.rss) / int64(b.load.total())})
	return nil
}

// measureRenewals renews each agent's certificate once, as fast as the server responds.
func (b *bench) measureRenewals(s subject, f *fleet, r *report) error {
	b.progress("%s: %s", s.kind(), renew)
	before, err := s.usage()
	if err != nil {
		return err
	}
	began := time.Now()
	renewed, err := f.callAll(request{Op: "renew", Fleet: f.path, Servers: f.servers, Timeout: b.timeout})
	if err != nil {
		return err
	}
	after, err := s.usage()
	if err != nil {
		return err
	}
	m := measure{CPU: after.cpu - before.cpu, Reached: len(renewed.Times)}
	for _, at := range renewed.Times {
		m.Latencies = append(m.Latencies, at.Sub(began))
	}
	r.add(s.kind(), renew, m)
	return nil
}

func (b *bench) measureRounds(ctx context.Context, s subject, f *fleet, experiment string, r *report) error {
	for round := range b.rounds {
		m, err := b.measureChange(ctx, s, f, experiment, round, false)
		if err != nil {
			return err
		}
		r.add(s.kind(), experiment, m)
	}
	return nil
}

// measureChange measures one change. The busy parameter is true if other changes are made at the same time.
func (b *bench) measureChange(ctx context.Context, s subject, f *fleet, experiment string, round int, busy bool) (measure, error) {
	var m measure
	if _, err := f.callAll(request{Op: "mark"}); err != nil {
		return m, err
	}
	before, err := s.usage()
	if err != nil {
		return m, err
	}
	ctx, cancel := context.WithTimeout(ctx, b.timeout)
	defer cancel()
	began, reaches, err := s.change(ctx, experiment, round)
	if err != nil {
		return m, err
	}
	received, err := f.callAll(request{Op: "await", IDs: reaches, Busy: busy, Timeout: b.timeout})
	if err != nil {
		return m, err
	}
	after, err := s.usage()
	if err != nil {
		return m, err
	}
	m.CPU = after.cpu - before.cpu
	m.addReceived(received.Received, reaches)
	for _, id := range reaches {
		m.Latencies = append(m.Latencies, max(0, received.Received[id].Last.Sub(began)))
	}
	return m, nil
}

func (b *bench) measureReconnect(ctx context.Context, s subject, f *fleet, r *report) error {
	b.progress("%s: %s", s.kind(), reconnect)
	if _, err := f.callAll(request{Op: "mark"}); err != nil {
		return err
	}
	began, can, err := s.restart(ctx) // many proxies reconnect before the server is ready
	if !can || err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, b.timeout)
	defer cancel()
	if err := s.awaitSettled(ctx, b.load.total()); err != nil {
		return err
	}
	took := time.Since(began)
	u, err := s.usage()
	if err != nil {
		return err
	}
	received, err := f.callAll(request{Op: "await"})
	// Ignore Unavailable and PermissionDenied errors, which are expected after a server restart. Unavailable
	// occurs because the proxies lost their connections. PermissionDenied occurs if a proxy reconnects before
	// the server has reloaded the proxy's enrollment.
	if err != nil && !strings.Contains(err.Error(), "Unavailable") && !strings.Contains(err.Error(), "PermissionDenied") {
		return err
	}
	m := measure{Latencies: []time.Duration{took}, CPU: u.cpu, RSSPerProxy: u.rss / int64(b.load.total()), PeakRSS: u.peak, Reached: b.load.total()}
	m.addReceived(received.Received, []string{})
	r.add(s.kind(), reconnect, m)
	return nil
}

// measureBaseline measures a baseline server with the proxies listed in a fleet file.
func (b *bench) measureBaseline(ctx context.Context, kind, path string, r *report) (err error) {
	c, at, err := startChild(ctx, "server", "--kind", kind)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.stop()) }()
	file, err := readFleet(path)
	if err != nil {
		return err
	}
	file.Instances = file.Instances[:b.load.total()]
	s := &baselineSubject{child: c, name: kind, load: b.load, file: file, meshReport: r}
	o := request{Op: "load", Fleet: path, Spec: b.load.spec(), Bytes: r.bytesPerProxy(cold), Timeout: b.timeout}
	if _, err := c.call(o); err != nil {
		return err
	}
	f := &fleet{path: path, total: b.load.total(), servers: []string{at.Plain}, plain: true, floor: kind == kindFloor}
	if err := f.start(ctx); err != nil {
		return err
	}
	return errors.Join(b.runExperiments(ctx, s, f, r), f.stop())
}
