package apply

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"
	"weak"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// When a removed workload is added back, its instances normally resume. That is unsafe if the workload was
// removed because an instance is compromised. Peers identify a workload only by its name, so they would
// accept the compromised instance's certificate as belonging to the new workload. An admin indicates a
// compromise by deregistering the instance or blocking the workload. The workload's name is then tombstoned,
// which means that it cannot be reused until the instance's certificate expires.

// These constants bound how long a workload certificate can remain valid. certificateMargin is added to a
// certificate's lifetime to allow for clock skew. maxSVIDTTL is the longest lifetime that Mesh.svidTTL can
// specify.
const (
	certificateMargin = 5 * time.Minute
	maxSVIDTTL        = 24 * time.Hour
)

// The remove method records in the plan what happens to the instances of deleted workloads. A workload is
// normally suspended, so that its instances resume if the workload is added back. A blocked workload is
// retired instead, which means that its name cannot be reused until its certificates expire. If some servers
// are too old to support suspension, the caller sets the "suspends" parameter to false, and every deleted
// workload is retired.
func (p *plan) remove(st *state.State, ix *policy.Index, workloads []spec.Ref, now time.Time, suspends bool) {
	if len(workloads) == 0 {
		return
	}
	life := LongestRecentLifetime(st, now)
	for _, ref := range workloads {
		r := &logv1.Retired{Workload: ref.String(), Until: timestamppb.New(CertificatesEnd(ix, ref, life, now))}
		var resumes *timestamppb.Timestamp
		if _, r.Blocked = ix.Blocked(ref); suspends && !r.Blocked {
			// Suspend the workload even if it has no instances, because one may enroll before the change
			// takes effect.
			p.suspended, resumes = append(p.suspended, r), r.Until
		} else {
			r.Blocked = r.Blocked && suspends
			p.retired = append(p.retired, r)
		}
		for i := range st.InstancesOf(ref.String()) {
			p.removed = append(p.removed, &ztv1.RemovedInstance{Instance: i.Id, Workload: i.Workload, ResumesUntil: resumes})
			if r.Blocked {
				r.Instance = i.Id
			}
		}
	}
}

// resume records the instances that resume when their workload is added back.
func (p *plan) resume(st *state.State, workload spec.Ref, now time.Time) {
	for _, i := range resumable(st, workload, now) {
		p.resumed = append(p.resumed, &ztv1.InstanceRef{Instance: i.Id, Workload: i.Workload})
	}
}

// resumable returns the suspended instances that would resume if their workload were added back at the given
// time. It omits instances whose suspension has expired by then. The state may still list those instances,
// because the state's clock advances only when a log entry is applied.
func resumable(st *state.State, workload spec.Ref, now time.Time) (out []*logv1.Instance) {
	for i := range st.SuspendedOf(workload.String()) {
		if i.SuspendedUntil.AsTime().After(now) {
			out = append(out, i)
		}
	}
	return out
}

// resumedBy returns the instances that a past revision resumed. An instance counts as resumed if the revision
// added its workload and the instance had enrolled before that revision.
func resumedBy(st *state.State, r *logv1.Revision) (out []*ztv1.InstanceRef) {
	for _, c := range r.GetChanges() {
		if k := view.KeyOf(c.GetKey()); spec.HasInstances(k.Kind) && len(c.GetBefore()) == 0 {
			for i := range st.InstancesOf(spec.Ref{Namespace: k.Namespace, Name: k.Name}.String()) {
				if i.Enrolled.AsTime().Before(r.When.AsTime()) {
					out = append(out, &ztv1.InstanceRef{Instance: i.Id, Workload: i.Workload})
				}
			}
		}
	}
	return out
}

// tombstonedName returns a problem if a new workload cannot be created yet because its name is tombstoned. A
// name is tombstoned while an earlier workload with that name may still have valid certificates that must not
// be trusted. Peers would accept those certificates as belonging to the new workload.
func tombstonedName(st *state.State, old *view.View, d *spec.Document, now time.Time) (spec.Problem, bool) {
	const wait = "choose another name, or apply the workload after the old certificates expire"
	name := d.Ref().String()
	if r, ok := st.Retired(name); ok && r.Until.AsTime().After(now) {
		until := r.Until.AsTime().UTC().Format(time.RFC3339)
		message := fmt.Sprintf("the name %s is reserved because the workload was deleted and its certificates may be valid until %s", name, until)
		switch {
		case r.Blocked && r.Instance != "":
			message = fmt.Sprintf("%s was removed while it was blocked, and the certificate of its instance %s may be valid until %s", name, r.Instance, until)
		case r.Blocked:
			message = fmt.Sprintf("%s was removed while it was blocked, and its certificates may be valid until %s", name, until)
		case r.Instance != "":
			message = fmt.Sprintf("instance %s of %s was deregistered, and its certificate may be valid until %s", r.Instance, name, until)
		}
		return problemAt(d, "metadata.name", spec.CodeNameReserved, message, wait), true
	}
	if all := resumable(st, d.Ref(), now); len(all) > 0 {
		if by, blocked := withoutExpired(old, now).Index.Blocked(d.Ref()); blocked {
			i := all[0]
			return problemAt(d, "metadata.name", spec.CodeNameReserved,
				fmt.Sprintf("%s is blocked by %s, and the certificate of its instance %s may be valid until %s", name, by, i.Id, i.SuspendedUntil.AsTime().UTC().Format(time.RFC3339)),
				fmt.Sprintf("if the instance's keys are safe, run \"ztctl unblock %s\"; otherwise, run "+
					"\"ztctl deregister %s\" and apply the workload after that time", by, i.Id)), true
		}
	}
	return spec.Problem{}, false
}

