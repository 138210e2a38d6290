package xds

import (
	"cmp"
	"slices"

	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
)

// This file estimates the memory that a configuration needs before anything is built, and removes documents from it. TestCost in
// test/system/cost compares the estimate with real servers and proxies.

// Cost is an estimate of memory, in bytes.
type Cost struct {
	Proxy  int64 // the most that a proxy needs
	Server int64 // what a server needs while it serves the proxies of the workload
}

// WithheldType is the type of the Nack with which a receipt reports an element of Config.Withheld.
const WithheldType = "withheld"

// The kinds of Source.
const (
	grantKind        = "Grant"
	edgeRouteKind    = "EdgeRoute"
	serviceRouteKind = "ServiceRoute"
	serviceKind      = "Service"
	exceptionKind    = "Exception"
	blockKind        = "Block"
	workloadKind     = "Workload"
)

// These sizes are in bytes, like those in authz_rbac_cost.go.
const (
	clusterCost     = 120_000 // a cluster with mTLS
	publicRootsCost = 420_000 // a cluster's copy of the public root CAs
	unloadedCost    = 12_000  // a destination that is loaded on demand and shares its virtual hosts, also during an update
	ownHostsCost    = 60_000  // the virtual hosts of a destination that shares none
	rangeCost       = 900     // an address range of an Exception
	gateEntryCost   = 4500    // a caller in a gate
	nameCost        = 700     // a further name of a service, for one port
)

const (
	// encodedRatio is the cost of rules or routes in a proxy, as a multiple of their cost in a server.
	encodedRatio = 32
	// sharedRatio is the assumed number of callers that share the encoded routes to a service.
	sharedRatio = 8
	// ordinaryNames is the number of names that unloadedCost includes.
	ordinaryNames = 4
	// ordinarySubsets is the number of a ServiceRoute's clusters that are not charged, because they are loaded on demand.
	ordinarySubsets = 4
)

// replaced returns the cost of rules or routes. A proxy holds two versions of them during an update.
func replaced(bytes int64) Cost { return Cost{Proxy: 2 * bytes, Server: 2 * bytes / encodedRatio} }

// sharedByCallers is like replaced, for the routes to a service.
func sharedByCallers(bytes int64) Cost {
	return Cost{Proxy: replaced(bytes).Proxy, Server: replaced(bytes).Server / sharedRatio}
}

// loaded returns the cost of clusters. A proxy holds two versions of a cluster only while that cluster changes, and the quota
// leaves room for the rest if all of them change at once.
func loaded(bytes int64) Cost { return Cost{Proxy: bytes * 4 / 3} }

