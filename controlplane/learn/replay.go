package learn

import (
	"bytes"
	"cmp"
	"maps"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// maxGroups limits both the number of differences and the number of callers that a Replay lists. The totals
// still count every request.
const maxGroups = 10_000

// Replay evaluates recorded requests against two specs and counts the requests whose decisions differ. Each
// request is evaluated as of the time when it was recorded.
type Replay struct {
	before, after *Judge
	unchanged     *unchanged
	batch         batch
	report        Report
	groups        map[groupKey]*Difference
	callers       map[string]*Counts
}

// NewReplay returns a Replay that has not seen any requests.
func NewReplay(before, after *Judge) *Replay {
	p := &Replay{
		before: before, after: after, unchanged: newUnchanged(before, after),
		groups: map[groupKey]*Difference{}, callers: map[string]*Counts{},
	}
	p.batch.evaluate = p.evaluate
	return p
}

// Report is the result of a Replay.
type Report struct {
	Requests uint64 `json:"requests"` // number of requests that were evaluated
	Counts
	Truncated    uint64         `json:"truncated"`    // requests that were skipped because their records are truncated
	DeniedByBoth uint64         `json:"deniedByBoth"` // requests that both specs deny, although an external log (Request.Foreign) shows that they succeeded
	Differences  []Difference   `json:"differences"`  // denials first, then by decreasing frequency
	Unlisted     uint64         `json:"unlisted"`     // requests that are included in Counts but not in Differences
	Callers      []CallerCounts `json:"callers"`      // most affected callers first
}

// Counts holds the number of requests for each Effect.
type Counts struct {
	Denied       uint64 `json:"denied"`
	MayBeDenied  uint64 `json:"mayBeDenied"`
	Allowed      uint64 `json:"allowed"`
	MayBeAllowed uint64 `json:"mayBeAllowed"`
	MayChange    uint64 `json:"mayChange"` // the verdict may change in either direction
}

// Total returns the number of requests that would or may get a different verdict.
func (c Counts) Total() uint64 {
	return c.Denied + c.MayBeDenied + c.Allowed + c.MayBeAllowed + c.MayChange
}

func (c *Counts) add(effect Effect, n uint64) {
	switch effect {
	case Denied:
		c.Denied += n
	case MayBeDenied:
		c.MayBeDenied += n
	case Allowed:
		c.Allowed += n
	case MayBeAllowed:
		c.MayBeAllowed += n
	case MayChange:
		c.MayChange += n
	}
}

// CallerCounts holds the Counts of one caller.
type CallerCounts struct {
	Caller string `json:"caller"`
	Counts
}

// Effect describes how a new spec changes the verdict for a request.
type Effect string

// The possible effects, from most to least urgent.
const (
	Denied       Effect = "denied"
	MayBeDenied  Effect = "may be denied"
	MayChange    Effect = "may change"
	Allowed      Effect = "allowed"
	MayBeAllowed Effect = "may be allowed"
)

func (e Effect) rank() int {
	return slices.Index([]Effect{Denied, MayBeDenied, MayChange, Allowed, MayBeAllowed}, e)
}

// Difference is a group of similar requests that have the same Effect.
type Difference struct {
	Effect    Effect    `json:"effect"`
	Caller    string    `json:"caller"`  // namespace/name, a SPIFFE ID, or the IP address of a plaintext caller
	Service   string    `json:"service"` // namespace/name, or the name or address of another destination
	Port      string    `json:"port"`
	Method    string    `json:"method,omitempty"`  // "WS" for a WebSocket; empty for TCP
	Direct    bool      `json:"direct,omitempty"`  // open connections that bypass the proxy, which a denial terminates
	Path      string    `json:"path,omitempty"`    // IDs are replaced by "*" if the requests have different paths
	Example   string    `json:"example,omitempty"` // one of the paths, without its query string
	Before    string    `json:"before"`            // the reason for the verdict under the old spec
	After     string    `json:"after"`
	DependsOn []string  `json:"dependsOn,omitempty"` // unrecorded attributes that the verdict depends on
	Count     uint64    `json:"count"`
	Sampled   bool      `json:"sampled"` // whether Count comes from a sample and is probably too low
	First     time.Time `json:"first,omitzero"`
	Last      time.Time `json:"last,omitzero"`
}

type groupKey struct {
	effect                                             Effect
	caller, service, port, method, path, before, after string
	dependsOn                                          string
	direct                                             bool
}

// maxShownPath is the maximum length of a path in a report, in bytes.
const maxShownPath = 256

// Add evaluates a request against both specs and counts any difference.
func (p *Replay) Add(r traffic.Request) {
	switch {
	case r.Truncated:
		p.report.Truncated += r.Count
	case !succeededElsewhere(&r) && p.unchanged.includes(&r):
		p.report.Requests += r.Count
	default:
		p.batch.add(&r)
	}
}

// succeededElsewhere reports whether r counts toward Report.DeniedByBoth if both specs deny it.
func succeededElsewhere(r *traffic.Request) bool { return r.Foreign && r.Verdict != traffic.Denied }

// evaluate implements batch.evaluate.
func (p *Replay) evaluate(r *traffic.Request) (inOrder func()) {
	if succeededElsewhere(r) && p.unchanged.includes(r) {
		p.report.Requests += r.Count
		if len(p.before.evaluate(*r).ways) == 0 {
			p.report.DeniedByBoth += r.Count
		}
		return nil
	}
	before, after := p.before.evaluate(*r), p.after.evaluate(*r)
	effect, dependsOn := effectOf(*r, before, after)
	if r.Last.After(r.First) { // a record aggregates up to an hour of requests, so also evaluate the last one
		last := *r
		last.First = r.Last
		if other, more := effectOf(last, p.before.evaluate(last), p.after.evaluate(last)); other != effect {
			effect, dependsOn = either(effect, other), sortedSet(slices.Concat(dependsOn, more, []string{"its time"}))
		}
	}
	if effect != "" || !r.IsDial() || r.Service != (spec.Ref{}) { // other destinations count only if the spec affects them
		p.report.Requests += r.Count
	}
	if effect == "" {
		if succeededElsewhere(r) && len(before.ways) == 0 {
			p.report.DeniedByBoth += r.Count
		}
		return nil
	}
	p.report.add(effect, r.Count)
	d := Difference{
		Effect: effect, Caller: p.before.callerName(*r), Service: r.Service.String(), Port: r.Port, Method: shownMethod(*r),
		Example: shownPath(*r), Before: before.reason, After: after.reason, DependsOn: dependsOn, Direct: r.Direct,
	}
	if r.IsDial() && r.Service == (spec.Ref{}) {
		d.Service, d.Port = r.Dialed.Server(), strconv.Itoa(int(r.Dialed.Port))
	}
	return func() { p.list(d, *r) }
}

// list adds a difference to the report's lists, unless they are full.
func (p *Replay) list(d Difference, r traffic.Request) {
	if p.callers[d.Caller] == nil && len(p.callers) < maxGroups {
		p.callers[d.Caller] = &Counts{}
	}
	if c := p.callers[d.Caller]; c != nil {
		c.add(d.Effect, r.Count)
	}
	p.group(d, r)
}

func (p *Replay) group(d Difference, r traffic.Request) {
	k := groupKey{d.Effect, d.Caller, d.Service, d.Port, d.Method, withoutIDs(d.Example), d.Before, d.After, strings.Join(d.DependsOn, "\n"), d.Direct}
	g := p.groups[k]
	switch {
	case g == nil && len(p.groups) >= maxGroups:
		p.report.Unlisted += r.Count
		return
	case g == nil:
		g, d.Path = &d, d.Example
		p.groups[k] = g
	case g.Example != d.Example:
		g.Path, g.Example = k.path, min(g.Example, d.Example)
	}
	g.Count += r.Count
	g.Sampled = g.Sampled || r.Sampled
	g.First, g.Last = traffic.Span(g.First, g.Last, r)
}

// effectOf returns how the verdict for r changes, or "" if it does not change. If the effect is uncertain,
// dependsOn lists the unrecorded request attributes that determine the effect.
func effectOf(r traffic.Request, before, after outcome) (_ Effect, dependsOn []string) {
	facts := before.facts(r)
	was, is := before.ways.given(facts), after.ways.given(facts)
	lost, gained := !was.imply(is), !is.imply(was)
	wasDenied := len(was) == 0
	if before.failedConditions(r) {
		lost, wasDenied = false, true
	}
	switch {
	case !lost && !gained:
		return "", nil
	case (was.always() || r.Direct && !wasDenied) && len(is) == 0:
		return Denied, nil
	case wasDenied && is.always():
		return Allowed, nil
	}
	dependsOn = slices.Concat(was, is).topics()
	switch {
	case !gained:
		return MayBeDenied, dependsOn
	case !lost:
		return MayBeAllowed, dependsOn
	}
	return MayChange, dependsOn
}

// The either function returns the overall Effect for a group of requests in which some have effect a and
// others have effect b. Because no single effect is certain for the whole group, the result is always
// MayBeDenied, MayBeAllowed, or MayChange.
func either(a, b Effect) Effect {
	within := func(effects ...Effect) bool { return slices.Contains(effects, a) && slices.Contains(effects, b) }
	switch {
	case within("", Denied, MayBeDenied):
		return MayBeDenied
	case within("", Allowed, MayBeAllowed):
		return MayBeAllowed
	}
	return MayChange
}

// Report returns the result for the requests that have been added so far.
func (p *Replay) Report() Report {
	p.batch.finish()
	report := p.report
	report.Differences, report.Callers = []Difference{}, []CallerCounts{}
	for _, d := range p.groups {
		report.Differences = append(report.Differences, *d)
	}
	slices.SortFunc(report.Differences, func(a, b Difference) int {
		return cmp.Or(a.Effect.rank()-b.Effect.rank(), cmp.Compare(b.Count, a.Count), slices.Compare(a.names(), b.names()))
	})
	for _, caller := range slices.Sorted(maps.Keys(p.callers)) {
		report.Callers = append(report.Callers, CallerCounts{caller, *p.callers[caller]})
	}
	slices.SortStableFunc(report.Callers, func(a, b CallerCounts) int { return cmp.Compare(b.Total(), a.Total()) })
	return report
}

func (d Difference) names() []string {
	return append([]string{d.Caller, d.Service, d.Port, d.Path, d.Method, d.Before, d.After}, d.DependsOn...)
}

// callerName returns the name of the workload that sent r. If the caller is not a mesh workload, it returns
// the caller's SPIFFE ID or IP address.
func (j *Judge) callerName(r traffic.Request) string {
	if r.Plaintext {
		return r.Source.String()
	}
	name, known := j.callers[r.Caller]
	if known {
		return name
	}
	id := strings.Clone(r.Caller) // the original may be part of a log line
	name = id
	if ref, ok := j.ix.WorkloadOf(id); ok {
		name = ref.String()
	}
	if len(j.callers) < maxCachedCallers {
		j.callers[id] = name
	}
	return name
}

// maxCachedCallers limits the memory of a Judge, because the spec does not limit the number of federated identities.
const maxCachedCallers = 1 << 16

func shownMethod(r traffic.Request) string {
	if r.Upgrade != "" {
		return "WS"
	}
	return shortened(r.Method)
}

// shownPath returns the path of r without its query string, which may contain secrets.
func shownPath(r traffic.Request) string {
	path, _, _ := strings.Cut(r.Path, "?")
	return shortened(path)
}

// shortened returns a copy of s that is truncated to maxShownPath bytes. Copying allows the log line that
// contains s to be garbage collected.
func shortened(s string) string {
	return strings.Clone(phrase.Truncate(s, maxShownPath, "..."))
}

// describe formats r in the request syntax of a policy test, such as "GET shop/orders /orders/7".
func describe(r traffic.Request) string {
	if r.IsDial() {
		return strings.TrimSpace(cmp.Or(shownMethod(r), strings.ToUpper(r.Dialed.Protocol)) + " " + r.Dialed.String() + " " + shownPath(r))
	}
	return strings.TrimSpace(cmp.Or(shownMethod(r), "TCP") + " " + r.Service.String() + " " + shownPath(r))
}

// unchanged recognizes requests that two specs decide in the same way, without evaluating them. Most changes edit a few
// grants, and so leave the policy of almost every service as it is.
type unchanged struct {
	before, after *Judge
	services      map[spec.Ref]bool // nil if the specs differ in more than their grants
}

func newUnchanged(before, after *Judge) *unchanged {
	u := &unchanged{before: before, after: after}
	if before.ix.TrustDomain() == after.ix.TrustDomain() && before.ix.DefaultRouting() == after.ix.DefaultRouting() && sameExceptGrants(before.docs, after.docs) {
		u.services = map[spec.Ref]bool{}
	}
	return u
}

func sameExceptGrants(before, after []*spec.Document) bool {
	others := map[spec.Key]*spec.Document{}
	for _, d := range before {
		if d.GetGrant() == nil {
			others[d.Key()] = d
		}
	}
	for _, d := range after {
		if d.GetGrant() != nil {
			continue
		}
		if old := others[d.Key()]; old == nil || old.Document != d.Document && !bytes.Equal(spec.Canonical(old), spec.Canonical(d)) {
			return false
		}
		delete(others, d.Key())
	}
	return len(others) == 0
}

// includes reports whether both specs are certain to give r the same outcome. That is known only for a request whose
// outcome depends on nothing but the inbound policies of workloads.
func (u *unchanged) includes(r *traffic.Request) bool {
	if u.services == nil || r.IsDial() {
		return false
	}
	same, known := u.services[r.Service]
	if !known {
		places := u.before.resolve(r.Service)
		if places == nil {
			return false // not cached, because a log can name any number of such services
		}
		same = !slices.ContainsFunc(places, func(at spec.Ref) bool {
			in := u.before.ix.Inbound(at)
			_, external := u.before.ix.External(at) // a workload without ports can have the same name
			return external || in == nil || !reflect.DeepEqual(in, u.after.ix.Inbound(at))
		})
		u.services[r.Service] = same
	}
	if !same {
		return false
	}
	_, gateway := u.before.ix.GatewayCaller(r.Caller)
	return !gateway
}
