package acme

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"net/http"
	"slices"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/wire/pinnedtext"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// The limits for one gateway.
const (
	// The rate of orders also limits the entries that a gateway's CA can cause in the Raft log.
	ordersPerSecond, orderBurst = 1, 100
	// stragglerWait is how long orders wait for the last instances, so that one stuck instance cannot stop renewals.
	stragglerWait = 30 * time.Second
)

// A lane is a kind of task. Each lane has its own slots, so hosts that keep failing cannot delay the others.
type lane int

const (
	firstOrder lane = iota
	repeatedOrder
	renewal // an order for a host that has a certificate from this CA
	renewalQuery
)

var slots = [...]int{firstOrder: 8, repeatedOrder: 4, renewal: 8, renewalQuery: 2}

// worker keeps the certificates of one gateway. Only its own goroutine uses the fields that change.
type worker struct {
	cfg     Config
	gateway spec.Ref
	log     *slog.Logger
	// Renewals have their own rate, so that new hosts cannot delay them.
	orders, renewals *rate.Limiter
	tasks            sync.WaitGroup
	done             chan finished

	revision uint64            // the revision from which hosts was computed
	hosts    map[string]string // the hosts that need a certificate, and the namespace that has asked for each
	settings string            // identifies everything in the spec that can make an order fail
	changed  time.Time         // when this worker last saw the settings change

	tenants    map[string]*tenant // by namespace
	onlyTenant string             // has nobody to share with; see onlyTenant
	turns      uint64             // counts the orders
	declared   map[string]bool    // the hosts that the gateway's own document names
	issues     map[string][]issue // by registered domain; see countIssues

	session   *session
	busy      map[string]task      // by host
	nextQuery map[string]time.Time // when to ask for renewal information, by host
	waiting   time.Time            // since when some instances have not answered challenges; zero if all do
}

type task struct {
	lane   lane
	stop   context.CancelFunc
	counts bool // the task orders the host's first certificate from this CA
}

// finished is the result of a task.
type finished struct {
	host      string
	nextQuery time.Time
}

func newWorker(cfg Config, gateway spec.Ref) *worker {
	return &worker{
		cfg: cfg, gateway: gateway, log: cfg.Logger.With("gateway", gateway.String()), orders: rate.NewLimiter(ordersPerSecond, orderBurst),
		renewals: rate.NewLimiter(ordersPerSecond, orderBurst), tenants: map[string]*tenant{},
		done: make(chan finished), busy: map[string]task{}, nextQuery: map[string]time.Time{},
	}
}

func (w *worker) run(ctx context.Context) {
	defer w.tasks.Wait()
	tick := time.NewTicker(interval)
	defer tick.Stop()
	for failing := false; ; {
		err := w.step(ctx)
		if err != nil && !failing && ctx.Err() == nil {
			w.log.Warn("cannot maintain the ACME records of a gateway", "error", err)
		}
		failing = err != nil
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		case f := <-w.done:
			w.finish(f)
		}
	}
}

func (w *worker) finish(f finished) {
	w.busy[f.host].stop()
	delete(w.busy, f.host)
	w.nextQuery[f.host] = f.nextQuery
}

// step starts the tasks that are due, and deletes the records that are no longer needed.
func (w *worker) step(ctx context.Context) error {
	st := w.cfg.State()
	v, err := w.cfg.Views.At(st)
	if err != nil {
		return err
	}
	ca, hasCA := v.Index.ACME(w.gateway)
	w.follow(st, v, ca)
	if hasCA && len(w.hosts) > 0 {
		if err := w.useAccount(ctx, st, ca); err != nil {
			return err
		}
		w.countIssues(st, v.Index)
		w.startOrders(ctx, st)
		w.startQueries(ctx, st)
	}
	return w.prune(ctx, st, ca.Directory)
}

// follow reads the gateway's hosts and settings after a change to the spec.
func (w *worker) follow(st *state.State, v *view.View, ca policy.ACME) {
	if w.hosts != nil && w.revision == st.Revision() {
		return
	}
	w.revision, w.hosts, w.declared = st.Revision(), map[string]string{}, map[string]bool{}
	for _, c := range v.Index.Certificates(w.gateway) {
		if c.Credential == (spec.Ref{}) {
			w.hosts[c.Hosts[0]] = v.Index.CertificateOwner(w.gateway, c.Hosts[0])
			w.declared[c.Hosts[0]] = isDeclared(v.Index, w.gateway, c.Hosts[0])
		}
	}
	if d, ok := v.Document(spec.Key{Kind: spec.KindEdgeGateway, Namespace: w.gateway.Namespace, Name: w.gateway.Name}); ok {
		w.onlyTenant = onlyTenant(d)
	}
	d, _ := st.Document(state.Key{Kind: spec.KindEdgeGateway, Namespace: w.gateway.Namespace, Name: w.gateway.Name})
	settings := fmt.Sprint(d.Revision, ca.Allowed, ca.Proxy)
	if w.settings != "" && w.settings != settings {
		w.changed = w.cfg.Now()
	}
	w.settings = settings
}

// client returns the client for a CA, with the restrictions of the current spec.
func (w *worker) client(directory string) (*http.Client, error) {
	st := w.cfg.State()
	v, err := w.cfg.Views.At(st)
	if err != nil {
		return nil, err
	}
	ix, _ := v.Index.WithoutExpired(w.cfg.Now())
	ca, _ := ix.ACME(w.gateway)
	if ca.Directory != directory {
		return nil, errSuperseded
	}
	return w.cfg.Client(st, ix, ca), nil
}

