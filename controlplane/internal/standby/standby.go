// Package standby decides whether callers may keep using an instance that is disconnected from the servers.
//
// Such an instance may be dead, or may have lost only the servers. The leader cannot tell, so it puts the instance on standby,
// and the callers' health checks decide. Mutual TLS keeps them from calling another workload at the same address. A pod is never
// on standby, because Kubernetes soon gives its address to another pod.
package standby

import (
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/internal/networks"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/wire/standbyend"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// Begin returns the record for an instance that is being withdrawn, or nil if it cannot be on standby. The instance was last
// connected at the given time, and has at least the given revision.
func Begin(ix *policy.Index, i *logv1.Instance, seen time.Time, revision uint64) *logv1.InstanceStandby {
	ref := view.Instance(i).Workload
	if w, ok := ix.Workload(ref); !ok || i.Pod != nil || i.State != logv1.InstanceState_INSTANCE_STATE_SERVING ||
		len(w.Ports) == 0 && len(ix.GatewayServices(ref)) == 0 {
		return nil
	}
	return &logv1.InstanceStandby{Instance: i.Id, Standby: &logv1.Standby{Revision: revision, Until: timestamppb.New(seen.Add(ix.Settings(ref).SVIDTTL))}}
}

// RevisionAtEnrollment returns the oldest revision that an instance's proxy can have, or 0 if the history does not have it.
func RevisionAtEnrollment(st *state.State, i *logv1.Instance) uint64 {
	for r := range st.Revisions(0) {
		if r.When.AsTime().Before(i.Enrolled.AsTime()) {
			return r.Revision
		}
	}
	return 0
}

// A Reviewer decides when standby ends. It remembers earlier specs and its comparisons with them, which can take seconds.
type Reviewer struct {
	Views *view.Cache

	past     map[uint64]*view.View // by revision; nil if the history does not reach back to it
	outdated map[workloadAt]bool
	revision uint64    // for which the results in outdated hold
	expires  time.Time // when a document next takes effect or expires; zero if never
}

type workloadAt struct {
	workload spec.Ref
	revision uint64
}

// Review returns the records that must change. It stops early if the canceled function returns an error.
func (r *Reviewer) Review(st *state.State, now time.Time, canceled func() error) (changes []*logv1.InstanceStandby, err error) {
	var pending []*logv1.Instance
	needed := map[uint64]bool{}
	for i := range st.Instances() {
		if i.Standby != nil && i.Standby.Ended != standbyend.Expired {
			pending, needed[i.Standby.Revision] = append(pending, i), true
		}
	}
	maps.DeleteFunc(r.past, func(revision uint64, _ *view.View) bool { return !needed[revision] })
	if pending == nil {
		return nil, nil
	}
	v, err := r.Views.At(st)
	if err != nil {
		return nil, err
	}
	if r.outdated == nil || r.revision != st.Revision() || !r.expires.IsZero() && !now.Before(r.expires) {
		r.revision, r.outdated = st.Revision(), map[workloadAt]bool{}
		r.expires, _ = v.Index.NextChange(now)
	}
	for _, i := range pending {
		next := &logv1.Standby{Revision: i.Standby.Revision, Until: i.Standby.Until}
		switch {
		case !now.Before(next.Until.AsTime()):
			next.Ended = standbyend.Expired
		case isReplaced(st, networks.In(v.Index), i):
			next.Ended = standbyend.Replaced
		case r.isOutdated(st, v, workloadAt{view.Instance(i).Workload, next.Revision}, now, canceled):
			next.Ended = standbyend.Outdated
		}
		if next.Ended != i.Standby.Ended {
			changes = append(changes, &logv1.InstanceStandby{Instance: i.Id, Standby: next})
		}
	}
	return changes, canceled()
}

// isReplaced reports whether another instance of the same workload, and thus with the same ports, has proven an instance's address.
func isReplaced(st *state.State, all networks.List, i *logv1.Instance) bool {
	address := state.DialAddress(i)
	for other := range st.InstancesOf(i.Workload) {
		if other.ProvenAddress == address && state.DialAddress(other) == address && all.NameOf(other) == all.NameOf(i) &&
			(!other.Withdrawn || other.Enrolled.AsTime().After(i.Enrolled.AsTime())) {
			return true
		}
	}
	return false
}

// isOutdated reports whether a proxy with an earlier revision may allow a call that the current spec denies.
func (r *Reviewer) isOutdated(st *state.State, v *view.View, at workloadAt, now time.Time, canceled func() error) bool {
	past, known := r.past[at.revision]
	if !known {
		if past = viewAt(st, v, at.revision); r.past == nil {
			r.past = map[uint64]*view.View{}
		}
		r.past[at.revision] = past
	}
	if _, known := r.outdated[at]; !known {
		r.outdated[at] = past == nil || v.Index.RemovesAccess(past.Index, at.workload, now, canceled)
	}
	return r.outdated[at]
}

// viewAt returns the spec at an earlier revision, given the state's own, or nil if the history does not have it.
func viewAt(st *state.State, v *view.View, revision uint64) *view.View {
	later, complete := st.RevisionsAfter(revision)
	if !complete {
		return nil
	}
	for _, r := range slices.Backward(slices.Collect(later)) {
		var err error
		if v, err = v.Undo(r); err != nil {
			return nil
		}
	}
	return v
}
