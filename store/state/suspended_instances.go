package state

import (
	"iter"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// The suspended function reports whether an instance is suspended. An instance is suspended when its workload
// is deleted. Only the Suspended and SuspendedOf methods return suspended instances, so authorization lookups
// do not find them.
//
// A suspension lasts as long as the instance's certificates may still be valid. The instance resumes only if
// its workload is recreated within that time.

func suspended(in *logv1.Instance) bool {
	return in.GetState() == logv1.InstanceState_INSTANCE_STATE_SUSPENDED
}

// Suspended returns the suspended instance with the given ID. An instance is suspended when its workload is
// deleted, and resumes if the workload is recreated before the suspension expires. Suspended returns false
// once the suspension has expired.
func (s *State) Suspended(id string) (*logv1.Instance, bool) {
	in, ok := s.instances.Get([]byte(id))
	if !ok || !s.resumable(in) {
		return nil, false
	}
	return in, true
}

// SuspendedOf returns the suspended instances of a deleted workload ("namespace/name"), sorted by ID. It
// includes only the instances that would resume if the workload were recreated now.
func (s *State) SuspendedOf(workload string) iter.Seq[*logv1.Instance] {
	return s.membersOf(workload, s.resumable)
}

func (s *State) resumable(in *logv1.Instance) bool {
	return suspended(in) && laterThan(in.GetSuspendedUntil(), s.when)
}

// The suspend method suspends an instance. Suspension overwrites the instance's previous state. If that state
// was "leaving", the method therefore also marks the instance as removed from load balancing. When such an
// instance resumes, it receives no traffic until its proxy contacts a server again.
func (s *State) suspend(in *logv1.Instance, until *timestamppb.Timestamp) {
	in = proto.CloneOf(in)
	if in.GetState() == logv1.InstanceState_INSTANCE_STATE_LEAVING {
		in.Withdrawn, in.Standby = true, nil
	}
	in.State, in.SuspendedUntil = logv1.InstanceState_INSTANCE_STATE_SUSPENDED, until
	s.putInstance(in)
}

// resume reactivates the suspended instances of the given workloads, and removes the instances whose
// suspension has expired.
func (s *State) resume(workloads []string, c *Changes) {
	for _, w := range workloads {
		for in := range s.membersOf(w, suspended) {
			c.InstanceIDs = append(c.InstanceIDs, in.GetId())
			if !s.resumable(in) {
				s.removeInstance(in.GetId())
				continue
			}
			in = proto.CloneOf(in)
			in.State, in.SuspendedUntil = logv1.InstanceState_INSTANCE_STATE_SERVING, nil
			s.putInstance(in)
		}
	}
}

// forgetSuspended removes the suspended instances whose workload was not recreated in time.
func (s *State) forgetSuspended(c *Changes) {
	for {
		_, id, ok := s.suspendedEnd.Root().Minimum()
		if !ok {
			return
		}
		if in, _ := s.instances.Get([]byte(id)); s.resumable(in) {
			return
		}
		s.removeInstance(id)
		c.InstanceIDs = append(c.InstanceIDs, id)
	}
}
