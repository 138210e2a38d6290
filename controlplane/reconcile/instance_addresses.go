package reconcile

import (
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/xds"
)

// peerLists maintains the instance addresses that the connected proxies may call. The lists are separate from the
// workloads' configurations, so an instance change compiles nothing. It only reevaluates the instance's address
// in the lists that can contain it, and encodes the lists that differ.
type peerLists struct {
	directory view.Directory // nil until a proxy needs a list
	shared    map[peerKey]*peerList
	byCallee  map[string]listSet // see indexKeys
	claiming  listSet            // the lists that have or have had claims

	// Under a wide grant, the lists are long and much alike. These fields name the lists from which a new one may take its parts.
	recent  map[string]*peerList // the last result of listFor in each namespace
	last    *peerList            // the last result of listFor
	encoded [4]*peerList         // the lists that were encoded last
}

// peerKey holds everything that a list depends on, apart from the instances. Workloads with the same key share
// a list, as all workloads of a namespace do if they have only wide grants.
type peerKey struct {
	ports                       [sha256.Size]byte // see grantedPorts
	virtual, network            string
	namespace, cluster, consent string
}

// peerList holds the instance addresses that one or more workloads may call.
type peerList struct {
	*grantedPorts
	key      peerKey
	caller   view.Caller
	users    map[spec.Ref]bool           // the workloads whose configuration has the list
	peers    map[netip.Addr][]xds.Peer   // the slices are immutable
	claims   map[netip.Addr][]view.Claim // the further addresses of the callees
	claimed  map[spec.Ref][]netip.Addr   // the keys of claims, by callee
	resource *xds.Resource               // the encoded peers; nil if they have changed
}

// grantedPorts holds the ports that a workload may call by address. It is immutable.
type grantedPorts struct {
	destinations []xds.Destination       // the source of the other fields
	callees      []string                // the workloads that have a granted port; sorted
	targets      map[workloadPort]string // the xds.Peer.Target of each granted port
	hash         [sha256.Size]byte       // of the targets
}

type workloadPort struct {
	workload string
	port     uint32
}

// portsOf returns the granted ports among some destinations. It reuses those of a similar list if they are the same.
func portsOf(destinations []xds.Destination, similar []*peerList) *grantedPorts {
	for _, l := range similar {
		if xds.SamePeerTargets(l.destinations, destinations) {
			return l.grantedPorts
		}
	}
	g := &grantedPorts{destinations: destinations, targets: make(map[workloadPort]string, len(destinations))}
	var text []byte
	for i := range destinations {
		d := &destinations[i]
		if target := d.PeerTarget(); target != "" {
			g.targets[workloadPort{d.Service, d.PortNumber}], g.callees = target, append(g.callees, d.Service)
			text = append(append(binary.BigEndian.AppendUint32(text, d.PortNumber), target...), '\n')
		}
	}
	slices.Sort(g.callees)
	g.callees, g.hash = slices.Compact(g.callees), sha256.Sum256(text)
	return g
}

// differingCallees returns the workloads whose targets are not the same in g and other.
func (g *grantedPorts) differingCallees(other *grantedPorts) map[string]bool {
	out := map[string]bool{}
	if g.hash == other.hash {
		return out
	}
	for _, pair := range [][2]*grantedPorts{{g, other}, {other, g}} {
		for port, target := range pair[0].targets {
			if pair[1].targets[port] != target {
				out[port.workload] = true
			}
		}
	}
	return out
}

