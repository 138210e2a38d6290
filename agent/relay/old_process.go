package relay

import (
	"context"
	"maps"
	"slices"
	"strconv"
	"sync"

	endpointv3 "github.com/envoyproxy/go-control-plane/envoy/config/endpoint/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"

	"github.com/ztmesh/ztmesh/internal/util/broadcast"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/xds"
)

// During an upgrade of Envoy, two processes use the relay. Only the new process has a stream to a server, because the
// servers keep one status for each instance and reject two streams with different features. The old process follows
// the store, and thus receives each change as soon as the new process has accepted it.

// An Upgrade names the Envoy processes of an upgrade by their xds.ProcessOf. The zero value means that one process runs.
type Upgrade struct {
	Old string
	// New is set while the old process still serves. The old process keeps its stream until the new one connects.
	New string
	// ResetListener is set once the old process has stopped its listeners, and is then sent to that process.
	ResetListener *discoveryv3.Resource
}

// processes tracks which process the relay forwards to a server.
type processes struct {
	changed *broadcast.Signal

	mu        sync.Mutex // guards the following fields
	upgrade   Upgrade
	connected bool               // upgrade.New has opened a stream
	blocked   bool               // a server has announced a Block on that stream
	forwarded map[string]int     // the number of open streams that do not follow the store, by process
	features  xds.Features       // of the newest such stream
	rejection string             // of the last NACK on such a stream since the upgrade began
	known     map[[2]string]bool // the types and names that the store had when upgrade.Old got its role
	follower  *follower          // nil unless the old process has a stream that follows the store
}

// SetUpgrade tells the relay which processes run. It ends the stream of a process whose role changes, which makes
// that process reconnect.
func (r *Relay) SetUpgrade(u Upgrade) {
	p := &r.processes
	p.mu.Lock()
	defer p.mu.Unlock()
	if u.New != p.upgrade.New {
		p.connected, p.blocked, p.rejection = false, false, ""
	}
	if u.Old != p.upgrade.Old {
		p.known = nil
	}
	if u.Old != "" && p.known == nil {
		p.known = map[[2]string]bool{}
		for _, typeURL := range followedTypes {
			for _, resource := range r.store.all(typeURL) {
				p.known[[2]string{typeURL, resource.Name}] = true
			}
		}
	}
	p.upgrade = u
	p.changed.Send()
}

// Rejection returns Envoy's message for the last resource that the new process of an upgrade has rejected, or "".
func (r *Relay) Rejection() string {
	r.processes.mu.Lock()
	defer r.processes.mu.Unlock()
	return r.processes.rejection
}

// AwaitBlock waits until a server announces a Block to the new process of an upgrade, and reports whether that happened before ctx
// was canceled. The old process may not get the Block until the upgrade has succeeded or failed.
func (r *Relay) AwaitBlock(ctx context.Context) bool {
	return r.processes.await(ctx, func() bool { return r.processes.blocked })
}

// isNew reports whether a process is starting beside the serving one.
func (p *processes) isNew(process string) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return process != "" && process == p.upgrade.New
}

// noteBlock records that a server has announced a Block to a process.
func (p *processes) noteBlock(process string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.blocked = p.blocked || process == p.upgrade.New
	p.changed.Send()
}

// OldIsBehind reports whether the old process of an upgrade lacks a change that the new process has accepted.
func (r *Relay) OldIsBehind() bool {
	p := &r.processes
	p.mu.Lock()
	f, follows := p.follower, p.followsLocked(p.upgrade.Old)
	p.mu.Unlock()
	return follows && (f == nil || f.isBehind())
}

// followsLocked reports whether a process must follow the store. The caller must hold p.mu.
func (p *processes) followsLocked(process string) bool {
	return process != "" && process == p.upgrade.Old && (p.upgrade.New == "" || p.connected)
}

// join registers the stream of a process until the returned function is called, and reports whether the stream must
// follow the store. It ends the stream when that result changes.
func (p *processes) join(c *envoyCall, first *discoveryv3.DeltaDiscoveryRequest) (follows bool, leave func()) {
	process := xds.ProcessOf(first.GetNode())
	ctx, cancel := context.WithCancel(c.request.Context())
	p.mu.Lock()
	isNew, old := process != "" && process == p.upgrade.New, p.upgrade.Old
	p.connected = p.connected || isNew
	if follows = p.followsLocked(process); !follows {
		p.forwarded[process]++
		p.features = xds.FeaturesOf(first.GetNode())
	}
	p.changed.Send()
	p.mu.Unlock()
	var watching sync.WaitGroup
	watching.Go(func() {
		if p.await(ctx, func() bool { return p.followsLocked(process) != follows }) {
			c.request.Body.Close() // unblocks c.receive
		}
	})
	if isNew { // two streams must not write to the store at once
		p.await(ctx, func() bool { return p.forwarded[old] == 0 })
	}
	return follows, func() {
		cancel()
		watching.Wait()
		p.mu.Lock()
		defer p.mu.Unlock()
		if !follows {
			if p.forwarded[process]--; p.forwarded[process] == 0 {
				delete(p.forwarded, process)
			}
		}
		p.changed.Send()
	}
}