// Costs reports the memory that the documents behind a configuration cause. It may report a Source many times. It builds nothing, and
// takes about as long as Validate.
//
// It omits what every proxy needs, and the callers that a served port's gate lists because they belong to a granted namespace. It
// assumes that a proxy loads its destinations on demand, unless it belongs to a gateway.
func (c *Config) Costs(report func(Source, Cost)) {
	rule := func(grant string, bytes int64) { report(Source{grantKind, grant}, replaced(bytes)) }
	for i := range c.Inbound {
		in := &c.Inbound[i]
		c.portCosts(in, rule)
		c.blockCosts(in, report)
		for _, p := range in.Plaintext {
			report(Source{exceptionKind, p.Exception}, replaced(2*conditionCost+rangeCost*int64(len(p.CIDRs))))
		}
		report(Source{workloadKind, c.Workload}, replaced(nameCost*int64(len(in.Hosts)+len(in.ListedHosts))+protectionCost(in.ProtectedHeaders)))
	}
	c.destinationCosts(report)
	for i := range c.Egress {
		e := &c.Egress[i]
		report(Source{serviceKind, e.Service}, loaded(e.cost(nil)))
		report(Source{serviceKind, e.Service}, replaced(protectionCost(e.ProtectedHeaders)))
		c.httpCosts(&Inbound{Rules: e.Rules, Shadow: e.Shadow, EncodedSlashes: e.EncodedSlashes}, false, rule)
	}
	for i := range c.UngrantedEgress {
		e := &c.UngrantedEgress[i]
		report(Source{serviceKind, e.Service}, Cost{Proxy: entryCost * int64(len(e.Hosts)+len(e.Addresses))})
	}
	for i := range c.Forwarded() {
		s := &c.Forwarded()[i]
		report(Source{serviceKind, s.Service}, loaded(new(s.destination()).cost(s.Excluded)))
		report(Source{serviceKind, s.Service}, replaced(protectionCost(s.ProtectedHeaders)+gateEntryCost*int64(len(s.RequestGate)+len(s.TunnelGate))))
		c.httpCosts(&Inbound{Rules: s.Rules, Shadow: s.Shadow, EncodedSlashes: s.EncodedSlashes}, true, rule)
		c.portCosts(&Inbound{Protocol: TCP, Rules: s.TunnelRules}, rule)
		c.blockCosts(&Inbound{Blocks: s.Blocks}, report)
	}
	for i := range c.Targets() {
		t := &c.Targets()[i]
		report(Source{serviceKind, t.Service}, loaded(2*clusterCost+t.cost(t.Excluded))) // it has a listener too
		report(Source{serviceKind, t.Service}, replaced(protectionCost(t.Access.ProtectedHeaders)))
		c.portCosts(&t.Access, rule)
		c.blockCosts(&t.Access, report)
	}
	for i := 0; c.Ingress() != nil && i < len(c.Ingress().Sites); i++ {
		s := &c.Ingress().Sites[i]
		report(Source{edgeRouteKind, s.Route}, replaced(c.siteCost(s)))
		report(Source{edgeRouteKind, s.Route}, loaded(clusterCost*subsetCount(s.Rules)))
	}
}

func (c *Config) portCosts(in *Inbound, report func(grant string, bytes int64)) {
	if in.Protocol.IsHTTP() {
		c.httpCosts(in, true, report)
		return
	}
	for _, rules := range [...][]Rule{in.Rules, in.TunnelRules} {
		for i := range rules {
			report(rules[i].Grant, 2*c.connectionCost(&rules[i])) // see nameTCPAction
		}
	}
}

func (c *Config) blockCosts(in *Inbound, report func(Source, Cost)) {
	each := int64(2 * entryCost) // two filters have each caller
	if in.Protocol == TCP && len(in.Blocks) > 0 && slices.ContainsFunc(in.Rules, func(r Rule) bool { return r.timeExpr() != "" }) {
		each *= int64(len(in.Rules)) // see tcpPolicies
	}
	for _, k := range slices.Concat(in.Blocks, in.TunnelBlocks) {
		var n int64
		if k.Callers != nil {
			n = each * (c.callerCount(*k.Callers) + int64(len(k.Subjects)))
		}
		if k.Users != nil {
			n += new(Rule{Conditions: Conditions{Users: k.Users}}).leafCost() * 3 / 2 // the script lists the users too
		}
		report(Source{blockKind, k.Name}, replaced(n))
	}
}

func (c *Config) httpCosts(in *Inbound, grouped bool, report func(grant string, bytes int64)) {
	if c.requestCosts(in, in.Rules, grouped, report); in.Shadow != nil {
		c.requestCosts(in, in.Shadow.Rules, grouped, report)
	}
}

