package agent

import (
	"cmp"
	"crypto/rand"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/errinfo"
	"github.com/ztmesh/ztmesh/internal/wire/nodeheader"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// conflictLogInterval is how often the agent logs a continuing conflict.
const conflictLogInterval = time.Minute

// The claim type holds the state with which the agent keeps its claim on the instance in agreement with the
// servers.
type claim struct {
	// The session field distinguishes this process from the agents that run on copies of the data directory.
	session string
	// The disputed field is set if the servers reported a placement that differs from the agent's record. A
	// signal on the check channel then wakes syncPlacement.
	disputed atomic.Bool
	check    chan struct{}
	// A signal on the misnamed channel wakes syncName.
	misnamed chan struct{}

	mu     sync.Mutex // guards the fields below
	logged time.Time  // when the conflict was last logged; zero if there is no conflict
	// The tenure field is the time since which this process has been the instance's registered machine, or zero.
	// With it, the agent regains the instance from a copy that started while the agent was disconnected.
	tenure time.Time
}

func newClaim() *claim {
	return &claim{session: rand.Text(), check: make(chan struct{}, 1), misnamed: make(chan struct{}, 1)}
}

// The headers method returns the request headers that describe this machine to the servers.
func (a *Agent) headers(in *datadir.Instance) map[string]string {
	a.claim.mu.Lock()
	out := map[string]string{nodeheader.Session: nodeheader.WithTenure(a.claim.session, a.claim.tenure)}
	a.claim.mu.Unlock()
	if address := a.configured(in.Record).Address; address != "" && isLocal(address) {
		out[nodeheader.Address] = address
	}
	return out
}

// startTenure records that the servers have accepted this process as the instance's registered machine.
func (a *Agent) startTenure() {
	now := a.now()
	a.claim.mu.Lock()
	defer a.claim.mu.Unlock()
	if a.claim.tenure.IsZero() {
		a.claim.tenure = now
	}
}

// noteConflict reports whether err means that another machine is running this instance. If so, it also reports
// the conflict in the log and in the agent's status.
func (a *Agent) noteConflict(err error) bool {
	rejection, ok := errors.AsType[interface {
		error
		GRPCStatus() *status.Status
	}](err)
	if !ok || !errinfo.DuplicateInstance.Matches(rejection) {
		return false
	}
	message := rejection.GRPCStatus().Message()
	a.claim.mu.Lock()
	defer a.claim.mu.Unlock()
	a.claim.tenure = time.Time{} // otherwise, a displaced copy would win when the original restarts
	a.relay.SetConflict(message)
	if now := a.now(); now.Sub(a.claim.logged) >= conflictLogInterval {
		a.claim.logged = now
		a.log.Error("another machine is running this instance, so the servers reject this agent", "error", message)
	}
	return true
}

// endConflict records that a server has admitted this agent.
func (a *Agent) endConflict() {
	a.claim.mu.Lock()
	defer a.claim.mu.Unlock()
	if !a.claim.logged.IsZero() {
		a.claim.logged = time.Time{}
		a.relay.SetConflict("")
		a.log.Info("the conflict has ended, and this agent now runs the instance")
	}
}

// errWrongMode is returned for a Confirm stream whose server is mistaken about whether the instance has a proxy.
var errWrongMode = errors.New("the server has an outdated proxyless setting for this instance")

// compareRegistration compares the placement in the response headers of a Confirm stream with the agent's
// record. If they differ, the agent registers its placement again. They can differ after the servers or the
// data directory were restored from an older copy.
func (a *Agent) compareRegistration(headers metadata.MD) error {
	values, theirs := headers.Get(nodeheader.Registered), &ztv1.PlaceRequest{}
	if len(values) != 1 || proto.Unmarshal([]byte(values[0]), theirs) != nil {
		return nil // the server is older, or it has rejected the stream
	}
	a.endConflict()
	if len(headers.Get(nodeheader.InService)) > 0 {
		a.startTenure()
	}
	if theirs.Name != nil && a.cfg.Name != "" && theirs.GetName() != a.cfg.Name {
		wait.Wake(a.claim.misnamed)
	}
	in := a.instance.Load()
	if theirs.Address == "" || theirs.Address == in.Address && cmp.Or(theirs.DialAddress, theirs.Address) == cmp.Or(in.DialAddress, in.Address) &&
		theirs.Zone == in.Zone && theirs.Weight == in.Weight && theirs.EgressAddress == in.EgressAddress &&
		theirs.GetIntercepts() == in.Intercepts && theirs.GetProxyless() == in.Proxyless && (!theirs.Joining || in.Joining) &&
		theirs.GetSubset() == in.Subset {
		return nil
	}
	a.claim.disputed.Store(true)
	wait.Wake(a.claim.check)
	if theirs.GetProxyless() != in.Proxyless {
		return errWrongMode
	}
	return nil
}