// CertificatesEnd returns the time by which every current certificate of a workload's instances will have
// expired. The duration parameter is the result of LongestRecentLifetime.
func CertificatesEnd(ix *policy.Index, workload spec.Ref, life time.Duration, now time.Time) time.Time {
	return now.Add(max(life, ix.Settings(workload).SVIDTTL) + certificateMargin)
}

// LongestRecentLifetime returns the longest svidTTL (workload certificate lifetime) that any document had
// before a recent revision changed it. Certificates that were issued with the earlier setting may still be
// valid, so the current setting alone does not show when they expire. The result may overestimate the
// lifetime of a particular workload's certificates, which is safe because the result serves only as an upper
// bound.
func LongestRecentLifetime(st *state.State, now time.Time) time.Duration {
	return new(RecentLifetimes).Longest(st, now)
}

// RecentLifetimes computes LongestRecentLifetime repeatedly, without reading large revisions again. The zero value is
// ready to use, and is safe for concurrent use.
type RecentLifetimes struct {
	mu    sync.Mutex
	large map[weak.Pointer[logv1.Revision]]time.Duration // the results for the large revisions of the last call
}

// largeRevision is the minimum number of changes for which RecentLifetimes caches a revision's result.
const largeRevision = 16

// Longest returns the result of LongestRecentLifetime.
func (l *RecentLifetimes) Longest(st *state.State, now time.Time) (longest time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	large := make(map[weak.Pointer[logv1.Revision]]time.Duration, len(l.large))
	for r := range st.Revisions(0) {
		if now.Sub(r.When.AsTime()) > maxSVIDTTL {
			break // certificates issued before this revision have expired
		}
		if len(r.Changes) < largeRevision {
			longest = max(longest, longestBefore(r))
			continue
		}
		key := weak.Make(r)
		life, known := l.large[key]
		if !known {
			life = longestBefore(r)
		}
		large[key], longest = life, max(longest, life)
	}
	l.large = large
	return longest
}

// longestBefore returns the longest svidTTL that the documents had before a revision changed them.
func longestBefore(r *logv1.Revision) (longest time.Duration) {
	for _, c := range r.Changes {
		longest = max(longest, lifeBefore(c))
	}
	return longest
}

// lifeBefore returns the svidTTL that a document had before a change. It returns the maximum allowed svidTTL
// if the document cannot be decoded.
func lifeBefore(c *logv1.Change) time.Duration {
	kind := c.GetKey().GetKind()
	if kind != spec.KindMesh && kind != spec.KindSegment {
		return 0
	}
	d := &ztv1.Document{}
	if proto.Unmarshal(c.GetBefore(), d) != nil {
		return maxSVIDTTL
	}
	if kind == spec.KindMesh && d.GetMesh().GetSvidTtl() == nil {
		return spec.DefaultSVIDTTL
	}
	return max(d.GetMesh().GetSvidTtl().AsDuration(), d.GetSegment().GetSvidTtl().AsDuration())
}

// The losses method returns the running instances that a plan harms. An instance is harmed if its workload is
// removed or if it loses access to a service.
func (a *Applier) losses(stop policy.Stop, st *state.State, p *plan) []*ztv1.Loss {
	var out []*ztv1.Loss
	removed := map[string]bool{}
	deletes := slices.Clone(p.deletes)
	for _, d := range gatewaysOnlyIn(p.old, p.next) {
		deletes = append(deletes, logKey(d.Key()))
	}
	for _, k := range deletes {
		if !spec.HasInstances(k.Kind) {
			continue
		}
		ref := spec.Ref{Namespace: k.Namespace, Name: k.Name}.String()
		removed[ref] = true
		if n := a.running(st, ref); n > 0 {
			out = append(out, &ztv1.Loss{Workload: ref, Instances: n, Removed: true})
		}
	}
	now := a.cfg.Now()
	old, next := withoutExpired(p.old, now).Index, withoutExpired(p.next, now).Index
	for _, ref := range p.reconfigured {
		workload := ref.String()
		n := a.running(st, workload)
		if n == 0 || removed[workload] || stop.Stopped() {
			continue
		}
		kept := callees(next, ref)
		lost := callees(old, ref)
		maps.DeleteFunc(lost, func(service string, _ bool) bool { return kept[service] })
		if len(lost) > 0 {
			out = append(out, &ztv1.Loss{Workload: workload, Instances: n, Services: slices.Sorted(maps.Keys(lost))})
		}
	}
	slices.SortFunc(out, func(x, y *ztv1.Loss) int { return cmp.Compare(x.Workload, y.Workload) })
	return out
}

// running counts the connected instances of a workload.
func (a *Applier) running(st *state.State, workload string) (n uint32) {
	for i := range st.InstancesOf(workload) {
		if a.cfg.Connected(i.Id) {
			n++
		}
	}
	return n
}

// callees returns the services that a workload may call.
func callees(ix *policy.Index, caller spec.Ref) map[string]bool {
	out := map[string]bool{}
	for _, d := range ix.Destinations(caller) {
		out[d.Service.String()] = true
	}
	for _, e := range ix.Externals(caller) {
		out[e.Service.String()] = true
	}
	return out
}
