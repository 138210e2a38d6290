package apply

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/internal/quota"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/util/parallel"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

// buildPlanWithinQuota is like buildPlan, but rejects a change that exceeds a memory quota. It also returns warnings.
func (a *Applier) buildPlanWithinQuota(v validation, st *state.State, f parsedFiles, old, next *view.View, puts []put, deletes []spec.Key) (*plan, spec.Problems, error) {
	now := a.cfg.Now()
	m := newMemoryCheck(withoutExpired(old, now), withoutExpired(next, now), f, puts, v.stop)
	v.inspect, v.stop = m.inspect, m.stopped
	p, err := a.buildPlan(v, st, old, next, puts, deletes)
	if err != nil {
		return nil, nil, err
	}
	if m.inspectUncompiled(p.changed); m.rejected.Load() {
		return nil, nil, apierr.Invalid(spec.Problems{m.problem})
	}
	var warnings spec.Problems
	for _, account := range slices.SortedFunc(maps.Keys(m.warnings), quota.Account.Compare) {
		warnings = append(warnings, m.warnings[account])
	}
	return p, warnings, nil
}

// A memoryCheck compares the configurations that a change compiles with the memory quotas. It rejects only the growth of a
// namespace in which the change writes documents, so nobody is held up by another namespace, and every deletion passes.
type memoryCheck struct {
	before, after memorySide
	files         parsedFiles
	written       map[quota.Account]*spec.Document // for each account that must not exceed its quota, a document of the change
	least         int64                            // the lowest quota
	stop          policy.Stop

	rejected atomic.Bool

	mu       sync.Mutex // guards the fields below
	problem  spec.Problem
	warnings map[quota.Account]spec.Problem
	totaled  map[serverShare]bool
}

// memorySide holds the documents on one side of a change.
type memorySide struct {
	*view.View
	mesh  *ztv1.Mesh
	batch *compile.Batch
}

func newMemorySide(v *view.View) memorySide {
	return memorySide{v, v.Mesh(), compile.NewBatch(v.Index, nil, nil, parallel.NewMemo())}
}

// config returns the configuration of a workload, or nil if it has none.
func (s memorySide) config(ref spec.Ref) *xds.Config {
	c, _ := s.batch.Workload(ref) // buildPlan reports a workload that does not compile
	return c
}

// A serverShare identifies part of the server memory charged to an account: that for its own workloads, or that for all others.
type serverShare struct {
	quota.Account
	own bool
}

func newMemoryCheck(old, next *view.View, f parsedFiles, puts []put, stop policy.Stop) *memoryCheck {
	m := &memoryCheck{
		before: newMemorySide(old), after: newMemorySide(next), files: f, stop: stop,
		written: map[quota.Account]*spec.Document{}, warnings: map[quota.Account]spec.Problem{}, totaled: map[serverShare]bool{},
	}
	for _, d := range puts {
		ns := d.Ref().Namespace
		if ns != spec.MeshNamespace { // an admin can always block
			m.written[quota.Account{Namespace: ns, Blocks: true}] = d.Document
		}
		if d.GetBlock() == nil {
			m.written[quota.Account{Namespace: ns}] = d.Document
		}
	}
	m.least = quota.LeastMemoryBytes(m.after.mesh)
	return m
}

// stopped reports whether the remaining workloads need not be compiled.
func (m *memoryCheck) stopped() bool { return m.rejected.Load() || m.stop.Stopped() }

// fewBlocked is the number of blocked callers and users up to which a namespace's new Blocks wait for no compilation.
const fewBlocked = 100

// inspectUncompiled checks the workloads that a change of the given documents can affect although buildPlan does not compile them.
func (m *memoryCheck) inspectUncompiled(changed []spec.Key) {
	var refs []spec.Ref
	if !quota.SameBudgets(m.before.mesh, m.after.mesh) {
		refs = m.after.Index.AllWorkloads(m.before.Index)
	}
	for account := range m.written {
		if refs == nil && onlyBlocks(changed) && m.after.Tally(account.Namespace).Blocked > fewBlocked {
			refs = m.after.Index.TouchedByBlocks(m.before.Index, changed, func(spec.Ref) bool { return true })
		}
	}
	parallel.Each(len(refs), func(i int) {
		if !m.stopped() {
			m.inspect(refs[i], m.after.config(refs[i]))
		}
	})
}

// inspect checks the configuration that a workload has after the change, which may be nil. It is safe for concurrent use.
func (m *memoryCheck) inspect(ref spec.Ref, c *xds.Config) {
	if total := quota.Total(c); !quota.Low(total.Proxy, m.least) && total.Server <= quota.FreeServerBytes {
		return
	}
	old := m.before.config(ref)
	had, has := quota.Shares(old), quota.Shares(c)
	for _, account := range slices.SortedFunc(maps.Keys(has), quota.Account.Compare) {
		growth{m, account, ref, old, c, had[account], has[account]}.check()
	}
}

