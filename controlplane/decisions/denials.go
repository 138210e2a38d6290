package decisions

import (
	"cmp"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/internal/people"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// Limits on the number of distinct denials held in memory, in total and per reporting workload. New denials
// evict the oldest denials of their own workload or of the namespace that has the most denials. The limits apply
// separately to callers with and without a mesh identity.
const (
	MaxDenials            = 4096
	MaxDenialsPerWorkload = 256
)

// Denial describes requests, or connections, that a proxy has denied.
type Denial struct {
	Service, Port string // empty if the caller has no access to the service at Host
	Host          string // only set if the caller's own proxy denied the request
	Caller        string // the caller's SPIFFE ID, or its IP address if it has none
	Method, Path  string // empty for a connection that was denied before any request
	Reason        string // as in policy.Decision
	Detail        string // the proxy's explanation, what a refused caller sent, or reason.WebSocket

	Dialed policy.Dial // zero unless the call left the mesh or tried to

	user    people.ID // the user of the latest request, if any; not part of a denialKey
	routine bool      // the client of a gateway lacks a login, or is anonymous and asks for an upgrade
}

func (d Denial) bounded() Denial {
	d.Path, _, _ = strings.Cut(d.Path, "?")
	d.Path = truncate(d.Path, MaxPath)
	for _, s := range []*string{&d.Service, &d.Port, &d.Host, &d.Caller, &d.Method, &d.Reason, &d.Detail} {
		*s = truncate(*s, MaxText)
	}
	return d
}

// denialReason returns the reason why a workload's proxy denied a request. ok is false if the request was not
// denied.
func denialReason(workload string, e *accesslogv3.HTTPAccessLogEntry) (why, detail string, ok bool) {
	details := e.GetResponse().GetResponseCodeDetails()
	rbac := e.GetCommonProperties().GetMetadata().GetFilterMetadata()[metadata].GetFields()
	_, withoutGrant := xds.LoggedWithoutGrant(e)
	sorted, _ := xds.ReadOutgoing(e.GetCommonProperties())
	logged, route := xds.ReadLogged(e), e.GetCommonProperties().GetRouteName()
	switch d, denied := reason.ParseDetails(details); {
	case d.Action == xds.ActionHost:
		return d.Reason, e.GetRequest().GetAuthority(), true
	case d.Action == xds.ActionToken:
		return d.Reason, xds.LoggedOwnToken(e), true
	case denied:
		return withWorkload(d.Reason, workload), d.Detail, true
	case logged.Stated == xds.VerdictSNIMismatch:
		return reason.SNIMismatch, "", true
	case logged.Stated == xds.ReasonCredentialMissing, logged.Stated == xds.ReasonCredentialUnsupported:
		return reason.Rejected, logged.Stated, true
	case sorted.Verdict != "" && !sorted.Forwarded() && sorted.Verdict != xds.VerdictNoGrant && details != reason.DetailsUpstream:
		return sorted.Verdict, "", true
	case withoutGrant, sorted.Verdict == xds.VerdictNoGrant, rbac[enforcedPolicy].GetStringValue() == xds.ReasonNoGrant:
		return reason.Default, "", true
	case logged.ID == "":
		return "", "", false
	case details == reason.DetailsDirect && (route == "" || route == xds.ReasonNoGrant): // on a route that skips the egress filters
		return reason.Default, "", true
	case details == reason.DetailsScript && !logged.Outbound: // the request has no path that the policy could read
		return reason.Form, details, true
	case details == reason.DetailsNoRoute && !logged.Outbound: // the port has a route for each host that it accepts
		return reason.Host, e.GetRequest().GetAuthority(), true
	}
	d, refused := reason.ParseRefusal(details, route)
	return d.Reason, d.Detail, refused
}

// describe completes the Denial of a request from its entry.
func (d *Denial) describe(e *accesslogv3.HTTPAccessLogEntry) {
	d.Method, d.Path, d.Detail = xds.LoggedMethod(e), e.GetRequest().GetPath(), reason.ListedDetail(d.Detail, xds.ReadLogged(e).Upgrade)
}

// withWorkload completes a reason that the proxy of a workload has reported, so that it equals that of the policy evaluator.
func withWorkload(reported, workload string) string {
	if reported == reason.External {
		return reason.ByAuthorizer(workload)
	}
	return reported
}

// denials holds the recent denials that proxies have reported to this server.
//
// The list deliberately duplicates the decision records, for three reasons:
//
//   - It keeps working when records are dropped because the disk is nearly full or failing.
//   - It is cheap enough to poll every second.
//   - It is ordered by the server's clock instead of the proxies' clocks, as "ztctl denied --follow"
//     requires.
type denials struct {
	mu          sync.Mutex // guards the fields below
	byKey       map[denialKey]*denialCounter
	perWorkload map[string]int // number of entries reported by the proxies of each workload
	usage       usage
	dropped     uint64
}

// denialKey identifies a group of denied requests that are counted together. IDs in the Path field are
// replaced with "*".
type denialKey struct {
	workload string
	Denial
}

type denialCounter struct {
	counter
	path         string // path of the newest request
	severalPaths bool   // whether the requests had different paths; if so, IDs in the path are shown as "*"
	sentFirst    string // the latest known policy.Dial.SentFirst
	people       deniedPeople
}

func newDenials() *denials {
	return &denials{byKey: map[denialKey]*denialCounter{}, perWorkload: map[string]int{}, usage: usage{}}
}

// add counts the occurrences of a denial that the proxy of a workload has reported.
func (c *denials) add(workload string, d Denial, count uint32, now time.Time) {
	d = d.bounded()
	path, sentFirst, user := d.Path, d.Dialed.SentFirst, d.user
	d.Path, d.Dialed, d.user = withoutIDs(path), d.Dialed.Bare(), people.ID{}
	k := denialKey{workload, d}
	c.mu.Lock()
	defer c.mu.Unlock()
	n := c.byKey[k]
	if n == nil {
		if c.perWorkload[workload] >= MaxDenialsPerWorkload {
			c.dropOldest(c.crowding(workload))
		} else if len(c.byKey) >= MaxDenials {
			largest := c.usage.largest()
			c.dropOldest(func(k denialKey) bool { return namespaceOf(k.workload) == largest })
		}
		n = &denialCounter{counter: counter{first: now}, path: path}
		c.byKey[k] = n
		c.perWorkload[workload]++
		c.usage.add(workload, 1)
	}
	n.count += uint64(count)
	n.people = n.people.with(user, now)
	n.severalPaths = n.severalPaths || n.path != path
	n.last, n.path, n.sentFirst = now, path, cmp.Or(sentFirst, n.sentFirst)
}

// drop counts denials for which there is no room.
func (c *denials) drop(count uint32) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.dropped += uint64(count)
}

