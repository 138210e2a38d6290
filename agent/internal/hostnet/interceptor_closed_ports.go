package hostnet

import (
	"context"
	"reflect"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/agent/intercept"
	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// Callers outside the mesh send no health checks, so the rules refuse their connections while the application is not
// listening. The agent polls for that only on ports with an Exception. It polls quickly while such a port is closed,
// because the rules refuse callers until the agent has noticed the application's new socket.
const (
	openPortPoll   = 500 * time.Millisecond
	closedPortPoll = 40 * time.Millisecond
)

// exceptedPort is a served port that has a plaintext Exception.
type exceptedPort struct {
	name   string
	number uint16
}

// watchClosedPorts updates the rules whenever the application on a port with an Exception stops or starts listening.
func (i *Interceptor) watchClosedPorts(ctx context.Context) error {
	for {
		var closed []exceptedPort
		for _, p := range *i.excepted.Load() {
			if i.applications.State(ctx, p.name) == NotListening {
				closed = append(closed, p)
			}
		}
		if !slices.Equal(closed, *i.closed.Swap(&closed)) {
			wait.Wake(i.wake)
		}
		interval := openPortPoll
		if closed != nil {
			interval = closedPortPoll
		}
		if wait.Sleep(ctx, interval) != nil {
			return nil
		}
	}
}

// updateClosedPorts changes only the closed ports of the loaded rules. It keeps an update that fails for another reason
// from refusing the callers of an application that is listening again. The caller must hold i.updating.
func (i *Interceptor) updateClosedPorts(apply func(intercept.Rules) error) error {
	next := i.applied
	if next.NotListening = i.closedPorts(); len(i.applied.NotListening) == 0 || reflect.DeepEqual(next, i.applied) {
		return nil
	}
	err := apply(next)
	if err == nil {
		i.applied = next
	}
	return err
}

// closedPorts returns the value of intercept.Rules.NotListening.
func (i *Interceptor) closedPorts() map[uint16]intercept.Admitted {
	out := map[uint16]intercept.Admitted{}
	for _, p := range *i.closed.Load() {
		if a, refusable := i.admitted(p); refusable && a.Ranges != nil {
			out[p.number] = a
		}
	}
	return out
}