// charged returns the bytes that count toward a serverShare, given an account's share of a workload's configuration. The gateways of
// other namespaces do not count, because their owners have admitted the namespace.
func charged(account quota.Account, ref spec.Ref, c *xds.Config, share xds.Cost) int64 {
	if share.Server <= quota.FreeServerBytes || c.Gateway != nil && ref.Namespace != account.Namespace {
		return 0
	}
	return share.Server
}

// exceedsInServers reports whether the change takes a serverShare beyond a limit, or further beyond it. It checks each share
// only once, and returns false for later calls.
func (m *memoryCheck) exceedsInServers(share serverShare, limit int64) bool {
	m.mu.Lock()
	done := m.totaled[share]
	m.totaled[share] = true
	m.mu.Unlock()
	if done || m.stopped() || m.serverBytes(m.after, share, limit) <= limit {
		return false
	}
	had := m.serverBytes(m.before, share, math.MaxInt64)
	return had <= limit || m.serverBytes(m.after, share, had) > had
}

// serverBytes returns the size of a serverShare on one side of the change. It returns as soon as the size is above a limit.
func (m *memoryCheck) serverBytes(s memorySide, share serverShare, limit int64) (n int64) {
	s.Index.WorkloadsAndGateways(func(w *policy.Workload) bool {
		if (w.Ref.Namespace == share.Namespace) == share.own {
			if c := s.config(w.Ref); quota.Total(c).Server > quota.FreeServerBytes {
				n += charged(share.Account, w.Ref, c, quota.Shares(c)[share.Account])
			}
		}
		return n <= limit && !m.stopped()
	})
	return n
}

func (m *memoryCheck) reject(p spec.Problem) {
	if !m.files.derivation.withdrawal && !m.rejected.Swap(true) {
		m.mu.Lock()
		defer m.mu.Unlock()
		m.problem = p
	}
}

// warn records the warning for an account, unless it has one whose message sorts first.
func (m *memoryCheck) warn(account quota.Account, p spec.Problem) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if other, known := m.warnings[account]; !known || p.Message < other.Message {
		m.warnings[account] = p
	}
}

// A growth is the change of an account's share of one workload's configuration.
type growth struct {
	*memoryCheck
	account   quota.Account
	workload  spec.Ref
	old, next *xds.Config // old may be nil
	had, has  xds.Cost
}

// withheldAllowance is how much a change may add where the servers already withhold documents, which protects the proxies. A change
// that narrows access can add paths or conditions, and must not be rejected.
const withheldAllowance = 4 << 20

// approvalAllowance lets an ordinary access request be approved in a namespace that has no room left.
const approvalAllowance = 512 << 10

func (g growth) check() {
	ns := g.account.Namespace
	withheld := !g.account.Blocks && g.had.Proxy > quota.Budget(g.before.mesh, ns)
	withholds := !g.account.Blocks && g.has.Proxy > quota.Budget(g.after.mesh, ns)
	if withheld && withholds && g.has.Proxy <= g.had.Proxy+withheldAllowance {
		return
	}
	limit, hint, binds := quota.MemoryBytes(g.after.mesh, ns), quota.Memory.Hint(ns), g.written[g.account] != nil
	if binds && g.written[g.account].IsApproval() && g.has.Proxy <= g.had.Proxy+approvalAllowance {
		return
	}
	if g.account.Blocks { // a low quota must not prevent a Block
		limit, hint = max(limit, quota.MemoryBytes(nil, ns)), blocksHint
	}
	need := fmt.Sprintf("%s would need about %s of memory in %s (%s now)", g.account, mib(g.has.Proxy), g.proxies(), mib(g.had.Proxy))
	grows := binds && g.has.Proxy > g.had.Proxy
	switch {
	case grows && g.has.Proxy > limit:
		g.reject(g.explain(spec.CodeOverQuota, need+", but the memoryMiB quota allows "+mib(limit), hint))
	case g.account.Blocks:
	case g.old != nil && !withheld && withholds:
		g.warn(g.account, g.explain(spec.CodeNearQuota, need+", so the servers would withhold its largest documents from that workload", hint))
	case withheld && !withholds && g.has.Proxy > limit:
		g.warn(g.account, g.explain(spec.CodeNearQuota, need+", and the servers would no longer withhold any of it, although the memoryMiB quota allows "+mib(limit), hint))
	case grows && quota.Low(g.has.Proxy, limit):
		g.warn(g.account, g.explain(spec.CodeNearQuota, need+", and the memoryMiB quota allows "+mib(limit), hint))
	}
	if grows && g.next.Gateway != nil && !g.account.Blocks && g.has.Proxy > limit/smallShare {
		g.checkGateway()
	}
	if binds && charged(g.account, g.workload, g.next, g.has) > charged(g.account, g.workload, g.old, g.had) &&
		g.exceedsInServers(serverShare{g.account, ns == g.workload.Namespace}, limit) {
		g.reject(g.explain(spec.CodeOverQuota, fmt.Sprintf("%s would need more memory in a server than the %s that the memoryMiB quota allows, "+
			"because many workloads would have large configurations, such as %s in %s", g.account, mib(limit), mib(g.has.Proxy), g.proxies()), hint))
	}
}

