package learn

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
	"github.com/ztmesh/ztmesh/internal/wire/pinnedtext"
)

const (
	// exceptionLifetime is the lifetime of a suggested Exception. Every Exception must expire.
	exceptionLifetime = 365 * 24 * time.Hour
	// maxSources limits the addresses that are tracked for one port. Further addresses are tracked by their range.
	maxSources = 4096
	// switchTime is how long a machine may still call without TLS after its first call through the mesh.
	switchTime = time.Minute
)

// OutsideCallers collects the calls that temporary Exceptions admitted, in order to suggest long-lived Exceptions for
// the callers that remain outside the mesh.
type OutsideCallers struct {
	// PodNetworks lists the address ranges of Kubernetes pods, if they are known.
	PodNetworks []netip.Prefix

	judge    *Judge
	ports    map[workloadPort]*openPort
	accounts map[spec.ServiceAccount]bool // the service accounts that have a Workload
}

type workloadPort struct {
	workload spec.Ref
	port     string
}

// openPort is a port with temporary Exceptions.
type openPort struct {
	temporary []*spec.Document // sorted by name
	opened    []netip.Prefix   // the peers of the temporary Exceptions
	kept      []netip.Prefix   // the peers of the other Exceptions that outlive the temporary Exceptions
	inPod     bool             // whether the workload runs in Kubernetes
	plain     map[source]*activity
	hosts     *joinedHosts
	meshed    map[netip.Addr]*activity // the calls with TLS
	joined    map[netip.Addr]bool      // the hosts that had a direct connection, and whose next connection has an identity
}

// source is the origin of calls without TLS.
type source struct {
	from netip.Prefix // one address, unless the port has exceeded maxSources
	pod  traffic.Pod
}

type activity struct {
	count       uint64
	first, last time.Time
}

func (a *activity) add(r traffic.Request) {
	a.count += r.Count
	a.first, a.last = traffic.Span(a.first, a.last, r)
}

// NewOutsideCallers returns an OutsideCallers for the temporary Exceptions of a namespace, or of all namespaces if the
// namespace is empty.
func NewOutsideCallers(j *Judge, namespace string, now time.Time) *OutsideCallers {
	o := &OutsideCallers{judge: j, ports: map[workloadPort]*openPort{}, accounts: map[spec.ServiceAccount]bool{}}
	inPod, kept := map[spec.Ref]bool{}, map[workloadPort][]*spec.Document{}
	for _, d := range slices.SortedFunc(slices.Values(j.docs), func(a, b *spec.Document) int { return a.Key().Compare(b.Key()) }) {
		if account, ok := d.ServiceAccount(); ok {
			o.accounts[account], inPod[d.Ref()] = true, true
		}
		workload, port, err := spec.ParseServicePort(d.GetException().GetSubject(), d.Ref().Namespace)
		at := workloadPort{workload, port}
		switch {
		case err != nil || d.GetException().GetFinding() != spec.FindingPlaintext || cmp.Or(namespace, workload.Namespace) != workload.Namespace:
		case !isTemporary(d):
			kept[at] = append(kept[at], d)
		default:
			if o.ports[at] == nil {
				o.ports[at] = &openPort{plain: map[source]*activity{}, meshed: map[netip.Addr]*activity{}, joined: map[netip.Addr]bool{}}
			}
			p := o.ports[at]
			p.temporary, p.opened = append(p.temporary, d), append(p.opened, peersOf(d)...)
		}
	}
	for at, p := range o.ports {
		p.hosts = &joinedHosts{workloads: map[netip.Addr][]string{}, meshed: map[string]*activity{}}
		p.inPod = inPod[at.workload]
		for _, d := range kept[at] {
			if !hasExpired(d, now) && !hasExpired(d, p.temporary[0].GetException().GetUntil().AsTime().Add(-time.Second)) {
				p.kept = append(p.kept, peersOf(d)...)
			}
		}
	}
	return o
}

func peersOf(d *spec.Document) (out []netip.Prefix) {
	for _, s := range d.GetException().GetPeers() {
		if p, err := spec.ParseCIDR(s); err == nil {
			out = append(out, p)
		}
	}
	return out
}

// Needed reports whether the spec has a temporary Exception.
func (o *OutsideCallers) Needed() bool { return len(o.ports) > 0 }