// crowding selects the denials that may be evicted when a workload has reached its limit. If one caller has
// at least a quarter of the entries, as a scanner would, only that caller's denials are selected. The caller of the
// method must hold mu.
func (c *denials) crowding(workload string) func(denialKey) bool {
	perCaller, largest := map[string]int{}, ""
	for k := range c.byKey {
		if k.workload == workload {
			if perCaller[k.Caller]++; perCaller[k.Caller] > perCaller[largest] {
				largest = k.Caller
			}
		}
	}
	onlyLargest := perCaller[largest] >= MaxDenialsPerWorkload/4
	return func(k denialKey) bool { return k.workload == workload && (!onlyLargest || k.Caller == largest) }
}

// dropOldest drops the older half of the matching denials. Because it drops so many at once, it rarely needs
// to run, even during a flood of distinct requests. The caller must hold mu.
func (c *denials) dropOldest(match func(denialKey) bool) {
	var keys []denialKey
	for k := range c.byKey {
		if match(k) {
			keys = append(keys, k)
		}
	}
	for _, k := range olderHalf(keys, func(k denialKey) time.Time { return c.byKey[k].last }) {
		c.dropped += c.byKey[k].count
		delete(c.byKey, k)
		c.usage.add(k.workload, -1)
		if c.perWorkload[k.workload]--; c.perWorkload[k.workload] == 0 {
			delete(c.perWorkload, k.workload)
		}
	}
}

// olderHalf sorts keys in place and returns the least recently seen half.
func olderHalf[K any](keys []K, last func(K) time.Time) []K {
	slices.SortFunc(keys, func(a, b K) int { return last(a).Compare(last(b)) })
	return keys[:(len(keys)+1)/2]
}

