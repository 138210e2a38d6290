package state

import logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"

// Retired returns the tombstone for the name of a deleted workload ("namespace/name"). A tombstone prevents a
// name from being reused, and records the reason and its own expiration time. Retired returns false if the
// name has no tombstone, or if the tombstone had expired at the time of the last applied entry.
func (s *State) Retired(workload string) (*logv1.Retired, bool) {
	r, ok := s.retired.Get([]byte(workload))
	if !ok || !laterThan(r.GetUntil(), s.when) {
		return nil, false
	}
	return r, true
}

// The retire method creates tombstones for the names of deleted workloads. A tombstone prevents a name from
// being reused until the tombstone expires. The method also removes expired tombstones.
func (s *State) retire(names []*logv1.Retired, gone map[string]bool) {
	if len(names) == 0 {
		return
	}
	s.forgetRetired()
	retired, end := s.retired.Txn(), s.retiredEnd.Txn()
	for _, r := range names {
		if !gone[r.GetWorkload()] || !laterThan(r.GetUntil(), s.when) {
			continue
		}
		if old, had := retired.Insert([]byte(r.GetWorkload()), r); had {
			end.Delete(retiredKey(old))
		}
		end.Insert(retiredKey(r), r.GetWorkload())
	}
	s.retired, s.retiredEnd = retired.Commit(), end.Commit()
}

// forgetRetired removes expired tombstones, so that their names can be reused.
func (s *State) forgetRetired() {
	retired, end := s.retired.Txn(), s.retiredEnd.Txn()
	for {
		k, workload, ok := end.Root().Minimum()
		if !ok {
			break
		}
		if old, _ := retired.Get([]byte(workload)); laterThan(old.GetUntil(), s.when) {
			break
		}
		end.Delete(k)
		retired.Delete([]byte(workload))
	}
	s.retired, s.retiredEnd = retired.Commit(), end.Commit()
}

func retiredKey(r *logv1.Retired) []byte { return timeKey(r.GetUntil(), r.GetWorkload()) }

// retireName creates a tombstone that prevents a workload's name from being reused. If the name already has a
// tombstone that expires no earlier than the new one, the existing tombstone is kept.
func (s *State) retireName(r *logv1.Retired) {
	s.forgetRetired()
	old, had := s.retired.Get([]byte(r.GetWorkload()))
	if had && !r.GetUntil().AsTime().After(old.GetUntil().AsTime()) {
		return
	}
	if had {
		s.retiredEnd, _, _ = s.retiredEnd.Delete(retiredKey(old))
	}
	s.retired, _, _ = s.retired.Insert([]byte(r.GetWorkload()), r)
	s.retiredEnd, _, _ = s.retiredEnd.Insert(retiredKey(r), r.GetWorkload())
}