// await waits until a condition holds, and reports whether it did so before ctx was canceled. It locks p.mu while it
// evaluates the condition.
func (p *processes) await(ctx context.Context, condition func() bool) bool {
	for {
		changed := p.changed.Next()
		p.mu.Lock()
		ok := condition()
		p.mu.Unlock()
		if ok || wait.For(ctx, changed) != nil {
			return ok
		}
	}
}

// noteRejection records the message of a NACK.
func (p *processes) noteRejection(m *discoveryv3.DeltaDiscoveryRequest) {
	if m.GetErrorDetail() == nil {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.rejection = m.ErrorDetail.Message
}

// followedTypes lists the resource types in the order in which a follower sends their changes. Resources come after
// those that they refer to. Policies come before the runtime layer, which may reopen a gate that they must guard.
var followedTypes = []string{
	xds.SecretType, xds.ClusterType, xds.EndpointType, xds.ExtensionType, xds.RuntimeType, xds.ListenerType, xds.RouteType,
}

// A follower sends the changes of the store to the old process, on one ADS stream.
type follower struct {
	store    *store
	features xds.Features
	known    map[[2]string]bool // see processes; reveals the removals that have preceded the stream

	mu       sync.Mutex                      // guards the following fields
	types    map[string]map[string]*followed // by type and name; has a type once Envoy has requested it
	pending  map[string][]*followed          // the resources of each unanswered response, by nonce
	nonce    int
	outdated <-chan struct{} // closed when the store has changed since the last call of changes
	withheld bool            // the last call of changes has left out a change
}

// followed is the state of one resource in the old process.
type followed struct {
	version  string // the last one that Envoy has or was sent; empty if there is none
	stored   bool   // the store has had the resource, so its absence is a removal and not a damaged file
	rejected bool
}

func (r *Relay) newFollower(features xds.Features) *follower {
	r.processes.mu.Lock()
	defer r.processes.mu.Unlock()
	return &follower{
		store: r.store, features: features, known: r.processes.known, types: map[string]map[string]*followed{}, pending: map[string][]*followed{},
	}
}

// serveFollower serves the old process until its stream ends.
func (r *Relay) serveFollower(c *envoyCall, m *discoveryv3.DeltaDiscoveryRequest) error {
	p := &r.processes
	f := r.newFollower(xds.FeaturesOf(m.GetNode()))
	c.listeners, c.removed = nil, nil // the old process receives no listener with a port
	f.handle(m)
	p.mu.Lock()
	p.follower = f
	p.mu.Unlock()
	defer func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		if p.follower == f {
			p.follower = nil
		}
	}()

	requested, ended := make(chan struct{}, 1), make(chan struct{})
	defer func() {
		c.request.Body.Close() // unblocks c.receive
		<-ended
	}()
	go func() {
		defer close(ended)
		for m, _, err := c.receive(); err == nil; m, _, err = c.receive() {
			if m.ErrorDetail != nil {
				r.cfg.Logger.Error("the old Envoy rejects a change, so receipts stay pending until that process ends", "type", m.TypeUrl, "error", m.ErrorDetail.Message)
			}
			f.handle(m)
			wait.Wake(requested)
		}
	}()
	for {
		stored, moved := r.store.changed.Next(), p.changed.Next()
		p.mu.Lock()
		upgrade, features := p.upgrade, p.features
		p.mu.Unlock()
		for _, response := range f.changes(upgrade, features, stored) {
			if err := c.send(response, nil); err != nil {
				return err
			}
		}
		select {
		case <-stored:
		case <-moved:
		case <-requested:
		case <-ended:
			return nil
		}
	}
}

// handle records one of Envoy's requests.
func (f *follower) handle(m *discoveryv3.DeltaDiscoveryRequest) {
	f.mu.Lock()
	defer f.mu.Unlock()
	byName := f.types[m.TypeUrl]
	if byName == nil {
		byName = map[string]*followed{}
		f.types[m.TypeUrl], f.outdated = byName, nil
	}
	for name, version := range m.InitialResourceVersions {
		byName[name] = &followed{version: version, stored: f.known[[2]string{m.TypeUrl, name}]}
	}
	for _, name := range m.ResourceNamesSubscribe {
		if _, has := m.InitialResourceVersions[name]; !has && name != "*" {
			byName[name], f.outdated = &followed{}, nil
		}
	}
	for _, name := range m.ResourceNamesUnsubscribe {
		delete(byName, name)
	}
	for _, e := range f.pending[m.ResponseNonce] {
		e.rejected = m.ErrorDetail != nil
	}
	delete(f.pending, m.ResponseNonce)
}

// isBehind reports whether Envoy has not accepted everything that the store has for it.
func (f *follower) isBehind() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	select {
	case <-f.outdated:
		return true
	default:
	}
	for _, byName := range f.types {
		for _, e := range byName {
			if e.rejected {
				return true
			}
		}
	}
	return f.outdated == nil || f.withheld || len(f.pending) > 0 || f.types[xds.RuntimeType] == nil
}