// destinationCosts reports the costs of the destinations, whose ports must be adjacent for each service.
func (c *Config) destinationCosts(report func(Source, Cost)) {
	var shapes shapeSet
	for rest := c.Destinations; len(rest) > 0; {
		n := 1
		for n < len(rest) && rest[n].Service == rest[0].Service {
			n++
		}
		ports, source := rest[:n], Source{serviceKind, rest[0].Service}
		rest = rest[n:]
		var names, ids int64
		for i := range ports {
			d := &ports[i]
			names, ids = names+int64(len(d.Aliases)+len(d.ServiceNames)), ids+int64(len(d.IDs))
			for j := range d.Routes {
				report(Source{serviceRouteKind, d.Routes[j].Service}, sharedByCallers(d.Routes[j].cost(d)))
				report(Source{serviceRouteKind, d.Routes[j].Service}, loaded(clusterCost*max(0, subsetCount(d.Routes[j].Rules)-ordinarySubsets)))
			}
		}
		if c.Gateway != nil {
			report(source, loaded(clusterCost*int64(n)+nameCost*ids))
			continue
		}
		hosts := nameCost * max(0, names-ordinaryNames*int64(n)) * int64(1+n)
		if len(c.Destinations) > maxUnshared && shapes.add(ports) {
			hosts += ownHostsCost * int64(n)
		}
		cost := sharedByCallers(hosts)
		cost.Proxy += unloadedCost*int64(n) + valueCost*ids
		report(source, cost)
	}
}

// A shapeSet holds the lists of ports for which a proxy has virtual hosts. Services with equal lists share those hosts.
type shapeSet struct {
	last  []Destination
	lists map[shapeStep]int // the number of each list, given the number of the list without its last port
}

type shapeStep struct {
	before int
	port   hostShape
}

// add adds the ports of a service, and reports whether the set lacked them. It ignores routes, which have their own cost.
func (s *shapeSet) add(ports []Destination) (added bool) {
	shape := func(d *Destination) hostShape {
		shape := d.hostShape(d.Port)
		if shape.routed, shape.retriesByRule = "", false; len(ports) == 1 {
			shape.kind = ""
		}
		return shape
	}
	same := len(s.last) == len(ports)
	for i := 0; same && i < len(ports); i++ {
		same = shape(&ports[i]) == shape(&s.last[i])
	}
	if same {
		return false
	}
	if s.last = ports; s.lists == nil {
		s.lists = map[shapeStep]int{}
	}
	step := shapeStep{before: -len(ports)}
	for i := range ports {
		if step.port = shape(&ports[i]); s.lists[step] == 0 {
			s.lists[step], added = len(s.lists)+1, true
		}
		step.before = s.lists[step]
	}
	return added
}

// subsetCount returns the number of clusters that rules need in addition to those of their services.
func subsetCount(rules []SiteRule) int64 {
	var clusters map[string]bool
	for i := range rules {
		for _, to := range slices.Concat(rules[i].Backends, rules[i].Idle) {
			if to.Subset+to.Without == "" {
				continue
			}
			if clusters == nil {
				clusters = map[string]bool{}
			}
			clusters[to.Cluster()] = true
		}
	}
	return int64(len(clusters))
}

// cost returns the cost of an external service's clusters and routes.
func (e *Egress) cost(excluded []Egress) (n int64) {
	for i := range excluded {
		n += 4 * routeCost * int64(len(excluded[i].Hosts)+len(excluded[i].Addresses))
	}
	servers := int64(len(e.hostEntries()) * len(e.clusterPorts()))
	if n += entryCost * int64(len(e.Addresses)*len(e.clusterPorts())); e.Gateway != nil {
		return n + 2*clusterCost + servers*siteCost
	}
	each := int64(clusterCost)
	if e.Protocol.IsHTTP() && e.forwardsConnections() || slices.ContainsFunc(e.Hosts, hostpattern.Is) {
		each *= 2
	}
	switch {
	case e.Plaintext || e.Passthrough && e.Protocol == TCP:
	case e.CA == "":
		each += publicRootsCost
	default:
		each += textByteCost * int64(len(e.CA))
	}
	return n + servers*each
}

func (s Source) compare(o Source) int {
	return cmp.Or(cmp.Compare(s.Name, o.Name), cmp.Compare(s.Kind, o.Kind))
}

