package reconcile

import (
	"cmp"
	"crypto/sha256"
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
	recent    map[string]recentList // by namespace
}

// recentList is a result of listFor. It saves computing the peerKey for the next workload that has the same slice of
// destinations, as the workloads under a wide grant do.
type recentList struct {
	*peerList
	destinations []xds.Destination
	virtual      string
	network      string
}

// peerKey is a hash of everything in a workload's spec that its list depends on. Workloads with the same key share
// a list, as all workloads of a namespace do if they have only wide grants.
type peerKey [sha256.Size]byte

// peerList holds the instance addresses that one or more workloads may call.
type peerList struct {
	caller   view.Caller
	callees  []string                // the workloads that have a granted port; sorted
	targets  map[workloadPort]string // the xds.Peer.Target of each granted port
	peers    map[netip.Addr][]xds.Peer
	claims   map[netip.Addr][]view.Claim // the further addresses of the callees
	claimed  map[spec.Ref][]netip.Addr   // the keys of claims, by callee
	resource *xds.Resource               // the encoded peers; nil if they have changed
}

type workloadPort struct {
	workload string
	port     uint32
}

// listFor returns the list for a workload's configuration and the network of one of its instances. The directory must be up to
// date with s.
func (ls *peerLists) listFor(s *servedState, ref spec.Ref, c *xds.Config, from *logv1.Instance) *peerList {
	r, network := ls.recent[ref.Namespace], s.networks().NameOf(from)
	if len(c.Destinations) > 0 && r.network == network && len(r.destinations) == len(c.Destinations) && &r.destinations[0] == &c.Destinations[0] &&
		r.virtual == c.Interception.Virtual && r.caller.Cluster == s.clusterOf(ref) && r.caller.Consent == nil && s.index.ConsentOf(ref) == nil {
		return r.peerList
	}
	l := ls.findOrBuild(s, ref, c, from)
	ls.recent[ref.Namespace] = recentList{l, c.Destinations, c.Interception.Virtual, network}
	return l
}

// findOrBuild is like listFor, but always computes the peerKey.
func (ls *peerLists) findOrBuild(s *servedState, ref spec.Ref, c *xds.Config, from *logv1.Instance) *peerList {
	l := &peerList{targets: map[workloadPort]string{}, peers: map[netip.Addr][]xds.Peer{}}
	l.claims, l.claimed = map[netip.Addr][]view.Claim{}, map[spec.Ref][]netip.Addr{}
	l.caller = view.Caller{Namespace: ref.Namespace, Cluster: s.clusterOf(ref), Consent: s.index.ConsentOf(ref), Granted: func(workload string, port uint32) bool {
		return l.targets[workloadPort{workload, port}] != ""
	}}.At(s.index, from)
	hash := sha256.New()
	fmt.Fprintln(hash, l.caller.Namespace, l.caller.Cluster, c.Interception.Virtual, l.caller.Consent, s.networks().NameOf(from))
	var callees []string
	for i := range c.Destinations {
		d := &c.Destinations[i]
		if target := d.PeerTarget(); target != "" {
			l.targets[workloadPort{d.Service, d.PortNumber}], callees = target, append(callees, d.Service)
			fmt.Fprintln(hash, d.PortNumber, target)
		}
	}
	key := peerKey(hash.Sum(nil))
	if same := ls.shared[key]; same != nil {
		return same
	}
	if ls.directory == nil {
		ls.directory, ls.shared, ls.recent = view.NewDirectory(s.state), map[peerKey]*peerList{}, map[string]recentList{}
	}
	slices.Sort(callees)
	l.callees = slices.Compact(callees)
	for _, callee := range l.callees {
		owner, _ := spec.ParseRef(callee, "") // valid, because it comes from the index
		l.setClaims(s, ls.directory, owner, view.Claims(s.state, s.index, owner))
		for i := range s.state.InstancesOf(callee) {
			for _, a := range view.CallableAddresses(i) {
				if l.peers[a] == nil {
					l.evaluate(s, ls.directory, a)
				}
			}
		}
	}
	ls.shared[key] = l
	return l
}

// evaluate updates the peers at one address, and reports whether they changed.
func (l *peerList) evaluate(s *servedState, d view.Directory, address netip.Addr) bool {
	peers := l.convert(d.PeersWith(s.index, l.caller, address, l.claims[address]), address)
	if slices.Equal(peers, l.peers[address]) {
		return false
	}
	if l.peers[address], l.resource = peers, nil; len(peers) == 0 {
		delete(l.peers, address)
	}
	return true
}

