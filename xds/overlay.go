package xds

import (
	"bytes"
	"errors"
	"maps"
	"reflect"
	"slices"
	"strings"

	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"

	"github.com/ztmesh/ztmesh/internal/wire/instanceblock"
)

// This file adds Blocks to a proxy's resources without building the rest of its configuration again. It covers the calls
// that the proxy receives or forwards; see overlay_calls.go for the others. It leaves out the policies that only repeat a
// Block, so that a Block does not depend on their size.

// BlockSet holds the Blocks of a proxy's served ports, targets, and forwarded and external services. It is immutable, and may be nil.
type BlockSet map[string]portBlocks

// portBlocks holds the fields of an Inbound that Blocks determine. Each list is sorted by the names of the Blocks, but may
// have several entries with one name.
type portBlocks struct {
	calls, tunnels []Block
	addresses      []Refusal
}

// BlockSet returns the Blocks that c has for inbound, forwarded and external calls.
func (c *Config) BlockSet() (s BlockSet) {
	add := func(in *Inbound) {
		addresses := slices.DeleteFunc(slices.Clone(in.Refusals), func(r Refusal) bool { return r.Block == "" })
		if len(in.Blocks)+len(in.TunnelBlocks)+len(addresses) == 0 {
			return
		}
		if s == nil {
			s = BlockSet{}
		}
		s[in.Name] = portBlocks{canonicalBlocks(in.Blocks), canonicalBlocks(in.TunnelBlocks), canonicalRefusals(addresses)}
	}
	for i := range c.Inbound {
		add(&c.Inbound[i])
	}
	for i := range c.Targets() {
		add(&c.Targets()[i].Access)
	}
	for _, f := range c.Forwarded() {
		add(&Inbound{Name: externalRoute(f.Service), Blocks: f.Blocks})
	}
	c.addEgressBlocks(add)
	return s
}

// Covers reports whether s has every Block of o, on the same ports and with the same content.
func (s BlockSet) Covers(o BlockSet) bool {
	for port, more := range o {
		if own := s[port]; own.with(more).len() > own.len() {
			return false
		}
	}
	return true
}

// Union returns the Blocks of both sets. If a Block has different content in each set, both versions apply.
func (s BlockSet) Union(o BlockSet) BlockSet {
	if s.Covers(o) {
		return s
	}
	out := make(BlockSet, len(o))
	maps.Copy(out, s)
	for port, more := range o {
		out[port] = s[port].with(more)
	}
	return out
}

// SubjectKeys returns the runtime keys with which the agent terminates the connections of the blocked instances, sorted.
func (s BlockSet) SubjectKeys() (keys []string) {
	for _, p := range s {
		for _, k := range slices.Concat(p.calls, p.tunnels) {
			for _, subject := range k.Subjects {
				keys = append(keys, instanceblock.SubjectKey(subject))
			}
		}
	}
	return sortedSet(keys)
}

func (p portBlocks) len() int { return len(p.calls) + len(p.tunnels) + len(p.addresses) }

func (p portBlocks) with(o portBlocks) portBlocks {
	return portBlocks{mergeBlocks(p.calls, o.calls), mergeBlocks(p.tunnels, o.tunnels), mergeRefusals(p.addresses, o.addresses)}
}

func mergeBlocks(own, more []Block) []Block {
	return mergeByName(own, more, func(k Block) string { return k.Name })
}

func mergeRefusals(own, more []Refusal) []Refusal {
	return mergeByName(own, more, func(r Refusal) string { return r.Block })
}

// mergeByName returns a sorted list with the further entries that it lacks. It does not modify the list.
func mergeByName[T any](own, more []T, name func(T) string) []T {
	if len(own) == len(more) && len(own) > 0 && &own[0] == &more[0] {
		return own
	}
	compare := func(a, b T) int { return strings.Compare(name(a), name(b)) }
	out := slices.Clip(own)
	for _, e := range more {
		n, _ := slices.BinarySearchFunc(own, e, compare)
		for n < len(own) && compare(own[n], e) == 0 && !reflect.DeepEqual(own[n], e) {
			n++
		}
		if n == len(own) || compare(own[n], e) != 0 {
			out = append(out, e)
		}
	}
	if len(out) > len(own) {
		slices.SortStableFunc(out, compare)
	}
	return out
}