// smallShare is the fraction of its quota, as a divisor, that a namespace can always use at a gateway.
const smallShare = 16

// checkGateway rejects the growth of a gateway that all namespaces together have filled. No namespace counts with more than its quota,
// so none can fill the gateway alone.
func (g growth) checkGateway() {
	owner := g.workload.Namespace
	total := func(c *xds.Config) (n int64) {
		for account, share := range quota.Shares(c) {
			if !account.Blocks {
				n += min(share.Proxy, quota.MemoryBytes(g.after.mesh, account.Namespace))
			}
		}
		return n
	}
	if has, limit := total(g.next), quota.GatewayBytes(g.after.mesh, owner); has > limit && has > total(g.old) {
		g.reject(g.explain(spec.CodeOverQuota,
			fmt.Sprintf("all namespaces together would need about %s of memory in %s, but the memoryMiB quota of namespace %s allows %s for a gateway", mib(has), g.proxies(), owner, mib(limit)),
			"Use another gateway, or ask an administrator to give the gateway more memory and to raise memoryMiB for namespace "+owner+" in the Mesh's quotas."))
	}
}

// proxies names the workload, unless that would reveal it to the editors of another namespace.
func (g growth) proxies() string {
	if g.workload.Namespace == g.account.Namespace || g.next.Gateway != nil || g.written[quota.Account{Namespace: spec.MeshNamespace}] != nil {
		return "each proxy of " + g.workload.String()
	}
	return "the proxies of a workload in another namespace"
}

// explain returns a problem that names the document whose cost grows most, and the lists of that document.
func (g growth) explain(code, message, hint string) spec.Problem {
	had, has := quota.Itemize(g.old, g.account), quota.Itemize(g.next, g.account)
	culprit := slices.MaxFunc(quota.Largest(has), func(a, b xds.Source) int {
		return cmp.Compare(has[a].Proxy-had[a].Proxy, has[b].Proxy-had[b].Proxy)
	})
	d := g.document(culprit)
	if d == nil {
		return spec.Problem{Code: code, Message: message, Hint: hint}
	}
	message += fmt.Sprintf("; %s needs %s", d.Key(), mib(has[culprit].Proxy))
	if lists := quota.LongestLists(d); lists != "" {
		message += " for " + lists
	}
	return problemAt(cmp.Or(g.files.byKey()[d.Key()], g.written[g.account], d), "metadata.name", code, message, hint)
}

// document returns the document that a Source refers to, or nil.
func (g growth) document(s xds.Source) *spec.Document {
	ref, _ := spec.ParseRef(s.Name, "") // a configuration has only valid names
	if s.Kind == spec.KindServiceRoute {
		for d := range g.after.OfKind(spec.KindServiceRoute) {
			if service, err := spec.ParseRef(d.GetServiceRoute().GetService(), d.Ref().Namespace); err == nil && service == ref {
				return d
			}
		}
	}
	if d, ok := g.after.Document(spec.Key{Kind: s.Kind, Namespace: ref.Namespace, Name: ref.Name}); ok {
		return d
	}
	d, _ := g.after.Workload(ref)
	return d
}

// checkShadow returns an error if a workload's enforced and proposed rules together need more than twice the quota of a proposed
// namespace. They can do so even if each version is within the quota, because the proposed rules apply to the enforced ports and gateways.
func checkShadow(c *xds.Config, mesh *ztv1.Mesh, namespaces []string) error {
	if quota.Total(c).Proxy <= 2*quota.LeastMemoryBytes(mesh) {
		return nil
	}
	shares := quota.Shares(c)
	for _, ns := range namespaces {
		account := quota.Account{Namespace: ns}
		if need, limit := shares[account].Proxy, 2*max(quota.MemoryBytes(mesh, ns), quota.MemoryBytes(nil, ns)); need > limit {
			largest := quota.Largest(quota.Itemize(c, account))[0]
			return apierr.Invalid(spec.Problems{{
				Code: spec.CodeOverQuota, Path: largest.Kind + " " + largest.Name, Hint: "Apply the change without a shadow proposal, or propose a smaller change.",
				Message: fmt.Sprintf("the enforced and proposed rules of %s would need about %s of memory in one proxy, but the memoryMiB quota allows %s for both", account, mib(need), mib(limit)),
			}})
		}
	}
	return nil
}

// mib formats a number of bytes, rounded up.
func mib(bytes int64) string { return fmt.Sprintf("%d MiB", (bytes+1<<20-1)>>20) }