// changes returns the responses that bring Envoy up to date. The features are those of the new process, and the
// channel must be closed by the next change of the store.
//
// While the old process still serves, it must not depend on a new process that may fail. It therefore loses no resource,
// and gets none that the servers have built for other features.
func (f *follower) changes(u Upgrade, features xds.Features, outdated <-chan struct{}) (out []*discoveryv3.DeltaDiscoveryResponse) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.outdated, f.withheld = outdated, false
	serves := u.ResetListener == nil
	for _, typeURL := range followedTypes {
		if f.types[typeURL] == nil {
			continue
		}
		changed, removed := f.differences(typeURL, u.ResetListener)
		if serves && len(removed) > 0 {
			removed, f.withheld = nil, true
		}
		portable := typeURL == xds.RuntimeType || typeURL == xds.SecretType || typeURL == xds.EndpointType
		if typeURL == xds.EndpointType && !f.features.CrossesNetworks { // tunnels need a listener that this process lacks
			changed = slices.DeleteFunc(changed, hasTunnels)
		}
		if serves && len(changed) > 0 && features != f.features && !portable {
			changed, f.withheld = nil, true
		}
		if typeURL == xds.ExtensionType { // the server has ordered the filters of Blocks and the policies
			f.store.sortByAcceptance(typeURL, changed)
		}
		size := max(1, len(changed))
		if typeURL == xds.ExtensionType || typeURL == xds.RuntimeType { // see store.respond
			size = 1
		}
		for some := range slices.Chunk(changed, size) {
			out = append(out, f.response(typeURL, some, nil))
		}
		if len(removed) > 0 {
			out = append(out, f.response(typeURL, nil, removed))
		}
	}
	return out
}

// differences compares Envoy's resources of one type with the store. The caller must hold f.mu.
func (f *follower) differences(typeURL string, reset *discoveryv3.Resource) (changed []*discoveryv3.Resource, removed []string) {
	byName := f.types[typeURL]
	if slices.Contains(wildcardTypes, typeURL) {
		for _, r := range f.store.all(typeURL) {
			if byName[r.Name] == nil {
				byName[r.Name] = &followed{}
			}
		}
	}
	for _, name := range slices.Sorted(maps.Keys(byName)) {
		e, r := byName[name], f.store.get(typeURL, name)
		switch e.stored = e.stored || r != nil; {
		case r == nil:
			if e.stored && e.version != "" && (typeURL == xds.ExtensionType || slices.Contains(wildcardTypes, typeURL)) {
				removed = append(removed, name)
			}
		case r.Version == e.version:
		case typeURL == xds.ListenerType && (e.version != "" || !isInternalListener(r)):
			e.version = r.Version // an update would end the listener's connections, and a new listener would accept some
		default:
			changed = append(changed, r)
		}
	}
	if typeURL == xds.ListenerType && reset != nil && byName[reset.Name] == nil {
		byName[reset.Name], changed = &followed{}, append(changed, reset)
	}
	return changed, removed
}

// The response method returns a response, and records it as sent. The caller must hold f.mu.
func (f *follower) response(typeURL string, changed []*discoveryv3.Resource, removed []string) *discoveryv3.DeltaDiscoveryResponse {
	f.nonce++
	m := &discoveryv3.DeltaDiscoveryResponse{TypeUrl: typeURL, Nonce: strconv.Itoa(f.nonce), Resources: changed, RemovedResources: removed}
	var sent []*followed
	for _, r := range changed {
		e := f.types[typeURL][r.Name]
		e.version, m.SystemVersionInfo, sent = r.Version, r.Version, append(sent, e)
		if endpoints := f.types[xds.EndpointType][r.Name]; typeURL == xds.ClusterType && endpoints != nil {
			endpoints.version = "" // a rebuilt cluster waits for its endpoints without requesting them
		}
	}
	for _, name := range removed {
		e := f.types[typeURL][name]
		e.version, sent = "", append(sent, e)
	}
	f.pending[m.Nonce] = sent
	return m
}

// isInternalListener reports whether a resource is a listener that only Envoy's own clusters can reach.
func isInternalListener(r *discoveryv3.Resource) bool {
	var l listenerv3.Listener
	return r.GetResource().UnmarshalTo(&l) == nil && l.GetInternalListener() != nil
}

// hasTunnels reports whether an endpoints resource has instances behind a network gateway.
func hasTunnels(r *discoveryv3.Resource) bool {
	var endpoints endpointv3.ClusterLoadAssignment
	_ = r.GetResource().UnmarshalTo(&endpoints) // Envoy reports a damaged resource
	return slices.ContainsFunc(endpoints.GetEndpoints(), func(group *endpointv3.LocalityLbEndpoints) bool {
		return slices.ContainsFunc(group.GetLbEndpoints(), func(e *endpointv3.LbEndpoint) bool {
			_, _, _, tunnel := xds.ReadTunnelName(e.GetEndpoint().GetAddress().GetEnvoyInternalAddress().GetEndpointId())
			return tunnel
		})
	})
}
