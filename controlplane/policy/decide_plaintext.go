package policy

import (
	"fmt"
	"iter"
	"net/netip"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// Instance holds the properties of an enrolled instance that matter for plaintext calls. A plaintext call has
// no identity, so only its source address can link it to an instance. The source address is used to detect
// calls from blocked instances, and from instances that should be calling through the mesh.
type Instance struct {
	ID         string
	Workload   spec.Ref
	Addresses  []netip.Addr
	Intercepts bool // the instance's agent can redirect outbound calls through its proxy
	Proxyless  bool // the application makes its own TLS connections
	// Claimed marks addresses that only the instance itself vouches for. They count only at the ports of the
	// instance's own namespace.
	Claimed bool
	// SharedWith lists the namespaces that have instances of their own at these addresses, for example behind
	// the same NAT. Another namespace cannot close their ports to these addresses.
	SharedWith []string
	// Further marks one further address of an instance, which is the only element of Addresses. Claimed is set too, but the
	// address also counts at the ports of the workloads that have accepted it.
	Further bool
	// Former marks the address that the instance had before it left a network. Claimed is set too. Blocks treat the
	// address as proven, and all other checks ignore it.
	Former bool
}

// countsAt reports whether the instance's addresses may be denied at the ports of a workload. The "by"
// parameter is the namespace that causes the denial, either with a Block or by intercepting calls.
func (ix *Index) countsAt(i Instance, callee spec.Ref, by string) bool {
	namespace := callee.Namespace
	if i.Former {
		return false // see deniedByBlock
	}
	if i.Further {
		return ix.furtherCountsAt(i, callee)
	}
	if i.Workload.Namespace == namespace {
		return true
	}
	return !i.Claimed && (by == namespace || by == spec.MeshNamespace || !slices.Contains(i.SharedWith, namespace))
}

// Equal reports whether two instances are equal in all fields.
func (i Instance) Equal(o Instance) bool {
	return i.ID == o.ID && i.Workload == o.Workload && i.Intercepts == o.Intercepts && slices.Equal(i.Addresses, o.Addresses) &&
		i.Proxyless == o.Proxyless && i.Claimed == o.Claimed && i.Further == o.Further && i.Former == o.Former && slices.Equal(i.SharedWith, o.SharedWith)
}

// instancesAtSource returns the instances at the caller's address. Behind a NAT there may be several.
func (r *Request) instancesAtSource() []Instance {
	source := r.source()
	var out []Instance
	for _, i := range r.Instances {
		if slices.Contains(i.Addresses, source) {
			out = append(out, i)
		}
	}
	return out
}

// identityOf returns the identity that an instance would present when calling over TLS.
func (ix *Index) identityOf(i Instance) principal {
	return principal{workload: i.Workload, domain: ix.trustDomain}
}

// intercepts reports whether an instance's outbound calls are redirected through its proxy.
// This relies on the agent's own report, which a compromised host can falsify. Only a Block denies such a host.
func (ix *Index) intercepts(i Instance) bool {
	return i.Intercepts && ix.interception(i.Workload).Mode != InterceptOff
}

// SilentCaller returns the SPIFFE ID of an instance, and reports whether a connection from the instance's address that
// sends no data to a port can be attributed to its proxy. That is not the case if the address does not count at the port,
// or if the instance's application may have connected directly and waited for a greeting.
func (ix *Index) SilentCaller(i Instance, callee spec.Ref, port string) (id string, isProxy bool) {
	_, p := ix.port(callee, port)
	isProxy = p != nil && !i.Proxyless && ix.countsAt(i, callee, i.Workload.Namespace) && (!p.ServerFirst || ix.intercepts(i))
	return ID(ix.trustDomain, i.Workload), isProxy
}

// deniedByInterception reports whether the ports of a workload deny plaintext calls from an instance's
// addresses because the instance intercepts its calls. See mayCallAnything for the calls that are exempt.
//
// A further address counts only if the Workload lists it, so that upgrading an agent denies no call. The address of a network
// gateway is always denied, because a callee treats a forwarded connection as plaintext if its handshake arrives late.
func (ix *Index) deniedByInterception(i Instance, callee spec.Ref) bool {
	if ix.NetworkOfGateway(i.Workload) != nil {
		return !i.Claimed
	}
	return ix.intercepts(i) && ix.countsAt(i, callee, i.Workload.Namespace) && (!i.Further || ix.covers(i))
}

// deniedByBlock reports whether a Block that lists callers makes the ports of a workload deny plaintext calls
// from an instance's addresses.
func (ix *Index) deniedByBlock(i Instance, callee spec.Ref, b Block) bool {
	by := b.Name.Namespace
	if i.Former {
		i.Claimed, i.Former = false, false
	}
	// A Block of the callee's namespace or of the mesh stands in for the consent to the further addresses.
	consents := i.Further && len(i.SharedWith) == 0 && (by == callee.Namespace || by == spec.MeshNamespace)
	selected := b.Callers.contains(ix.identityOf(i)) || slices.Contains(b.Instances, BlockedInstance{i.Workload, i.ID})
	return selected && (consents || ix.countsAt(i, callee, by))
}

// InterceptionDiffers reports whether a workload's interception was turned on or off between the two indexes.
func (ix *Index) InterceptionDiffers(old *Index, workload spec.Ref) bool {
	i := Instance{Workload: workload, Intercepts: true}
	return ix.intercepts(i) != old.intercepts(i)
}

func interceptionHint(address string, workload spec.Ref) string {
	if workload.Namespace == spec.MeshNamespace {
		return fmt.Sprintf("the network gateway %s runs at %s, so no Exception applies to that address; call from another address, or move the gateway", workload, address)
	}
	return fmt.Sprintf("the instance of %s at %s uses interception, so it does not need an Exception; run the "+
		"calling process as the application's user, and call the service by its mesh name", workload, address)
}

// plaintextBlocks returns the target's Blocks that list specific callers. These Blocks must also stop
// plaintext calls from the instances of those callers.
func (ix *Index) plaintextBlocks(t target) []Block {
	var out []Block
	for _, b := range ix.blocksAt(t) {
		if b.Callers != nil {
			out = append(out, b.forProxies())
		}
	}
	return out
}

// HasPlaintextPort reports whether any port of a workload has an Exception.
func (ix *Index) HasPlaintextPort(w *Workload) bool {
	return slices.ContainsFunc(w.Ports, func(p Port) bool { return ix.Plaintext(w.Ref, p.Name) != nil })
}

// OpenWhileJoining reports whether the workloads of a namespace may call a port without TLS while the called instance has
// no interception rules yet. The port needs an Exception. Nothing would enforce a Block on such calls, so no Block may
// deny the port to any workload of the namespace.
func (ix *Index) OpenWhileJoining(ref spec.Ref, port, namespace string) bool {
	c, ok := ix.callee(ref)
	return ok && ix.Plaintext(ref, port) != nil && !slices.ContainsFunc(ix.blocksAt(c.target), func(b Block) bool {
		return b.Users == nil && (b.Callers == nil || b.Callers.union(workloadsOf(b.Instances)).overlaps(Callers{Namespaces: []string{namespace}}, ix.domains()))
	})
}

// Refusal lists source addresses from which a port denies plaintext calls, even though an Exception covers
// those addresses.
type Refusal struct {
	Block     spec.Ref     // the Block that denies a workload at these addresses; zero if interception causes the denial
	Addresses []netip.Addr // sorted
	// Tolerated lists the Addresses that are not denied if they call a further address that their proxies may pass
	// through, or a joining instance; sorted.
	Tolerated []netip.Addr
}

// PlaintextRefusals returns the source addresses from which a port denies plaintext calls even though an
// Exception covers them. It examines the given instances, and returns the addresses of those that are blocked
// or have interception enabled. The result is sorted.
func (ix *Index) PlaintextRefusals(ref spec.Ref, port string, instances iter.Seq[Instance]) []Refusal {
	exceptions := ix.Plaintext(ref, port)
	c, ok := ix.callee(ref)
	if exceptions == nil || !ok {
		return nil
	}
	blocks := ix.plaintextBlocks(c.target)
	refused, rules := map[spec.Ref][]netip.Addr{}, ix.Rules(ref, port)
	strict := map[netip.Addr]bool{} // the addresses that interception denies at every destination
	for i := range instances {
		var addresses []netip.Addr
		for _, a := range i.Addresses {
			if slices.ContainsFunc(exceptions, func(p Plaintext) bool { return p.Names(a) }) {
				addresses = append(addresses, a)
			}
		}
		if addresses == nil {
			continue
		}
		if ix.deniedByInterception(i, ref) {
			tolerated := ix.mayCallAnything(c.workload.port(port), rules, i)
			for _, a := range addresses {
				if !tolerated || !ix.toleratedFrom(i, c.workload, port) {
					refused[spec.Ref{}], strict[a] = append(refused[spec.Ref{}], a), strict[a] || !tolerated
				}
			}
		}
		for _, b := range blocks {
			if ix.deniedByBlock(i, ref, b) {
				refused[b.Name] = append(refused[b.Name], addresses...)
			}
		}
	}
	var out []Refusal
	for block, addresses := range refused {
		slices.SortFunc(addresses, netip.Addr.Compare)
		r := Refusal{Block: block, Addresses: slices.Compact(addresses)}
		for _, a := range r.Addresses {
			if block == (spec.Ref{}) && !strict[a] {
				r.Tolerated = append(r.Tolerated, a)
			}
		}
		out = append(out, r)
	}
	slices.SortFunc(out, func(a, b Refusal) int { return a.Block.Compare(b.Block) })
	return out
}

// PlaintextPort is a port that accepts calls without TLS.
type PlaintextPort struct {
	Workload   spec.Ref
	Port       string
	Exceptions []Plaintext // active Exceptions, sorted
}

// PlaintextPorts returns a sorted list of the ports that Exceptions open to plaintext calls at the given
// time.
func (ix *Index) PlaintextPorts(now time.Time) []PlaintextPort {
	var out []PlaintextPort
	walk(ix.bySubject, []byte(spec.FindingPlaintext+"\x00"), func(e *exception) bool {
		if n := len(out); n > 0 && out[n-1].Workload == e.subject && out[n-1].Port == e.port {
			return true
		}
		exceptions := slices.DeleteFunc(ix.Plaintext(e.subject, e.port), func(p Plaintext) bool { return !now.Before(p.Until) })
		if len(exceptions) > 0 {
			out = append(out, PlaintextPort{e.subject, e.port, exceptions})
		}
		return true
	})
	return out
}

// TakesPlaintextFrom returns the workloads that have a plaintext Exception covering any of the addresses,
// sorted.
func (ix *Index) TakesPlaintextFrom(addresses []netip.Addr) []spec.Ref {
	var out []spec.Ref
	walk(ix.bySubject, []byte(spec.FindingPlaintext+"\x00"), func(e *exception) bool {
		if slices.ContainsFunc(addresses, Plaintext{CIDRs: e.peers}.Names) {
			out = append(out, e.subject)
		}
		return true
	})
	return sortedRefs(out)
}