// Add records a request. It ignores the requests that do not affect a temporary Exception.
func (o *OutsideCallers) Add(r traffic.Request) {
	p := o.ports[workloadPort{r.Service, r.Port}]
	if p == nil || r.Verdict == traffic.Denied || r.Foreign || !r.Source.IsValid() {
		return
	}
	if r.Direct && !r.Plaintext {
		if len(p.joined) < maxSources {
			p.joined[r.Source] = true
		}
		return
	}
	if !r.Plaintext {
		p.hosts.add(o.judge.ix, r)
		if p.meshed[r.Source] == nil && len(p.meshed) < maxSources {
			p.meshed[r.Source] = &activity{}
		}
		if a := p.meshed[r.Source]; a != nil {
			a.add(r)
		}
		return
	}
	_, ok := narrowest(p.opened, r.Source)
	if _, kept := narrowest(p.kept, r.Source); kept || !ok {
		return
	}
	s := source{netip.PrefixFrom(r.Source, r.Source.BitLen()), r.Pod}
	if p.plain[s] == nil && len(p.plain) >= maxSources {
		s.from = o.network(p, r.Source)
	}
	if p.plain[s] == nil {
		p.plain[s] = &activity{}
	}
	p.plain[s].add(r)
}

// AddUnrecorded is like Add, but ignores the call if Add has received a call without TLS from the same address to the same
// port. Use it for the calls that decision records omit, such as the health checks that a proxy answers.
func (o *OutsideCallers) AddUnrecorded(r traffic.Request) {
	if p := o.ports[workloadPort{r.Service, r.Port}]; p != nil {
		for s := range p.plain {
			if s.from.Contains(r.Source) {
				return
			}
		}
		o.Add(r)
	}
}

// ExceptionChange replaces the temporary Exceptions of one port.
type ExceptionChange struct {
	Subject  string     // the port, as namespace/workload:port
	Replaces []spec.Ref // the temporary Exceptions
	// Exception is the long-lived Exception. It is nil if no caller remains outside the mesh.
	Exception *spec.Document
	// Expired holds the copies that close the temporary Exceptions if the suggestion is applied in place.
	Expired []*spec.Document
	// Idle holds the narrowed copies of the temporary Exceptions that stay for Rollout.Idle.
	Idle    []*spec.Document
	Callers []string // describes the callers that remain
	Joined  []string // describes the callers that have joined the mesh
	Notes   []string // describes who Exception admits
}

// Suggest adds the replacements of the temporary Exceptions to a suggestion. A Proof must be created before this call,
// because the replacements deliberately deny the recorded plaintext calls of callers that have since joined the mesh.
func (o *OutsideCallers) Suggest(s *Suggestion, rollout Rollout, now time.Time) {
	names := namer{}
	for _, d := range o.judge.docs {
		if d.GetException() != nil {
			names[d.Ref()] = true
		}
	}
	known := s.After.knownProblems(now)
	for _, at := range slices.SortedFunc(maps.Keys(o.ports), func(a, b workloadPort) int {
		return cmp.Or(a.workload.Compare(b.workload), strings.Compare(a.port, b.port))
	}) {
		p := o.ports[at]
		why := ""
		for _, d := range p.temporary {
			why = cmp.Or(why, rollout.postponed(o.judge.ix, d, now))
		}
		c, after := o.change(at, names, rollout, now), s.After
		if why == "" {
			after, why = c.applyTo(s.After, known, now)
		}
		switch {
		case why != "":
			for _, d := range p.temporary {
				s.Skipped = append(s.Skipped, Skipped{Exception: d.Ref(), Why: why})
			}
		case c.Exception != nil || c.Expired != nil || c.Idle != nil || c.Replaces != nil && !rollout.inPlace(p.temporary[0]):
			s.After, s.Exceptions = after, append(s.Exceptions, c)
		}
	}
}

// applyTo returns the spec after the change, or the reason why the change must not be applied.
func (c ExceptionChange) applyTo(j *Judge, known map[string]bool, now time.Time) (after *Judge, why string) {
	puts := slices.Clone(c.Idle)
	var deletes []spec.Key
	for _, ref := range c.Replaces {
		if !slices.ContainsFunc(c.Idle, func(d *spec.Document) bool { return d.Ref() == ref }) {
			deletes = append(deletes, spec.Key{Kind: spec.KindException, Namespace: ref.Namespace, Name: ref.Name})
		}
	}
	if c.Exception != nil {
		puts = append(puts, c.Exception)
	}
	after = j.With(puts, deletes)
	return after, objection(j, after, []Change{{Documents: puts}}, known, now)
}

