package controlplane

import (
	"fmt"

	"github.com/ztmesh/ztmesh/store/state"
)

// watcher is a function that the store calls after each state change.
type watcher = func(*state.State, state.Changes) error

// checkEpoch stops the server if its Raft log belongs to another cluster epoch.
func (s *Server) checkEpoch(st *state.State, changed state.Changes) error {
	if _, epoch := st.Epoch(); changed.Trust && st.Initialized() && epoch != s.self.Epoch {
		return fmt.Errorf("this server belongs to cluster epoch %s, but its Raft log belongs to epoch %s; join the server to the cluster again", s.self.Epoch, epoch)
	}
	return nil
}

// sinceJoining hides the states from before this server joined from a watcher of the roots. A new server replays
// the log, in which it may see roots that have since been revoked. If it trusted those roots or let them sign its
// intermediate, the other servers could no longer connect to it.
func (s *Server) sinceJoining(watch watcher) watcher {
	joined := false
	return func(st *state.State, changed state.Changes) error {
		if !joined {
			_, epoch := st.Epoch()
			if _, known := st.Server(s.self.ID); !known || epoch != s.self.Epoch {
				return nil
			}
			joined, changed.Trust = true, true
		}
		return watch(st, changed)
	}
}

// keepRoots updates this server's trusted roots from the state. It also saves the roots and the sealed root
// key outside the Raft log, in case the log becomes unreadable.
func (s *Server) keepRoots(st *state.State, changed state.Changes) error {
	if !changed.Trust {
		return nil
	}
	return s.self.SetRoots(st.RootList())
}