// listFor returns the list for a workload's configuration and the network of one of its instances. The directory must be up to
// date with s. The workload's previous list may be nil.
func (ls *peerLists) listFor(s *servedState, ref spec.Ref, c *xds.Config, from *logv1.Instance, previous *peerList) *peerList {
	if ls.directory == nil {
		ls.directory, ls.shared, ls.recent = view.NewDirectory(s.state), map[peerKey]*peerList{}, map[string]*peerList{}
		ls.byCallee, ls.claiming = map[string]listSet{}, listSet{}
	}
	similar := slices.DeleteFunc([]*peerList{previous, ls.recent[ref.Namespace], ls.last}, func(l *peerList) bool {
		return l == nil || ls.shared[l.key] != l // only the shared lists are up to date
	})
	ports, consent := portsOf(c.Destinations, similar), s.index.ConsentOf(ref)
	key := peerKey{ports.hash, c.Interception.Virtual, s.networks().NameOf(from), ref.Namespace, s.clusterOf(ref), fmt.Sprint(consent)}
	l := ls.shared[key]
	if l == nil {
		l = &peerList{grantedPorts: ports, key: key, users: map[spec.Ref]bool{}}
		l.caller = view.Caller{Namespace: key.namespace, Cluster: key.cluster, Consent: consent, Granted: func(workload string, port uint32) bool {
			return ports.targets[workloadPort{workload, port}] != ""
		}}.At(s.index, from)
		l.deriveFrom(s, ls.directory, ls.modelFor(l, similar))
		ls.add(l)
	}
	l.users[ref], ls.recent[ref.Namespace], ls.last = true, l, l
	return l
}

// sameCaller reports whether two lists select the same instance wherever several compete for a port.
func (k peerKey) sameCaller(other peerKey) bool {
	return k.namespace == other.namespace && k.cluster == other.cluster && k.consent == other.consent
}

// modelFor returns the first of the similar lists that is likely to save work for a new list, or else an empty list.
func (ls *peerLists) modelFor(l *peerList, similar []*peerList) *peerList {
	const addressesPerCallee = 64 // checking this many addresses of the directory costs about as much as evaluating a callee
	for _, model := range similar {
		if model.key.virtual == l.key.virtual && model.key.network == l.key.network &&
			len(model.callees) <= 2*len(l.callees) && len(l.callees) <= 2*len(model.callees) &&
			(model.key.sameCaller(l.key) || len(ls.directory) <= addressesPerCallee*len(l.callees)) {
			return model
		}
	}
	return &peerList{grantedPorts: new(grantedPorts), key: l.key, peers: map[netip.Addr][]xds.Peer{}}
}

// deriveFrom fills a new list. It copies a model that has the same network and virtual range, and then evaluates only the
// addresses at which the two can differ.
func (l *peerList) deriveFrom(s *servedState, d view.Directory, model *peerList) {
	l.peers, l.resource = maps.Clone(model.peers), model.resource
	l.claims, l.claimed = cloneLists(model.claims), cloneLists(model.claimed)
	addresses := map[netip.Addr]bool{}
	for callee := range l.differingCallees(model.grantedPorts) {
		owner, _ := spec.ParseRef(callee, "") // valid, because it comes from the index
		var claims []view.Claim
		if l.calls(callee) {
			claims = view.Claims(s.state, s.index, owner)
		}
		l.setClaims(s, d, owner, claims)
		for i := range s.state.InstancesOf(callee) {
			for _, a := range view.CallableAddresses(i) {
				addresses[a] = true
			}
		}
	}
	if !model.key.sameCaller(l.key) {
		for a := range d.Contested() {
			addresses[a] = true
		}
		for a := range l.claims {
			addresses[a] = true
		}
	}
	for a := range addresses {
		l.evaluate(s, d, a)
	}
}

// cloneLists copies a map and its slices. The result is not nil.
func cloneLists[K comparable, V any](lists map[K][]V) map[K][]V {
	out := make(map[K][]V, len(lists))
	for key, list := range lists {
		out[key] = slices.Clone(list)
	}
	return out
}

// evaluate updates the peers at one address, and reports whether they changed.
func (l *peerList) evaluate(s *servedState, d view.Directory, address netip.Addr) bool {
	peers := l.convert(s, d.PeersWith(s.index, l.caller, address, l.claims[address]), address)
	if slices.Equal(peers, l.peers[address]) {
		return false
	}
	if l.peers[address], l.resource = peers, nil; len(peers) == 0 {
		delete(l.peers, address)
	}
	return true
}