func (o *OutsideCallers) change(at workloadPort, names namer, rollout Rollout, now time.Time) ExceptionChange {
	p := o.ports[at]
	c := ExceptionChange{Subject: at.workload.String() + ":" + at.port}
	remaining, joined := o.split(p)
	c.Callers, c.Joined = describeSources(remaining), describeSources(joined)
	if len(remaining) > 0 {
		for _, d := range p.temporary {
			if rollout.waitingFor(d) == nil {
				delete(names, d.Ref()) // the new Exception may overwrite a temporary Exception
			}
		}
		d := &spec.Document{Document: proto.CloneOf(p.temporary[0].Document)}
		removeToolMarks(d)
		d.Metadata.Name = names.free(at.workload.Namespace, "outside-"+at.workload.Name+"-"+at.port)
		e := d.GetException()
		e.Until = timestamppb.New(now.Add(exceptionLifetime).Truncate(24 * time.Hour))
		e.Reason = pinnedtext.NonMeshReason + listed(c.Callers)
		e.Peers, c.Notes = o.peers(p, remaining)
		c.Exception = d
	}
	for _, d := range p.temporary {
		names[d.Ref()] = true
		if waiting := rollout.waitingFor(d); waiting != nil {
			if idle := idleException(d, waiting); c.Exception != nil || !isUnchanged(d, idle) {
				c.Replaces, c.Idle = append(c.Replaces, d.Ref()), append(c.Idle, idle)
			}
			continue
		}
		c.Replaces = append(c.Replaces, d.Ref())
		if expired := o.judge.ExpiredCopy(d, now); expired != nil && rollout.inPlace(d) && (c.Exception == nil || c.Exception.Ref() != d.Ref()) {
			c.Expired = append(c.Expired, expired)
		}
	}
	return c
}

// split separates the sources that still need an Exception from the sources that have joined the mesh.
func (o *OutsideCallers) split(p *openPort) (remaining, joined []source) {
	identified := map[netip.Prefix]bool{}
	for s := range p.plain {
		identified[s.from] = identified[s.from] || s.pod != traffic.Pod{}
	}
	for s, plain := range p.plain {
		meshed := p.meshed[s.from.Addr()]
		switch {
		case s.pod.Joined && o.accounts[s.pod.Account], s.from.IsSingleIP() && p.joined[s.from.Addr()]:
			joined = append(joined, s)
		case s.pod != traffic.Pod{}:
			remaining = append(remaining, s)
		case identified[s.from] && s.from.IsSingleIP(): // a server that did not know the pod recorded some of its calls
		case meshed != nil && s.from.IsSingleIP() && meshed.last.After(plain.last) && plain.last.Before(meshed.first.Add(switchTime)):
			joined = append(joined, s) // the machine now makes its calls through a proxy
		case s.from.IsSingleIP() && p.hosts.switched(s.from.Addr(), plain):
			joined = append(joined, s)
		default:
			remaining = append(remaining, s)
		}
	}
	return remaining, joined
}

// describeSources returns a sorted list of the distinct callers behind the sources.
func describeSources(sources []source) (out []string) {
	for _, s := range sources {
		switch account := s.pod.Account; {
		case account.Name != "":
			out = append(out, "pods of service account "+account.Namespace+"/"+account.Name)
		case account.Cluster != "":
			out = append(out, "nodes of cluster "+account.Cluster)
		case s.from.IsSingleIP():
			out = append(out, s.from.Addr().String())
		default:
			out = append(out, "addresses in "+s.from.String())
		}
	}
	return sortedSet(out)
}

// listed joins the first few items, so that the result fits in the reason of an Exception.
func listed(items []string) string {
	const most = 5
	if len(items) > most {
		return fmt.Sprintf("%s, and %d more", strings.Join(items[:most], ", "), len(items)-most)
	}
	return strings.Join(items, ", ")
}

// narrowest returns the smallest range that contains an address.
func narrowest(ranges []netip.Prefix, a netip.Addr) (best netip.Prefix, ok bool) {
	for _, p := range ranges {
		if p.Contains(a) && (!ok || p.Bits() > best.Bits()) {
			best, ok = p, true
		}
	}
	return best, ok
}

// maxAddresses is the number of single addresses that an Exception lists for one network. More addresses suggest that
// the callers have no fixed addresses.
const maxAddresses = 8

// maxPeers is the maximum length of an Exception's peers.
const maxPeers = 64