// dueAt returns when to order a certificate for the host of a record, which may be nil.
func (w *worker) dueAt(r *logv1.ACMECertificate) time.Time {
	switch f := r.GetFailure(); {
	case f.GetDirectory() != w.session.url && r.GetDirectory() != w.session.url:
		return time.Time{}
	case f.GetDirectory() != w.session.url:
		return r.GetRenewAt().AsTime()
	case f.GetHint() == pinnedtext.ACMEShareUsed && w.hasShare(r.GetHost()): // for example, another namespace has taken over the host
		return time.Time{}
	case f.GetHint() != pinnedtext.ACMEPause && f.GetWhen().AsTime().Before(w.changed): // the change may have removed the cause
		return w.changed
	default:
		return f.GetNextAttempt().AsTime()
	}
}

// A dueOrder is a host whose certificate is due.
type dueOrder struct {
	host   string
	at     time.Time
	lane   lane
	rate   *rate.Limiter
	tenant *tenant
	isNew  bool // the host has no certificate from any CA
}

// dueOrders returns the orders that are due and have a free slot and rate.
func (w *worker) dueOrders(st *state.State, now time.Time) (due []dueOrder) {
	for host := range w.hosts {
		r := st.ACMECertificate(w.gateway.String(), host)
		o := dueOrder{host: host, at: w.dueAt(r), lane: firstOrder, rate: w.orders, tenant: w.tenantOf(host), isNew: len(r.GetChain()) == 0}
		if r.GetDirectory() == w.session.url {
			o.lane, o.rate = renewal, w.renewals
		} else if r.GetFailure().GetDirectory() == w.session.url {
			o.lane = repeatedOrder
		}
		if !now.Before(o.at) {
			due = append(due, o)
		}
	}
	return slices.DeleteFunc(due, w.mustWait)
}

func (w *worker) mustWait(o dueOrder) bool { return o.rate.Tokens() < 1 || !w.mayStart(o.host, o.lane) }

// startOrders lets the namespaces take turns. Each starts with the order that has been due for the longest time.
func (w *worker) startOrders(ctx context.Context, st *state.State) {
	now := w.cfg.Now()
	due := w.dueOrders(st, now)
	if len(due) == 0 || !w.answersChallenges(ctx) {
		return
	}
	for ; len(due) > 0; due = slices.DeleteFunc(due, w.mustWait) {
		o := slices.MinFunc(due, func(a, b dueOrder) int {
			return cmp.Or(cmp.Compare(a.tenant.turn, b.tenant.turn), cmp.Compare(a.lane, b.lane), a.at.Compare(b.at), cmp.Compare(a.host, b.host))
		})
		w.turns++
		o.tenant.turn = w.turns
		o.rate.Allow()
		if o.isNew {
			if until, cause := w.takeShare(o.host, now); !until.IsZero() {
				w.start(ctx, o.host, task{lane: o.lane}, w.postpone(cause, until))
				continue
			}
		}
		namespace, first := w.hosts[o.host], o.lane != renewal
		if first {
			w.addIssue(w.session.url, o.host, issue{namespace, now})
		}
		w.start(ctx, o.host, task{lane: o.lane, counts: first}, func(ctx context.Context, s *session, host string) time.Time {
			return w.order(ctx, s, host, namespace)
		})
	}
}

// answersChallenges reports whether a validation can succeed at whichever instance the CA reaches.
func (w *worker) answersChallenges(ctx context.Context) bool {
	ready, pending := w.cfg.Answering(ctx, w.gateway, w.session.thumbprint)
	if ready == 0 || pending == 0 {
		w.waiting = time.Time{}
		return ready > 0
	}
	if w.waiting.IsZero() {
		w.waiting = w.cfg.Now()
	}
	return w.cfg.Now().Sub(w.waiting) >= stragglerWait
}

// startQueries asks for the renewal information of the certificates that are not due yet.
func (w *worker) startQueries(ctx context.Context, st *state.State) {
	now := w.cfg.Now()
	for r := range st.ACMECertificates(w.gateway.String()) {
		current := w.hosts[r.Host] != "" && r.Directory == w.session.url && r.AriId != "" && now.Before(r.RenewAt.AsTime())
		if current && !now.Before(w.nextQuery[r.Host]) && w.mayStart(r.Host, renewalQuery) {
			w.start(ctx, r.Host, task{lane: renewalQuery}, w.query)
		}
	}
}

// mayStart reports whether a host has no task and a lane has a free slot.
func (w *worker) mayStart(host string, l lane) bool {
	used := 0
	for other, t := range w.busy {
		if other == host {
			return false
		}
		if t.lane == l {
			used++
		}
	}
	return used < slots[l]
}

// start runs a task, which returns the time of the host's next query for renewal information.
func (w *worker) start(ctx context.Context, host string, t task, run func(context.Context, *session, string) time.Time) {
	taskCtx, stop := context.WithCancel(ctx)
	t.stop = stop
	w.busy[host] = t
	s := w.session
	w.tasks.Go(func() {
		select {
		case w.done <- finished{host, run(taskCtx, s, host)}:
		case <-ctx.Done():
		}
	})
}