// Overlay holds the resources that change when Blocks are added to a configuration. For the runtime layer, see
// WithClosedGates and WithSettings. A nil Overlay changes nothing.
type Overlay struct {
	config     *Config
	extensions map[string]*Resource
	peers      map[string][]Block // by the name of a PeersSecret
	handshakes bool               // a server-first port denies an instance
	calls      Resources          // see Prepared.Overlay; a nil resource is removed
}

// NewOverlay builds the resources that a canonical configuration would have if it also had the given Blocks. The cost
// depends only on the ports that gain a Block. The Blocks of ports that c lacks are ignored.
func NewOverlay(c *Config, host HostFeatures, blocks BlockSet) (*Overlay, error) {
	o, common := &Overlay{config: c, extensions: map[string]*Resource{}, peers: map[string][]Block{}}, c.common()
	changed := overlayGatewayParts(c, common, blocks)
	for i := range c.Inbound {
		in := &c.Inbound[i]
		changed = append(changed, overlayPortParts(in, common, blocks[in.Name])...)
		if more := blocks[in.Name].calls; in.ServerFirst && len(more) > 0 {
			o.peers[PeersSecret(in.Name)], o.handshakes = more, o.handshakes || slices.ContainsFunc(more, Block.hasSubjects)
		}
	}
	for _, p := range changed {
		b := &builder{c: p.config, host: host}
		p.build(b)
		if err := errors.Join(b.errs...); err != nil {
			return nil, err
		}
		for _, r := range b.out {
			if r.Type == ExtensionType && CarriesBlocks(r.Name) {
				o.extensions[r.Name] = r.Resource
			}
		}
	}
	return o, nil
}

// withBlocks returns a copy of a port with further Blocks, and reports whether the port lacked any of them.
func (in *Inbound) withBlocks(more portBlocks) (out Inbound, changed bool) {
	if !in.Protocol.IsHTTP() { // the port may have had another protocol when it got the Blocks
		more.calls, _ = splitBlocks(more.calls)
	}
	own := portBlocks{in.Blocks, in.TunnelBlocks, in.Refusals}
	all := own.with(more)
	out = *in
	out.Blocks, out.TunnelBlocks, out.Refusals = all.calls, all.tunnels, all.addresses
	return out, all.len() > own.len()
}

// overlayPortParts returns the parts for the ECDS resources of a served port that further Blocks change.
func overlayPortParts(own *Inbound, common Config, more portBlocks) (out []part) {
	in, changed := own.withBlocks(more)
	if !changed {
		return nil
	}
	if !in.Protocol.IsHTTP() && len(in.TunnelBlocks) > len(own.TunnelBlocks) {
		out = append(out, tunnelsPart(&in, common))
	}
	common.Inbound = []Inbound{in}
	return append(out, part{config: &common, build: func(b *builder) {
		callers, users := splitBlocks(in.Blocks)
		ownCallers, ownUsers := splitBlocks(own.Blocks)
		if len(users) > len(ownUsers) {
			b.addExtension(UserBlockName(common.Workload, in.Name), b.userBlocks(&in))
		}
		switch {
		case len(callers) == len(ownCallers):
		case in.Protocol.IsHTTP():
			b.addExtension(BlockName(common.Workload, in.Name), b.callerBlocks(&in))
		default:
			b.addExtension(TCPPolicyName(common.Workload, in.Name), b.tcpPolicy(&in))
			if b.checksHandshakes(&in) {
				b.addExtension(handshakeName(common.Workload, in.Name), b.handshakeFilter(&in))
			}
		}
		if _, forAll := in.blockedForAll(); forAll || len(in.Refusals) > len(own.Refusals) {
			in.Blocks = mergeBlocks(ownUsers, callers) // the marks must match the routes, which depend on the Blocks of users
			port := in.forExceptions()
			b.exceptionResources(&port)
		}
	}})
}