// privateNetworks are the ranges from which Kubernetes clusters and cloud networks take their addresses.
var privateNetworks = prefixes("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "198.18.0.0/15", "240.0.0.0/4", "fc00::/7")

// balancerNetworks are the ranges from which Google Cloud's load balancers send requests and health checks.
var balancerNetworks = prefixes("35.191.0.0/16", "130.211.0.0/22")

func prefixes(list ...string) (out []netip.Prefix) {
	for _, s := range list {
		out = append(out, netip.MustParsePrefix(s))
	}
	return out
}

// network returns the smallest known range that contains an address and any address that may replace it. The result is
// never wider than the ranges that the temporary Exceptions opened.
//
// A range that is derived from the observed addresses would be narrower but not safe, because a pod on another node can
// get an address that is far from all earlier addresses.
func (o *OutsideCallers) network(p *openPort, a netip.Addr) netip.Prefix {
	if given, ok := narrowest(o.PodNetworks, a); ok && slices.ContainsFunc(p.opened, func(r netip.Prefix) bool { return r.Contains(a) && r.Bits() <= given.Bits() }) {
		return given
	}
	network, _ := narrowest(slices.Concat(p.opened, privateNetworks, balancerNetworks), a)
	return network
}

// podNetworks returns all parts of the pod network, given the part in which a pod was seen. The pod's replacement can get
// an address in any part. Unless PodNetworks lists the parts, they are the private ranges of the same size in the
// temporary Exceptions, which "ztctl onboard" derives from the cluster's nodes and pods.
func (o *OutsideCallers) podNetworks(p *openPort, seen netip.Prefix) []netip.Prefix {
	given := slices.Contains(o.PodNetworks, seen)
	parts := p.opened
	if given {
		parts = o.PodNetworks
	}
	return append(slices.DeleteFunc(slices.Clone(parts), func(part netip.Prefix) bool {
		if given {
			return !slices.ContainsFunc(p.opened, func(r netip.Prefix) bool { return r.Contains(part.Addr()) && r.Bits() <= part.Bits() })
		}
		_, private := narrowest(privateNetworks, part.Addr())
		return !private || part.Bits() != seen.Bits() || slices.Contains(privateNetworks, part)
	}), seen)
}

// peers returns the peers of an Exception for the given sources, and sentences that describe who else the peers admit.
func (o *OutsideCallers) peers(p *openPort, sources []source) (peers, notes []string) {
	addresses, changing := map[netip.Prefix][]netip.Prefix{}, map[netip.Prefix]bool{}
	for _, s := range sources {
		a := s.from.Addr()
		network := o.network(p, a)
		if s.pod.Account.Name != "" {
			for _, part := range o.podNetworks(p, network) {
				addresses[part], changing[part] = append(addresses[part], s.from), true
			}
			continue
		}
		_, private := narrowest(privateNetworks, a)
		_, balancer := narrowest(balancerNetworks, a)
		// A private address that calls a pod belongs to a pod, a node or a load balancer, and all three get replaced.
		changing[network] = changing[network] || s.pod != traffic.Pod{} || p.inPod && private || balancer || !s.from.IsSingleIP()
		addresses[network] = append(addresses[network], s.from)
	}
	var ranges []netip.Prefix
	for _, network := range slices.SortedFunc(maps.Keys(addresses), netip.Prefix.Compare) {
		single := slices.Compact(slices.SortedFunc(slices.Values(addresses[network]), netip.Prefix.Compare))
		switch {
		case network.IsSingleIP():
		case !changing[network] && len(single) <= maxAddresses:
			ranges = append(ranges, single...)
			continue
		case !changing[network]:
			notes = append(notes, fmt.Sprintf("%s admits every caller in that range, because the calls came from %d different addresses.", network, len(single)))
		default:
			notes = append(notes, fmt.Sprintf("%s admits every caller without a sidecar in that range, because the callers' addresses change when they are replaced.", network))
		}
		ranges = append(ranges, network)
	}
	if len(ranges) > maxPeers {
		ranges = slices.Compact(slices.SortedFunc(slices.Values(p.opened), netip.Prefix.Compare))
		notes = []string{"The peers are unchanged, because the callers have too many addresses to list."}
	}
	if slices.ContainsFunc(sources, func(s source) bool { return s.pod.Account.Name != "" }) {
		notes = append(notes, "The peers must cover the cluster's pod network; if they do not match it, run suggest with --pod-network. To admit only certain pods, add a NetworkPolicy.")
	}
	if slices.ContainsFunc(ranges, netip.Prefix.IsSingleIP) {
		notes = append(notes, "A caller that is listed by its address is denied if its address changes.")
	}
	for _, r := range ranges {
		peers = append(peers, r.String())
	}
	return peers, append(slices.Compact(notes), "The peers can send any request to the port without TLS. Grants do not apply to them.")
}
