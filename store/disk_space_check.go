package store

import (
	"fmt"
	"time"

	"github.com/ztmesh/ztmesh/store/disk"
)

// watchSpace checks the free disk space every second until the store stops.
func (s *Store) watchSpace() {
	tick := time.NewTicker(time.Second)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
			if err := s.reserve.Check(); err != nil {
				s.end.set(fmt.Errorf("check free disk space: %w", err))
				return
			}
		case <-s.end.ch:
			return
		}
	}
}

// Full reports whether the disk is considered full. While the disk is full, this server rejects entries that
// would increase the size of the state (see state.Grows). The server still accepts all other entries.
func (s *Store) Full() bool { return s.reserve.Full() }

// MaxReserve returns the largest usable Config.Reserve for the file system that contains the given directory.
// The directory does not have to exist yet. With a larger reserve, the disk would always be considered full.
func MaxReserve(dir string) (uint64, error) { return disk.MaxReserve(dir) }