func (c *denials) list(since time.Time) (out []*ztv1.Denial, dropped uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for k, n := range c.byKey {
		if n.last.Before(since) {
			continue
		}
		k.Dialed.SentFirst = n.sentFirst
		d := &ztv1.Denial{
			Service: k.Service, Port: k.Port, Host: k.Host, Caller: k.Caller, Method: k.Method, Path: n.path,
			Reason: k.Reason, Detail: k.Detail, Count: max(1, n.count), // a report about an open connection adds nothing
			First: timestamppb.New(n.first), Last: timestamppb.New(n.last), LastPath: n.path,
			Dialed: k.Dialed.Proto(), Passed: k.Reason == policy.ReasonPassed, People: n.people.names(),
		}
		if n.severalPaths {
			d.Path = k.Path
		}
		out = append(out, d)
	}
	sortDenials(out)
	limitPeople(out)
	return out, c.dropped
}

// sortDenials sorts newest first, and breaks ties deterministically.
func sortDenials(all []*ztv1.Denial) {
	slices.SortFunc(all, func(a, b *ztv1.Denial) int {
		return cmp.Or(b.Last.AsTime().Compare(a.Last.AsTime()), compareDenials(a, b))
	})
}

func compareDenials(a, b *ztv1.Denial) int {
	return cmp.Or(
		cmp.Compare(a.Service, b.Service), cmp.Compare(a.Port, b.Port), cmp.Compare(a.Host, b.Host),
		cmp.Compare(a.Caller, b.Caller), cmp.Compare(a.Method, b.Method), cmp.Compare(withoutIDs(a.Path), withoutIDs(b.Path)),
		cmp.Compare(a.Reason, b.Reason), cmp.Compare(a.Detail, b.Detail),
		cmp.Compare(a.Dialed.GetProtocol(), b.Dialed.GetProtocol()), cmp.Compare(a.Dialed.GetPort(), b.Dialed.GetPort()),
		cmp.Compare(a.Dialed.GetAddress(), b.Dialed.GetAddress()),
	)
}

// MergeDenials merges the lists of denials from several servers. It sums the counts of equal denials and
// sorts the result newest first. It may modify the input messages.
func MergeDenials(lists ...[]*ztv1.Denial) []*ztv1.Denial {
	all := merge(lists, compareDenials, func(sum, d *ztv1.Denial) {
		sum.Count += d.Count
		sum.People = mergePeople(sum.People, d.People)
		if d.Dialed.GetSentFirst() != "" {
			sum.Dialed = d.Dialed
		}
		if sum.Path != d.Path {
			sum.Path = withoutIDs(d.Path)
		}
		if d.First.AsTime().Before(sum.First.AsTime()) {
			sum.First = d.First
		}
		if d.Last.AsTime().After(sum.Last.AsTime()) {
			sum.Last, sum.LastPath = d.Last, d.LastPath
		}
	})
	sortDenials(all)
	limitPeople(all)
	return all
}

// withoutIDs replaces each path segment that looks like an ID with "*". A segment looks like an ID in two
// cases:
//   - It is a decimal number.
//   - It consists of eight or more hex digits and dashes, including at least one decimal digit.
func withoutIDs(path string) string {
	segments := strings.Split(path, "/")
	for i, s := range segments {
		if isID(s) {
			segments[i] = "*"
		}
	}
	return strings.Join(segments, "/")
}

func isID(segment string) bool {
	digits := 0
	for i := range len(segment) {
		switch c := segment[i]; {
		case c >= '0' && c <= '9':
			digits++
		case c >= 'a' && c <= 'f' || c >= 'A' && c <= 'F' || c == '-':
		default:
			return false
		}
	}
	return digits > 0 && (digits == len(segment) || len(segment) >= 8)
}

// recordRefused records connections that a proxy closed because their caller is outside the mesh. These connections
// get no decision record, because anyone on the network could otherwise fill the servers' disks.
func (r *Receiver) recordRefused(who Reporter, refused xds.Refused, count uint32) {
	if r.isStalledHandshake(who, refused) {
		return
	}
	r.addDenial(who, Denial{
		Service: who.Workload, Port: refused.Port, Caller: refused.Address.String(), Reason: policy.ReasonTransport, Detail: refused.Sent,
	}, count)
}

// addDenial counts a denial in the list for its kind of caller.
func (r *Receiver) addDenial(who Reporter, d Denial, count uint32) {
	list := r.denials
	if _, err := netip.ParseAddr(d.Caller); err == nil || d.routine || reason.OutsidePolicy(d.Reason) {
		list = r.nonMesh
	} else if d.Reason == policy.ReasonPassed {
		list = r.passed
	} else if d.Dialed != (policy.Dial{}) && (d.Service == "" || d.Method == "") {
		list = r.leaving
	}
	list.add(who.Workload, d, count, r.cfg.Now())
}