// convert returns the xDS form of peers that are dialed at an address.
func (l *peerList) convert(s *servedState, peers []view.Peer, dialed netip.Addr) (out []xds.Peer) {
	for _, p := range peers {
		peer := xds.Peer{Address: netip.AddrPortFrom(dialed, uint16(p.Port.Number)), Target: l.targets[workloadPort{p.Instance.Workload, p.Port.Number}]}
		if own, _ := view.CallableAddress(p.Instance); own != dialed && !p.Further {
			peer.Via = own
		}
		peer.Proxyless = p.Instance.Proxyless
		if _, blocked := s.blockOf(p.Instance); blocked && (!p.Further || s.heldOnlyByBlocked(p.Workload, l.claims[dialed])) {
			peer = xds.Peer{Address: peer.Address, Target: xds.BlockedTarget}
		}
		out = append(out, peer)
	}
	return out
}

// neighbors returns the additional peers that one instance reaches at localhost.
func (l *peerList) neighbors(s *servedState, d view.Directory, i *logv1.Instance) []xds.Peer {
	return l.convert(s, d.Neighbors(s.index, l.caller, i), view.Localhost())
}

// encode returns the resource with the list's peers and the given additional peers.
func (l *peerList) encode(pool *pool, more []xds.Peer) *xds.Resource {
	all := append(make([]xds.Peer, 0, len(more)+len(l.peers)), more...)
	for _, peers := range l.peers {
		all = append(all, peers...)
	}
	return pool.intern(xds.PeerList(all))
}

// resourceOf returns the resource with the peers of a list.
func (ls *peerLists) resourceOf(l *peerList, pool *pool) *xds.Resource {
	if l.resource != nil {
		return l.resource
	}
	n := slices.IndexFunc(ls.encoded[:], func(other *peerList) bool {
		return other != nil && other.resource != nil && maps.EqualFunc(l.peers, other.peers, slices.Equal)
	})
	if n >= 0 {
		l.resource = ls.encoded[n].resource
	} else {
		l.resource, n = l.encode(pool, nil), len(ls.encoded)-1
	}
	copy(ls.encoded[1:], ls.encoded[:n])
	ls.encoded[0] = l
	return l.resource
}

// withPeers adds the list of peers to the resources of a proxy that needs one.
func (r *Reconciler) withPeers(s *servedState, i *logv1.Instance, p *proxy, c *configuration, resources *xds.Resources) *xds.Resources {
	if !c.InterceptsPeers(p.features) {
		return resources
	}
	network := s.networks().NameOf(i)
	if c.peers[network] == nil {
		var previous *peerList
		if old := r.configs[p.workload]; old != nil {
			previous = old.peers[network]
		}
		c.peers[network] = r.peers.listFor(s, p.workload, c.Config, i, previous)
	}
	l := c.peers[network]
	if p.neighbors = l.neighbors(s, r.peers.directory, i); len(p.neighbors) > 0 {
		return resources.WithPeers(l.encode(r.pool, p.neighbors))
	}
	return resources.WithPeers(r.peers.resourceOf(l, r.pool))
}

// updatePeers brings the lists up to date, and adds them to the resources in an update. It also adds the resources
// of the proxies for which only the list has changed. It modifies the lists in place, so the update must be pushed.
func (r *Reconciler) updatePeers(u *update) {
	if u.changesNetworks() { // every configuration has been replaced
		r.peers = peerLists{}
	}
	addresses := r.peers.changedAddresses(u)
	changed := r.peers.reevaluate(u, addresses)
	r.peers.updateClaims(u, addresses, changed)

	configOf := func(p *proxy) *configuration { return cmp.Or(u.configs[p.workload], r.configs[p.workload]) }
	needsPeers := func(p *proxy) bool { return configOf(p) != nil && configOf(p).InterceptsPeers(p.features) }
	rebuild := func(i *logv1.Instance) {
		if p := r.connected[i.Id]; p != nil && u.resources[i.Id] == nil && u.failed[i.Id] == nil && needsPeers(p) {
			r.buildResources(u, i, p, configOf(p))
		}
	}
	for l := range changed {
		for ref := range l.users {
			for i := range u.next.state.InstancesOf(ref.String()) {
				rebuild(i)
			}
		}
	}
	for _, i := range r.peers.mayHaveNewNeighbors(u, addresses) {
		if p := r.connected[i.Id]; p != nil && needsPeers(p) {
			if l := configOf(p).peers[u.next.networks().NameOf(i)]; l != nil && !slices.Equal(p.neighbors, l.neighbors(u.next, r.peers.directory, i)) {
				rebuild(i)
			}
		}
	}
	for id, resources := range u.resources {
		if i, ok := u.next.state.Instance(id); ok && resources != nil {
			p := r.connected[id]
			u.resources[id] = r.withFormerNames(u.next, i, p, u.next.configurationOf(i, configOf(p)).Config, r.withPeers(u.next, i, p, configOf(p), resources))
		}
	}
}

