package controlplane

import (
	"errors"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/cluster"
)

// wrongClock is a clock that is always skewed.
type wrongClock struct{}

func (wrongClock) Check() error { return cluster.ErrClock }

// TestWrongClockProposesNothing checks that a server with a skewed clock writes no entries to the Raft log.
func TestWrongClockProposesNothing(t *testing.T) {
	t.Parallel()
	log := raftLog{clock: wrongClock{}}
	_, proposed := log.Propose(t.Context(), nil)
	_, submitted := log.Submit(t.Context(), nil)
	for name, err := range map[string]error{"an entry": proposed, "a change": submitted} {
		if !errors.Is(err, apierr.ErrClock) {
			t.Errorf("%s: %v", name, err)
		}
	}
}