// overlayGatewayParts returns the parts for the targets and forwarded services that further Blocks change.
func overlayGatewayParts(c *Config, common Config, blocks BlockSet) []part {
	var targets []Target
	for _, t := range c.Targets() {
		var changed bool
		if t.Access, changed = t.Access.withBlocks(blocks[t.Access.Name]); changed {
			targets = append(targets, t)
		}
	}
	out := targetParts(&Config{Gateway: &Gateway{Ingress: &GatewayIngress{Targets: targets}}}, common)
	services, changed := slices.Clone(c.Forwarded()), false
	for i := range services {
		s := &services[i]
		all := mergeBlocks(s.Blocks, blocks[externalRoute(s.Service)].calls)
		s.Blocks, changed = all, changed || len(all) > len(s.Blocks)
	}
	if !changed {
		return out
	}
	egress, forwarding := *c.Gateway.Egress, common
	egress.Services, forwarding.Gateway = services, &Gateway{Egress: &egress}
	return append(out, part{config: &forwarding, build: (*builder).egressGatewayPolicy})
}

// Resources returns the resources of the overlay's configuration with the overlay applied.
func (o *Overlay) Resources(base *Resources) *Resources {
	if base = o.withCalls(base); o == nil || len(o.extensions) == 0 {
		return base
	}
	out := maps.Clone(*base)
	out[ExtensionType] = maps.Clone(out[ExtensionType])
	for name, r := range o.extensions {
		if old := out[ExtensionType][name]; old != nil && old.Version != r.Version {
			out[ExtensionType][name] = r
		}
	}
	return &out
}

// Secrets returns the secrets of the overlay's configuration, in which the results of Peers omit the blocked callers.
func (o *Overlay) Secrets(base []*Resource) []*Resource {
	if o == nil || len(o.peers) == 0 {
		return base
	}
	out := slices.Clone(base)
	for i, r := range out {
		if blocks := o.peers[r.Name]; blocks != nil {
			if out[i] = o.withoutPeers(r, blocks); r.Fallback() != nil {
				out[i] = out[i].WithFallback(o.withoutPeers(r.Fallback(), blocks))
			}
		}
	}
	return out
}

func (o *Overlay) withoutPeers(r *Resource, blocks []Block) *Resource {
	s := &tlsv3.Secret{}
	if err := r.Body.UnmarshalTo(s); err != nil {
		panic("xds: " + err.Error())
	}
	var admitted []string
	for _, san := range s.GetValidationContext().GetMatchTypedSubjectAltNames() {
		if id := san.GetMatcher().GetExact(); !o.config.blocksCaller(blocks, id) {
			admitted = append(admitted, id)
		}
	}
	return peersSecret(s, admitted)
}

// IsBlockFilter reports whether the named ECDS resource enforces Blocks for rules that are in another resource. A proxy
// that updates the two in the wrong order briefly allows a call that neither the old nor the new configuration allows.
func IsBlockFilter(name string) bool {
	kind, _, _ := strings.Cut(name, "/")
	return kind == "block" || kind == "userblock" || kind == "jwt" && strings.HasSuffix(name, tunnelChainSuffix)
}

// OverriddenBy returns the ECDS resources whose rules a Block filter may override. A proxy need not have all of them.
func OverriddenBy(filter string) []string {
	kind, port, _ := strings.Cut(filter, "/")
	if kind == "jwt" {
		return []string{"policy/" + port}
	}
	if strings.Count(port, "/") > 2 { // a port may itself be named plaintext
		port = strings.TrimSuffix(port, "/plaintext")
	}
	return []string{"policy/" + port, "exceptions/" + port, "jwt/" + port, authorizerPrefix + port}
}

// CarriesBlocks reports whether the named ECDS, SDS or RTDS resource can enforce a Block on inbound or forwarded calls.
func CarriesBlocks(name string) bool {
	switch kind, _, _ := strings.Cut(name, "/"); kind {
	case "tcppolicy", "exceptions", "handshake":
		return true
	case "policy":
		return strings.HasSuffix(name, "/"+EgressGatewayPort)
	}
	return IsBlockFilter(name) || name == tunnelVerdictName || name == inspectionsName || name == GatesName || strings.HasPrefix(name, PeersSecret(""))
}

// RepeatsBlocks reports whether the named ECDS resource is a policy that repeats the Blocks of another filter.
func RepeatsBlocks(name string) bool {
	return name == EgressPolicy || strings.HasPrefix(name, "policy/") && !CarriesBlocks(name)
}

// IsEmptyFilter reports whether r is an ECDS resource whose HTTP filter chain passes every request.
func (r *Resource) IsEmptyFilter() bool {
	// The resource then has only its name and a type without any content.
	return r.Size() < len(r.Name)+256 && bytes.HasSuffix(r.Compact().GetValue(), []byte(typeURL(emptyChain())))
}
