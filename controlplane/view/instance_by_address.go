package view

import (
	"cmp"
	"fmt"
	"iter"
	"net/netip"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/internal/networks"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// Peer is a port of an instance that a caller reaches by address.
type Peer struct {
	Instance *logv1.Instance
	Workload spec.Ref
	Port     *policy.Port
	Further  bool // the caller dials a further address; see Claim
}

// Caller holds the properties of a calling workload that determine which instance an address selects.
type Caller struct {
	Namespace string
	Cluster   string         // the Kubernetes cluster of the workload's pods; empty if it has none
	Consent   policy.Consent // the further addresses that the workload accepts
	// Granted reports whether a grant lets the workload connect to a port of another workload.
	Granted func(workload string, port uint32) bool

	network  *policy.Network // nil if it is unknown or the mesh has no networks
	networks networks.List
}

// At returns the caller for one of the workload's instances, which may be nil. With overlapping ranges, an address selects
// different instances for the callers in different networks.
func (c Caller) At(ix *policy.Index, from *logv1.Instance) Caller {
	c.networks = networks.In(ix)
	c.network = c.networks.Of(from)
	return c
}

// CallableAddress returns the address that selects an instance, or false if there is none. An address selects an
// instance only if it is proven and if the instance accepts calls there. A proven address alone may belong to a NAT
// gateway or to a load balancer.
//
// A loopback address selects no instance, because it means something else on every host.
func CallableAddress(i *logv1.Instance) (netip.Addr, bool) {
	for _, a := range ProvenAddresses(i) {
		if !a.IsLoopback() && !needsZone(a) && slices.Contains(parseAddresses(i.GetAddress(), i.GetDialAddress()), a) {
			return a, true
		}
	}
	return netip.Addr{}, false
}

// CallableAddresses returns an instance's CallableAddress, followed by the second address of a dual-stack pod. A proxy connects
// to the first address, whichever of them the application has dialed.
func CallableAddresses(i *logv1.Instance) []netip.Addr {
	a, ok := CallableAddress(i)
	if !ok {
		return nil
	}
	return append([]netip.Addr{a}, parseAddresses(i.GetPod().GetSecondAddress())...)
}

// needsZone reports whether an address is meaningful only together with the name of an interface.
func needsZone(a netip.Addr) bool { return a.Is6() && a.IsLinkLocalUnicast() }

// Directory indexes instances by their CallableAddresses.
type Directory map[netip.Addr][]*logv1.Instance

// NewDirectory returns the Directory of a state.
func NewDirectory(st *state.State) Directory {
	d := Directory{}
	for i := range st.Instances() {
		d.Replace(nil, i)
	}
	return d
}

// Replace replaces the old record of an instance with the next record. Either may be nil. Replace returns the
// addresses that the records have.
func (d Directory) Replace(old, next *logv1.Instance) (addresses []netip.Addr) {
	for _, a := range CallableAddresses(old) {
		if d[a] = slices.DeleteFunc(d[a], func(i *logv1.Instance) bool { return i.Id == old.Id }); len(d[a]) == 0 {
			delete(d, a)
		}
		addresses = append(addresses, a)
	}
	for _, a := range CallableAddresses(next) {
		d[a], addresses = append(d[a], next), append(addresses, a)
	}
	return addresses
}

// Peers returns the ports at an address that a caller may call, sorted by number. It includes instances that are
// not ready or are leaving, because the members of a cluster must reach each other in those states too.
func (d Directory) Peers(ix *policy.Index, c Caller, address netip.Addr) []Peer {
	return slices.DeleteFunc(d.owners(ix, c, address), func(p Peer) bool { return !c.Granted(p.Instance.Workload, p.Port.Number) })
}

// Contested yields the addresses at which the result of Peers may depend on the caller's namespace or cluster.
func (d Directory) Contested() iter.Seq[netip.Addr] {
	return func(yield func(netip.Addr) bool) {
		for a, instances := range d {
			if (len(instances) > 1 || instances[0].Joining) && !yield(a) {
				return
			}
		}
	}
}

// owners returns the instance that owns each port at an address, from the caller's point of view.
//
// Any namespace can write a grant for the caller, and can prove an address that it shares with other hosts. The
// instances of the caller's own namespace therefore compete for a port even without a grant. Other instances
// without a grant do not compete, because they could otherwise turn off TLS for calls to a third namespace.
// For the same reason, an instance does not compete while its calls stay direct.
func (d Directory) owners(ix *policy.Index, c Caller, address netip.Addr) (out []Peer) {
	if ix.VirtualRange().Contains(address) {
		return nil
	}
	for _, i := range d[address] {
		w, ok := ix.Workload(workloadOf(i))
		if !ok || c.networks.Shadowed(c.network, i, address) {
			continue
		}
		for n := range w.Ports {
			if p := &w.Ports[n]; (w.Ref.Namespace == c.Namespace || c.Granted(i.Workload, p.Number)) && !staysDirect(ix, c, i, p) {
				out = append(out, Peer{Instance: i, Workload: w.Ref, Port: p})
			}
		}
	}
	slices.SortFunc(out, func(a, b Peer) int { return cmp.Or(cmp.Compare(a.Port.Number, b.Port.Number), c.prefer(a, b)) })
	return slices.CompactFunc(out, func(a, b Peer) bool { return a.Port.Number == b.Port.Number })
}

// prefer orders two instances that have the same address and port. The instance that sorts first owns the port.
func (c Caller) prefer(a, b Peer) int {
	// A disconnected instance may have lost its address. Kubernetes assigns the addresses within one cluster.
	for _, better := range []func(Peer) bool{
		func(p Peer) bool { return !p.Instance.Withdrawn },
		func(p Peer) bool { return c.network != nil && c.networks.Of(p.Instance) == c.network },
		func(p Peer) bool { return c.network != nil && c.networks.Of(p.Instance).DialableFrom(c.network.Name) },
		func(p Peer) bool { return c.Cluster != "" && p.Instance.GetPod().GetCluster() == c.Cluster },
		func(p Peer) bool { return p.Workload.Namespace == c.Namespace },
		func(p Peer) bool { return p.Instance.State != logv1.InstanceState_INSTANCE_STATE_LEAVING },
	} {
		if better(a) && !better(b) {
			return -1
		} else if better(b) && !better(a) {
			return 1
		}
	}
	// A newcomer cannot displace a connected instance. Among disconnected instances, the newest had the address last.
	age := a.Instance.Enrolled.AsTime().Compare(b.Instance.Enrolled.AsTime())
	if a.Instance.Withdrawn {
		age = -age
	}
	return cmp.Or(age, strings.Compare(a.Instance.Id, b.Instance.Id))
}

// Localhost is the address at which an application calls its Neighbors.
func Localhost() netip.Addr { return netip.AddrFrom4([4]byte{127, 0, 0, 1}) }

// Neighbors returns the peers that a calling instance also reaches at Localhost. They are the intercepting instances
// of other workloads on the caller's host, whose applications must not be called directly if the mesh routes by
// address. Only the caller's own namespace counts, because another namespace could otherwise capture the calls to
// any local program by declaring that program's port.
func (d Directory) Neighbors(ix *policy.Index, c Caller, from *logv1.Instance) []Peer {
	host, ok := CallableAddress(from)
	if !ok || len(d[host]) < 2 || !ix.RoutesByAddress() {
		return nil
	}
	onHost := func(i *logv1.Instance) bool {
		return i.Intercepts && i.Pod == nil && i.Address == host.String() && networks.In(ix).Of(i) == networks.In(ix).Of(from)
	}
	w, ok := ix.Workload(workloadOf(from))
	if !ok || !onHost(from) {
		return nil
	}
	return slices.DeleteFunc(d.Peers(ix, c, host), func(p Peer) bool {
		return p.Workload.Namespace != c.Namespace || !onHost(p.Instance) ||
			slices.ContainsFunc(w.Ports, func(own policy.Port) bool { return own.Number == p.Port.Number }) ||
			slices.ContainsFunc(w.TCPCalls, func(own policy.TCPCall) bool { return own.LocalPort == p.Port.Number })
	})
}

// NoPeerError explains why an address selects no instance for a caller.
type NoPeerError struct {
	// Ungranted is the port at the address that the caller has no grant for, or nil if the cause is a different one.
	// The port may belong to a namespace that the user is not allowed to read, so the message does not name it.
	Ungranted *Peer
	message   string
}

func (e *NoPeerError) Error() string { return e.message }

func noPeer(format string, args ...any) error {
	return &NoPeerError{message: fmt.Sprintf(format, args...)}
}

// PeerAt returns the instance and port that a workload reaches when its intercepted application dials an address.
// Proxies are configured by the same rules. If the address selects no instance, the error is a *NoPeerError.
//
// The ix parameter is the index of v without expired documents. The from parameter is the calling instance. It
// matters only for calls to Localhost or to an IPv6 address, and in a mesh with networks. It may be nil.
func (v *View) PeerAt(st *state.State, ix *policy.Index, workload spec.Ref, from *logv1.Instance, dialed netip.AddrPort) (Peer, error) {
	account, _ := v.ServiceAccount(workload)
	destinations := ix.Destinations(workload)
	c := v.CallerOf(ix, workload).At(ix, from)
	d, address, port := NewDirectory(st), dialed.Addr().Unmap(), uint32(dialed.Port())
	caller, known := ix.Workload(workload)
	redirectsIPv6 := ix.RoutesByAddress() || known && caller.Intercept.RefuseOthers
	if inPod := from.GetPod() != nil || from == nil && account.Cluster != ""; inPod && address.Is6() && !redirectsIPv6 {
		return Peer{}, noPeer("%s is an IPv6 address, and the IPv6 calls of a pod bypass its proxy while the mesh routes by name; "+
			`call an IPv4 address, or set "routing: address" in the Mesh`, address)
	}
	atPort := func(p Peer) bool { return p.Port.Number == port }
	claims := ClaimsAt(st, ix, address)
	peers := d.PeersWith(ix, c, address, claims)
	if address == Localhost() {
		peers = d.Neighbors(ix, c, from)
	}
	if n := slices.IndexFunc(peers, atPort); n >= 0 {
		return peers[n], nil
	}

	switch {
	case needsZone(address):
		return Peer{}, noPeer("%s is a link-local address, which selects no instance; call the service by name", address)
	case address.IsLoopback():
		return Peer{}, noPeer("%s is a loopback address, and selects no instance that %s may call; call the instance's own address", dialed, workload)
	case ix.VirtualRange().Contains(address):
		return Peer{}, noPeer("%s is a virtual address, which selects a service instead of an instance", address)
	}
	c.Granted = func(string, uint32) bool { return true }
	if peers = slices.DeleteFunc(d.PeersWith(ix, c, address, claims), func(p Peer) bool { return !atPort(p) }); len(peers) > 0 {
		return Peer{}, &NoPeerError{&peers[0], fmt.Sprintf("no grant lets %s call the instance at %s; add a Grant for its workload", workload, dialed)}
	}
	for _, i := range d[address] {
		if w, ok := ix.Workload(workloadOf(i)); ok &&
			slices.ContainsFunc(w.Ports, func(p policy.Port) bool { return p.Number == port && staysDirect(ix, c, i, &p) }) {
			return Peer{}, noPeer("the agent at %s is starting for the first time, so calls go directly to the application; "+
				"if this lasts, run \"ztagent status\" on that host", address)
		}
	}
	for _, to := range destinations {
		if to.Port.Number == port {
			if err := d.unclaimed(st, ix, workload, to.Service, netip.AddrPortFrom(address, dialed.Port())); err != nil {
				return Peer{}, err
			}
		}
	}
	for i := range st.Instances() {
		claims := slices.Contains(ClaimedInstance(i).Addresses, address)
		if claims && !slices.Contains(CallableAddresses(i), address) &&
			slices.ContainsFunc(destinations, func(d policy.Destination) bool { return d.Service.String() == i.Workload }) {
			return Peer{}, noPeer("instance %s of %s has not proven the address %s, because its connections to the servers do not come from that "+
				"address; let the instance reach the servers from that address, list it in the Workload's addresses, or call the service by name", i.Id, i.Workload, address)
		}
	}
	return Peer{}, noPeer("no instance serves port %d at %s", port, address)
}