// Without returns a copy of c that lacks some documents, and therefore allows no more than c:
//
//   - A Grant has no rules, and an Exception admits no peer.
//   - An external Service is not granted.
//   - A ServiceRoute does not apply.
//   - The hosts of an EdgeRoute respond with 503, so that no other route gets their requests.
//
// It keeps documents of other kinds, such as Blocks.
func (c *Config) Without(documents []Source) *Config {
	out := *c
	out.Withheld = sortedBy(documents, Source.compare)
	omits := func(s Source) bool {
		_, found := slices.BinarySearchFunc(out.Withheld, s, Source.compare)
		return found
	}
	rules := func(list []Rule) []Rule {
		return slices.DeleteFunc(slices.Clone(list), func(r Rule) bool { return omits(Source{grantKind, r.Grant}) })
	}
	shadow := func(s *Shadow) *Shadow {
		if s == nil {
			return nil
		}
		return &Shadow{rules(s.Rules)}
	}
	port := func(in Inbound) Inbound {
		in.Rules, in.TunnelRules, in.Shadow = rules(in.Rules), rules(in.TunnelRules), shadow(in.Shadow)
		in.Plaintext = slices.DeleteFunc(slices.Clone(in.Plaintext), func(p Plaintext) bool { return omits(Source{exceptionKind, p.Exception}) })
		return in
	}
	out.Inbound, out.Destinations, out.Egress, out.UngrantedEgress = nil, slices.Clone(c.Destinations), nil, slices.Clip(c.UngrantedEgress)
	for _, in := range c.Inbound {
		out.Inbound = append(out.Inbound, port(in))
	}
	for i := range out.Destinations {
		d := &out.Destinations[i]
		d.Routes = slices.DeleteFunc(slices.Clone(d.Routes), func(r ServiceRoute) bool { return omits(Source{serviceRouteKind, r.Service}) })
	}
	for _, e := range c.Egress {
		if !omits(Source{serviceKind, e.Service}) {
			e.Rules, e.Shadow = rules(e.Rules), shadow(e.Shadow)
			out.Egress = append(out.Egress, e)
		} else if !e.ExplicitOnly || c.HasDynamicHosts() { // a wildcard must not get the service's requests
			out.UngrantedEgress = append(out.UngrantedEgress, Egress{
				Service: e.Service, Hosts: e.Hosts, Addresses: e.Addresses, Port: e.Port, Ports: e.Ports, PortRanges: e.PortRanges, Protocol: e.Protocol,
			})
		}
	}
	if c.Gateway == nil {
		return &out
	}
	out.Gateway = new(*c.Gateway)
	if c.Gateway.Egress != nil {
		out.Gateway.Egress = &GatewayEgress{Port: c.Gateway.Egress.Port}
		for _, s := range c.Forwarded() {
			if !omits(Source{serviceKind, s.Service}) {
				s.Rules, s.TunnelRules, s.Shadow = rules(s.Rules), rules(s.TunnelRules), shadow(s.Shadow)
				out.Gateway.Egress.Services = append(out.Gateway.Egress.Services, s)
			}
		}
	}
	if c.Gateway.Ingress != nil {
		out.Gateway.Ingress = c.Gateway.Ingress.without(omits, port)
	}
	return &out
}

// without is like Config.Without. The last parameter removes the rules from a port.
func (in *GatewayIngress) without(omits func(Source) bool, port func(Inbound) Inbound) *GatewayIngress {
	out := *in
	out.Targets, out.Sites = nil, slices.Clone(in.Sites)
	for _, t := range in.Targets {
		if !omits(Source{serviceKind, t.Service}) {
			t.Access = port(t.Access)
			out.Targets = append(out.Targets, t)
		}
	}
	for i, s := range in.Sites {
		if omits(Source{edgeRouteKind, s.Route}) {
			s.Rules, s.CORS = []SiteRule{{Statuses: map[uint32]uint32{503: 1}}}, nil
			if s.Routes != nil { // see firstHost
				s.Routes, s.Rules[0].Merged = []SiteRoute{{Route: s.Route, Rules: slices.Clone(s.Rules)}}, &MergedRule{}
			}
			out.Sites[i] = s
		}
	}
	return &out
}