// convert returns the xDS form of peers that are dialed at an address.
func (l *peerList) convert(peers []view.Peer, dialed netip.Addr) (out []xds.Peer) {
	for _, p := range peers {
		peer := xds.Peer{Address: netip.AddrPortFrom(dialed, uint16(p.Port.Number)), Target: l.targets[workloadPort{p.Instance.Workload, p.Port.Number}]}
		if own, _ := view.CallableAddress(p.Instance); own != dialed && !p.Further {
			peer.Via = own
		}
		peer.Proxyless = p.Instance.Proxyless
		out = append(out, peer)
	}
	return out
}

// neighbors returns the additional peers that one instance reaches at localhost.
func (l *peerList) neighbors(s *servedState, d view.Directory, i *logv1.Instance) []xds.Peer {
	return l.convert(d.Neighbors(s.index, l.caller, i), view.Localhost())
}

// encode returns the resource with the list's peers and the given additional peers.
func (l *peerList) encode(pool *pool, more []xds.Peer) *xds.Resource {
	all := slices.Clone(more)
	for _, peers := range l.peers {
		all = append(all, peers...)
	}
	return pool.intern(xds.PeerList(all))
}

// withPeers adds the list of peers to the resources of a proxy that needs one.
func (r *Reconciler) withPeers(s *servedState, i *logv1.Instance, p *proxy, c *configuration, resources *xds.Resources) *xds.Resources {
	if !c.InterceptsPeers(p.features) {
		return resources
	}
	network := s.networks().NameOf(i)
	if c.peers[network] == nil {
		c.peers[network] = r.peers.listFor(s, p.workload, c.Config, i)
	}
	l := c.peers[network]
	if p.neighbors = l.neighbors(s, r.peers.directory, i); len(p.neighbors) > 0 {
		return resources.WithPeers(l.encode(r.pool, p.neighbors))
	}
	if l.resource == nil {
		l.resource = l.encode(r.pool, nil)
	}
	return resources.WithPeers(l.resource)
}

// updatePeers brings the lists up to date, and adds them to the resources in an update. It also adds the resources
// of the proxies for which only the list has changed. It modifies the lists in place, so the update must be pushed.
func (r *Reconciler) updatePeers(u *update) {
	if u.changesNetworks() { // every configuration has been replaced
		r.peers = peerLists{}
	}
	addresses := r.peers.changedAddresses(u)
	if len(addresses) > 0 || len(u.configs) > 0 {
		r.dropUnusedLists()
	}
	changed := r.peers.reevaluate(u, addresses)
	r.peers.updateClaims(u, addresses, changed)

	configOf := func(p *proxy) *configuration { return cmp.Or(u.configs[p.workload], r.configs[p.workload]) }
	needsPeers := func(p *proxy) bool { return configOf(p) != nil && configOf(p).InterceptsPeers(p.features) }
	rebuild := func(i *logv1.Instance) {
		if p := r.connected[i.Id]; p != nil && u.resources[i.Id] == nil && u.failed[i.Id] == nil && needsPeers(p) {
			r.buildResources(u, i, p, configOf(p))
		}
	}
	if len(changed) > 0 {
		for ref, c := range r.configs {
			for _, l := range c.peers {
				if changed[l] {
					for i := range u.next.state.InstancesOf(ref.String()) {
						rebuild(i)
					}
				}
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
			u.resources[id] = r.withPeers(u.next, i, r.connected[id], configOf(r.connected[id]), resources)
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
func (ls *peerLists) reevaluate(u *update, addresses []netip.Addr) (changed map[*peerList]bool) {
	changed = map[*peerList]bool{}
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
	for _, l := range ls.shared {
		for _, callee := range l.callees {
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

// dropUnusedLists stops maintaining the lists that no configuration uses anymore.
func (r *Reconciler) dropUnusedLists() {
	if len(r.peers.shared) == 0 {
		return
	}
	used := make(map[*peerList]bool, len(r.peers.shared))
	for _, c := range r.configs {
		for _, l := range c.peers {
			used[l] = true
		}
	}
	maps.DeleteFunc(r.peers.shared, func(_ peerKey, l *peerList) bool { return !used[l] })
	maps.DeleteFunc(r.peers.recent, func(_ string, l recentList) bool { return !used[l.peerList] })
}