// changedAddresses applies an update to the directory, and returns the addresses whose peers may have changed.
func (ls *peerLists) changedAddresses(u *update) (out []netip.Addr) {
	if ls.directory == nil {
		return nil
	}
	for _, id := range u.instances {
		old, _ := u.old.state.Instance(id)
		next, _ := u.next.state.Instance(id)
		out = append(out, ls.directory.Replace(old, next)...)
	}
	// The ports of a workload also matter to the callers in its namespace that have no grant for it.
	for _, k := range u.documents {
		if k.Kind != spec.KindWorkload {
			continue
		}
		for i := range u.next.state.InstancesOf(spec.Ref{Namespace: k.Namespace, Name: k.Name}.String()) {
			out = append(out, view.CallableAddresses(i)...)
		}
	}
	// Exceptions and Blocks determine whether an address selects a joining instance.
	if len(u.documents)+len(u.workloads) > 0 {
		for a, instances := range ls.directory {
			if slices.ContainsFunc(instances, (*logv1.Instance).GetJoining) {
				out = append(out, a)
			}
		}
	}
	slices.SortFunc(out, netip.Addr.Compare)
	return slices.Compact(out)
}

// reevaluate updates the peers at the given addresses, and returns the lists that changed. A list skips an address
// unless one of its callees has or had an instance there. A large update would otherwise take time in proportion
// to the number of instances times the number of lists.
func (ls *peerLists) reevaluate(u *update, addresses []netip.Addr) (changed listSet) {
	changed = listSet{}
	if len(addresses) == 0 {
		return changed
	}
	byWorkload := map[string]map[netip.Addr]bool{}
	add := func(i *logv1.Instance) {
		for _, a := range view.CallableAddresses(i) {
			if byWorkload[i.Workload] == nil {
				byWorkload[i.Workload] = map[netip.Addr]bool{}
			}
			byWorkload[i.Workload][a] = true
		}
	}
	for _, id := range u.instances {
		old, _ := u.old.state.Instance(id)
		add(old)
	}
	for _, a := range addresses {
		for _, i := range ls.directory[a] {
			add(i)
		}
	}
	for l := range ls.mayCall(maps.Keys(byWorkload)) {
		callees := l.callees
		if len(byWorkload) < len(callees)/16 { // searching is faster than visiting every callee
			callees = slices.DeleteFunc(slices.Collect(maps.Keys(byWorkload)), func(workload string) bool { return !l.calls(workload) })
		}
		for _, callee := range callees {
			for a := range byWorkload[callee] {
				if l.evaluate(u.next, ls.directory, a) {
					changed[l] = true
				}
			}
		}
	}
	return changed
}

// mayHaveNewNeighbors returns the changed instances and the instances at the given addresses.
func (ls *peerLists) mayHaveNewNeighbors(u *update, addresses []netip.Addr) (out []*logv1.Instance) {
	for _, id := range u.instances {
		if i, ok := u.next.state.Instance(id); ok {
			out = append(out, i)
		}
	}
	for _, a := range addresses {
		out = append(out, ls.directory[a]...)
	}
	return out
}
