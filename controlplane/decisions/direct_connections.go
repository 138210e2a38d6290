package decisions

import (
	"cmp"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

const (
	// maxDirect is the number of entries that the list of direct connections has for one instance.
	maxDirect = 256
	// directLifetime is how long the list keeps an instance whose agent has stopped reporting.
	directLifetime = 2 * time.Minute
	// terminatedDetail is the Denial.Detail of a connection that an agent terminates.
	terminatedDetail = "open connection terminated"
)

// Direct describes open connections that bypass a proxy, and the verdict about them.
type Direct struct {
	Source  netip.Addr  // the caller's address; zero if the reporting workload is the caller
	Local   string      // the address that a caller at Source has dialed; empty if unknown
	Dialed  policy.Dial // zero unless the connections leave the mesh
	Peer    string      // see ztv1.DirectConnection
	Service spec.Ref    // may be zero if Dialed is set
	Port    string
	TCP     bool // the port's protocol is TCP
	Count   uint32
	Kept    bool
	Reason  string
	// Unlisted keeps the connections out of the list of open ones, because the callee's agent also reports them.
	Unlisted bool
	// Proxied is true if the proxy passed the connections through, so that they do not bypass it.
	Proxied bool
	// Brief is true if the connections are not known to outlast a request.
	Brief bool
}

// directConnections holds the latest report of each instance.
type directConnections struct {
	mu         sync.Mutex
	byInstance map[string]directReport
	pruned     time.Time
}

type directReport struct {
	at   time.Time
	list []*ztv1.DirectConnection
}

// RecordDirect records the direct connections of an instance. They replace the instance's earlier connections in the
// result of Direct, unless continued is true.
func (r *Receiver) RecordDirect(who Reporter, all []Direct, continued bool) {
	now := r.cfg.Now()
	var list []*ztv1.DirectConnection
	for _, d := range all {
		record := directRecord(who, d, now)
		if d.Kept && !d.Unlisted {
			list = append(list, &ztv1.DirectConnection{
				Instance: who.Instance, Workload: who.Workload, Outbound: record.ByCaller, Peer: d.Peer,
				Service: record.Service, Port: d.Port, Count: d.Count, Reason: d.Reason, Last: record.Last,
			})
		}
		denial := Denial{Service: record.Service, Port: d.Port, Host: record.Host, Caller: cmp.Or(record.Caller, record.Source), Reason: d.Reason, Dialed: d.Dialed}
		if d.Dialed != (policy.Dial{}) && !r.admit(who, directVerdict(d), denial, d.Count) {
			continue
		}
		switch {
		case !d.Kept:
			denial.Detail = terminatedDetail
			r.addDenial(who, denial, d.Count)
		case d.Reason == policy.ReasonPassed:
			r.addDenial(who, denial, 0)
		case d.Source.IsValid() && reason.Parse(d.Reason).Kind == reason.Exception:
			r.plaintext.add(plaintextPort{who.Workload, d.Port}, record.Source, 0, now)
			r.plaintext.addDialed(plaintextPort{who.Workload, d.Port}, record.Source, d.Local)
		}
		// A record would let the caller keep all methods and paths of an HTTP port.
		if inFlight := d.Brief && d.Kept && !d.TCP && record.Dialed == nil; r.cfg.Keep != nil && !inFlight {
			r.cfg.Keep(bounded(record))
		}
	}
	r.direct.set(who.Instance, list, continued, now)
}

// directVerdict returns the verdict under which a destination counts toward the limits of xds.OutgoingCounts.
func directVerdict(d Direct) string {
	if d.Kept {
		return xds.VerdictPassed
	}
	return xds.VerdictRefused
}

func directRecord(who Reporter, d Direct, now time.Time) *ztv1.DecisionRecord {
	at := timestamppb.New(now.Truncate(time.Microsecond))
	record := &ztv1.DecisionRecord{
		First: at, Last: at, Count: 1, SamplePercent: 100, Port: d.Port, Tcp: d.TCP,
		Allowed: d.Kept, Reason: d.Reason, StillOpen: d.Kept, Direct: !d.Proxied, Dialed: d.Dialed.Proto(),
	}
	if !d.Kept {
		record.Count, record.Detail = uint64(d.Count), terminatedDetail
	}
	if d.Service != (spec.Ref{}) {
		record.Service = d.Service.String()
	}
	if record.Dialed != nil {
		record.Host = d.Dialed.String()
	}
	if d.Source.IsValid() {
		record.Plaintext, record.Source = true, d.Source.String()
	} else {
		record.ByCaller, record.Caller = true, who.ID
	}
	return record
}

func (c *directConnections) set(instance string, list []*ztv1.DirectConnection, continued bool, now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.byInstance == nil {
		c.byInstance = map[string]directReport{}
	}
	if now.Sub(c.pruned).Abs() > directLifetime {
		c.pruned = now
		maps.DeleteFunc(c.byInstance, func(_ string, r directReport) bool { return now.Sub(r.at) > directLifetime })
	}
	if continued {
		list = slices.Concat(c.byInstance[instance].list, list)
	}
	c.byInstance[instance] = directReport{now, slices.Clone(list[:min(len(list), maxDirect)])}
}

// Direct returns the direct connections that were open when their agents last reported to this server.
func (r *Receiver) Direct() (out []*ztv1.DirectConnection) {
	r.direct.mu.Lock()
	defer r.direct.mu.Unlock()
	for _, report := range r.direct.byInstance {
		for i := 0; r.cfg.Now().Sub(report.at) <= directLifetime && i < len(report.list); i++ {
			out = append(out, proto.CloneOf(report.list[i]))
		}
	}
	return out
}

// MergeDirect merges and sorts the direct connections from several servers. If an agent has switched servers, only its
// latest report of each connection remains.
func MergeDirect(lists ...[]*ztv1.DirectConnection) []*ztv1.DirectConnection {
	compare := func(a, b *ztv1.DirectConnection) int {
		return slices.Compare([]string{a.Workload, a.Instance, a.Service, a.Port, a.Peer}, []string{b.Workload, b.Instance, b.Service, b.Port, b.Peer})
	}
	return merge(lists, compare, func(kept, c *ztv1.DirectConnection) {
		if c.Last.AsTime().After(kept.Last.AsTime()) {
			kept.Count, kept.Reason, kept.Last = c.Count, c.Reason, c.Last
		}
	})
}
