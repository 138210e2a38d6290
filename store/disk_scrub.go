package store

import (
	"cmp"
	"time"

	"github.com/ztmesh/ztmesh/store/disk"
)

// runScrub periodically checks the log and the snapshots for damage, so that damage is found while the other
// servers still have intact copies. If it finds damage, it stops the store, because a server must not vote
// with damaged data.
func (s *Store) runScrub() {
	every := cmp.Or(s.cfg.Timing.Scrub, time.Hour)
	tick := time.NewTicker(every)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
		case <-s.end.ch:
			return
		}
		if err := s.disk.Check(s.end.ch); disk.IsDamage(err) {
			s.end.set(disk.Unreadable(err))
			return
		} else if err != nil { // For example, the process has too many open files.
			s.cfg.Logger.Warn("log and snapshots were not checked for damage", "again_in", every, "error", err)
			continue
		}
		s.metrics.scrubs.Inc()
		s.metrics.scrubbed.Set(float64(s.cfg.Now().Unix()))
	}
}
