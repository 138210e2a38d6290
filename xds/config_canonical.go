package xds

import (
	"cmp"
	"fmt"
	"iter"
	"maps"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/identity/names"
)

// canonical returns a copy of c with every list in canonical order. It removes duplicates from the lists that
// represent sets.
func (c *Config) canonical() *Config {
	s := *c
	s.Inbound = sortedBy(c.Inbound, func(a, b Inbound) int { return strings.Compare(a.Name, b.Name) })
	for i := range s.Inbound {
		in := &s.Inbound[i]
		in.Hosts, in.ProtectedHeaders = sortedSet(in.Hosts), sortedSet(in.ProtectedHeaders)
		in.ListedHosts = sortedSet(in.ListedHosts)
		in.Rules = canonicalRules(in.Rules)
		in.Blocks, in.Refusals = canonicalBlocks(in.Blocks), canonicalRefusals(in.Refusals)
		in.Shadow, in.Entrances = in.Shadow.canonical(), canonicalGatewayAccess(in.Entrances)
		in.TunnelRules, in.TunnelBlocks = canonicalRules(in.TunnelRules), canonicalBlocks(in.TunnelBlocks)
		in.TunnelProviders = sortedSet(in.TunnelProviders)
	}
	s.Destinations = canonicalDestinations(c.Destinations)
	s.Egress, s.UngrantedEgress, s.ForwardProxy = canonicalEgress(c.Egress), canonicalEgress(c.UngrantedEgress), c.ForwardProxy.canonical()
	s.Providers = sortedBy(c.Providers, func(a, b Provider) int { return strings.Compare(a.Name, b.Name) })
	for i := range s.Providers {
		p := &s.Providers[i]
		p.Audiences = sortedSet(p.Audiences)
		byHeader := func(a, b ClaimHeader) int { return strings.Compare(a.Header, b.Header) }
		p.Headers, p.Lists = sortedBy(p.Headers, byHeader), sortedBy(p.Lists, byHeader)
	}
	s.Aliases, s.Federated, s.StripHeaders = sortedSet(c.Aliases), sortedSet(c.Federated), sortedSet(c.StripHeaders)
	s.Interception.DNSServers = sortedSet(c.Interception.DNSServers)
	s.Interception.UDPDestinations, s.ForbiddenAddresses = sortedSet(c.Interception.UDPDestinations), sortedSet(c.ForbiddenAddresses)
	s.Gateway, s.Networks = c.Gateway.canonical(), canonicalNetworks(c.Networks)
	s.TCPCalls = sortedBy(c.TCPCalls, func(a, b TCPCall) int { return cmp.Compare(a.LocalPort, b.LocalPort) })
	return &s
}

// canonical returns a deep copy of r with its sets sorted. Nil lists stay nil, because nil means "any".
func (r Rule) canonical() Rule {
	r.Callers = r.Callers.canonical()
	r.Methods, r.Upgrades = sortedSet(r.Methods), sortedSet(r.Upgrades)
	r.Paths = sortedSetBy(r.Paths, func(a, b Path) int {
		return cmp.Or(strings.Compare(a.Value, b.Value), strings.Compare(string(a.Kind), string(b.Kind)))
	})
	r.PathClaims = maps.Clone(r.PathClaims)
	r.Conditions = r.Conditions.canonical()
	return r
}

func (c Callers) canonical() Callers {
	c.IDs, c.Prefixes, c.Domains = sortedSet(c.IDs), sortedSet(c.Prefixes), sortedSet(c.Domains)
	return c
}

func (c Conditions) canonical() Conditions {
	c.Users = c.Users.canonical()
	c.Sources, c.Clients = sortedSet(c.Sources), sortedSet(c.Clients)
	c.Headers = slices.Clone(c.Headers)
	for i := range c.Headers {
		c.Headers[i].Values = sortedSet(c.Headers[i].Values)
	}
	slices.SortFunc(c.Headers, func(a, b Header) int {
		return cmp.Or(strings.Compare(a.Name, b.Name), slices.Compare(a.Values, b.Values))
	})
	c.Windows = slices.Clone(c.Windows)
	for i := range c.Windows {
		c.Windows[i].Days = sortedSetBy(c.Windows[i].Days, cmp.Compare[time.Weekday])
	}
	slices.SortFunc(c.Windows, func(a, b Window) int {
		return cmp.Or(strings.Compare(a.Zone, b.Zone), cmp.Compare(a.Start, b.Start), cmp.Compare(a.End, b.End), slices.Compare(a.Days, b.Days))
	})
	c.Except = slices.Clone(c.Except)
	for i, e := range c.Except {
		c.Except[i] = Except{Methods: sortedSet(e.Methods), Paths: sortedSet(e.Paths)}
	}
	slices.SortFunc(c.Except, func(a, b Except) int {
		return cmp.Or(slices.Compare(a.Methods, b.Methods), slices.Compare(a.Paths, b.Paths))
	})
	return c
}

func (u *Users) canonical() *Users {
	if u == nil {
		return nil
	}
	c := *u
	c.Claims = slices.Clone(u.Claims)
	for i := range c.Claims {
		c.Claims[i].Values = sortedSet(c.Claims[i].Values)
	}
	slices.SortFunc(c.Claims, func(a, b Claim) int {
		return cmp.Or(slices.Compare(a.Path, b.Path), strings.Compare(string(a.Kind), string(b.Kind)), slices.Compare(a.Values, b.Values))
	})
	return &c
}

// canonicalRules returns a copy of rules sorted by grant and then by content. If several rules match a
// request, the logs name the first one. Sorting ensures that the named rule does not depend on the order of
// the input.
func canonicalRules(rules []Rule) []Rule {
	out := slices.Clone(rules)
	for i := range out {
		out[i] = out[i].canonical()
	}
	slices.SortStableFunc(out, func(a, b Rule) int {
		if c := strings.Compare(a.Grant, b.Grant); c != 0 {
			return c
		}
		return strings.Compare(a.sortKey(), b.sortKey())
	})
	return out
}

// sortKey returns a string that uniquely identifies the content of the rule.
func (r Rule) sortKey() string {
	users := ""
	if r.Users != nil {
		users = fmt.Sprintf("%#v", *r.Users)
	}
	until := r.Until
	r.Users, r.Until = nil, time.Time{}
	return fmt.Sprintf("%#v %s %s", r, users, until.UTC().Format(time.RFC3339Nano))
}

func canonicalBlocks(blocks []Block) []Block {
	out := slices.Clone(blocks)
	for i := range out {
		out[i].Users, out[i].Subjects = out[i].Users.canonical(), sortedSet(out[i].Subjects)
		if c := out[i].Callers; c != nil {
			canonical := c.canonical()
			out[i].Callers = &canonical
		}
	}
	slices.SortFunc(out, func(a, b Block) int { return strings.Compare(a.Name, b.Name) })
	return out
}

func canonicalRefusals(refusals []Refusal) []Refusal {
	out := slices.Clone(refusals)
	for i := range out {
		out[i].Addresses, out[i].Tolerated, out[i].ToleratedAt = sortedSet(out[i].Addresses), sortedSet(out[i].Tolerated), sortedSet(out[i].ToleratedAt)
	}
	slices.SortFunc(out, func(a, b Refusal) int {
		return cmp.Or(strings.Compare(a.Block, b.Block), slices.Compare(a.Addresses, b.Addresses))
	})
	return out
}

func (s *Shadow) canonical() *Shadow {
	if s == nil {
		return nil
	}
	return &Shadow{Rules: canonicalRules(s.Rules)}
}

func canonicalEgress(services []Egress) []Egress {
	out := sortedBy(services, func(a, b Egress) int { return strings.Compare(a.Service, b.Service) })
	for i := range out {
		e := &out[i]
		e.Hosts, e.ProtectedHeaders, e.Rules = sortedSet(e.Hosts), sortedSet(e.ProtectedHeaders), canonicalRules(e.Rules)
		e.Blocks, e.Shadow, e.PortRanges = canonicalBlocks(e.Blocks), e.Shadow.canonical(), names.NewPortSet(nil, e.PortRanges...)
		e.Ports, e.Addresses, e.AllowedAddresses = sortedSetBy(e.Ports, cmp.Compare[uint32]), sortedSet(e.Addresses), sortedSet(e.AllowedAddresses)
	}
	return out
}

func (p *ForwardProxy) canonical() *ForwardProxy {
	if p == nil {
		return nil
	}
	out := *p
	out.NoProxy = sortedSet(p.NoProxy)
	return &out
}

// sortedSet returns a sorted copy of list without duplicates. It returns nil for a nil list.
func sortedSet(list []string) []string { return sortedSetBy(list, strings.Compare) }

func sortedSetBy[T comparable](list []T, compare func(a, b T) int) []T {
	return slices.Compact(sortedBy(list, compare))
}

// sortedBy returns a sorted copy of list, or nil if the list is empty. Unlike slices.SortedFunc, it allocates only once.
func sortedBy[T any](list []T, compare func(a, b T) int) []T {
	out := append([]T(nil), list...)
	slices.SortFunc(out, compare)
	return out
}

// canonicalDestinations returns a copy of a list that is sorted by cluster.
func canonicalDestinations(list []Destination) []Destination {
	out := sortedBy(list, func(a, b Destination) int { return compareClusters(&a, &b) })
	for i := range out {
		d := &out[i]
		d.Aliases, d.IDs, d.Upgrades = sortedSet(d.Aliases), sortedSet(d.IDs), sortedSet(d.Upgrades)
		d.ServiceNames = sortedSet(d.ServiceNames)
	}
	return out
}

// compareClusters compares the cluster names of two destinations, usually without building them.
func compareClusters(a, b *Destination) int {
	if a.Service == b.Service {
		return strings.Compare(a.Port, b.Port)
	}
	n := min(len(a.Service), len(b.Service))
	if order := strings.Compare(a.Service[:n], b.Service[:n]); order != 0 {
		return order
	}
	return strings.Compare(a.Service[n:]+"/"+a.Port, b.Service[n:]+"/"+b.Port)
}

// isCanonical reports whether a list has no duplicates and equals the result of canonicalDestinations.
func isCanonical(list []Destination) bool {
	isSet := func(names []string) bool {
		for i := 1; i < len(names); i++ {
			if names[i-1] >= names[i] {
				return false
			}
		}
		return true
	}
	for i := range list {
		d := &list[i]
		if i > 0 && compareClusters(&list[i-1], d) >= 0 || !isSet(d.Aliases) || !isSet(d.IDs) || !isSet(d.Upgrades) || !isSet(d.ServiceNames) {
			return false
		}
	}
	return true
}

// byService yields the ports of each service in a list that is sorted by cluster.
func byService(list []Destination) iter.Seq[[]Destination] {
	return func(yield func([]Destination) bool) {
		for first, next := 0, 0; first < len(list); first = next {
			for next = first + 1; next < len(list) && list[next].Service == list[first].Service; {
				next++
			}
			if !yield(list[first:next]) {
				return
			}
		}
	}
}

// canonicalGatewayAccess returns a deep copy of the Entrances with every list in canonical order.
func canonicalGatewayAccess(gatewayAccess []Entrance) []Entrance {
	out := slices.SortedFunc(slices.Values(gatewayAccess), func(a, b Entrance) int { return strings.Compare(a.Gateway, b.Gateway) })
	for i := range out {
		out[i].IDs, out[i].Hosts, out[i].IdleHosts = sortedSet(out[i].IDs), sortedSet(out[i].Hosts), sortedSet(out[i].IdleHosts)
		out[i].AnyPathHosts = sortedSet(out[i].AnyPathHosts)
		out[i].PlainHosts, out[i].AnyPathPlainHosts = sortedSet(out[i].PlainHosts), sortedSet(out[i].AnyPathPlainHosts)
		out[i].Wildcards = maps.Clone(out[i].Wildcards)
		for namespace, wildcards := range out[i].Wildcards {
			out[i].Wildcards[namespace] = sortedSet(wildcards)
		}
	}
	return out
}

// canonical returns a copy of g with every list in canonical order. The receiver may be nil.
func (g *Gateway) canonical() *Gateway {
	if g == nil {
		return nil
	}
	out := &Gateway{Ingress: g.Ingress.canonical(), Relay: g.Relay.canonical()}
	if g.Egress == nil {
		return out
	}
	services := slices.SortedFunc(slices.Values(g.Egress.Services), func(a, b ForwardedService) int { return strings.Compare(a.Service, b.Service) })
	for i := range services {
		s := &services[i]
		s.Egress, s.TunnelRules = (&Config{Egress: []Egress{s.Egress}}).canonical().Egress[0], canonicalRules(s.TunnelRules)
		s.Excluded = canonicalEgress(s.Excluded)
		s.TunnelGate = sortedSetBy(s.TunnelGate, func(a, b GateEntry) int { return strings.Compare(a.ID, b.ID) })
	}
	out.Egress = &GatewayEgress{Port: g.Egress.Port, Services: services}
	return out
}

// canonical returns a copy of in with every list in canonical order. The receiver may be nil.
func (in *GatewayIngress) canonical() *GatewayIngress {
	if in == nil {
		return nil
	}
	out := *in
	out.Ports = sortedSetBy(in.Ports, func(a, b PublicPort) int { return cmp.Compare(a.Port, b.Port) })
	out.Certificates = slices.SortedFunc(slices.Values(in.Certificates), func(a, b PublicCertificate) int {
		return cmp.Or(cmp.Compare(a.Port, b.Port), strings.Compare(a.Name, b.Name))
	})
	for i := range out.Certificates {
		out.Certificates[i].Hosts = sortedSet(out.Certificates[i].Hosts)
	}
	out.Tunnels = sortedSetBy(in.Tunnels, func(a, b Tunnel) int {
		return cmp.Or(strings.Compare(a.Service, b.Service), strings.Compare(a.Port, b.Port))
	})
	out.Targets, out.Boundaries = canonicalTargets(in.Targets), sortedSet(in.Boundaries)
	out.Sites = sortedBy(in.Sites, func(a, b Site) int {
		return cmp.Or(strings.Compare(a.Route, b.Route), strings.Compare(a.firstHost(), b.firstHost()))
	})
	for i := range out.Sites {
		s := &out.Sites[i]
		s.Hosts = sortedSetBy(s.Hosts, func(a, b PublicHost) int { return strings.Compare(a.key(), b.key()) })
		s.Rules, s.CORS, s.Routes = canonicalSiteRules(s.Rules), s.CORS.canonical(), slices.Clone(s.Routes)
		for j, r := range s.Routes {
			s.Routes[j].Rules, s.Routes[j].CORS = canonicalSiteRules(r.Rules), r.CORS.canonical()
		}
	}
	return &out
}

// canonical returns a copy of c with its lists sorted. The receiver may be nil.
func (c *CORS) canonical() *CORS {
	if c == nil {
		return nil
	}
	out := *c
	out.Origins, out.Methods, out.Headers, out.ExposeHeaders = sortedSet(c.Origins), sortedSet(c.Methods), sortedSet(c.Headers), sortedSet(c.ExposeHeaders)
	return &out
}

func canonicalSiteRules(rules []SiteRule) []SiteRule {
	out := slices.Clone(rules)
	for i := range out {
		out[i] = out[i].canonical()
	}
	return out
}

func (r SiteRule) canonical() SiteRule {
	match := Rule{Paths: r.Paths, Methods: r.Methods, Conditions: Conditions{Headers: r.Headers}}.canonical()
	r.Paths, r.Methods, r.Headers = match.Paths, match.Methods, match.Headers
	r.Query = Conditions{Headers: r.Query}.canonical().Headers
	r.Backends, r.Idle = sortedBy(r.Backends, compareBackends), sortedBy(r.Idle, compareBackends)
	r.RequestHeaders.Remove, r.ResponseHeaders.Remove = sortedSet(r.RequestHeaders.Remove), sortedSet(r.ResponseHeaders.Remove)
	return r
}

// These functions compare long lists much faster than reflect.DeepEqual. TestCatalogsCompareEveryField checks that
// they omit no field.

func equalConfigs(a, b *Config) bool {
	return reflect.DeepEqual(a.Inbound, b.Inbound) && equalApartFromPorts(a, b)
}

func equalApartFromPorts(a, b *Config) bool {
	rest := func(c Config) *Config {
		c.Inbound, c.Destinations, c.Kubernetes = nil, nil, Kubernetes{}
		return &c
	}
	return equalDestinations(a.Destinations, b.Destinations) && equalKubernetes(a.Kubernetes, b.Kubernetes) && reflect.DeepEqual(rest(*a), rest(*b))
}

func equalStrings(a, b []string) bool { return sameSlice(a, b) || slices.Equal(a, b) }

func sameSlice[T any](a, b []T) bool { return len(a) == len(b) && (len(a) == 0 || &a[0] == &b[0]) }

func equalDestinations(a, b []Destination) bool { return equalEach(a, b, (*Destination).equal) }

func equalKubernetes(a, b Kubernetes) bool {
	return equalEach(a.Calls, b.Calls, (*KubernetesCall).equal) &&
		equalStrings(a.HTTP, b.HTTP) && equalStrings(a.TCP, b.TCP) && slices.Equal(a.Excluded, b.Excluded) &&
		equalEach(a.Exposed, b.Exposed, (*ExposedPort).equal) && slices.Equal(a.Nodes, b.Nodes) && slices.Equal(a.NodeDetours, b.NodeDetours)
}

func (p *ExposedPort) equal(o *ExposedPort) bool {
	return p.Port == o.Port && p.NodePort == o.NodePort && p.TCP == o.TCP && p.Endpoints == o.Endpoints && p.ViaNode == o.ViaNode &&
		(p.Call == o.Call || p.Call != nil && o.Call != nil && p.Call.equal(o.Call)) &&
		equalEach(p.Addresses, o.Addresses, func(a, b *ExposedAddress) bool { return a.Address == b.Address && slices.Equal(a.Sources, b.Sources) })
}

func equalEach[T any](a, b []T, equal func(a, b *T) bool) bool {
	if len(a) != len(b) || sameSlice(a, b) {
		return len(a) == len(b)
	}
	for i := range a {
		if !equal(&a[i], &b[i]) {
			return false
		}
	}
	return true
}

func (d *Destination) equal(o *Destination) bool {
	return d.Service == o.Service && d.Port == o.Port && d.ID == o.ID && d.Protocol == o.Protocol && d.Host == o.Host &&
		d.Number == o.Number && d.BesideTCP == o.BesideTCP && d.PortNumber == o.PortNumber && d.ServerFirst == o.ServerFirst &&
		d.RetryBudget == o.RetryBudget && d.PerConnection == o.PerConnection && d.Affinity == o.Affinity && d.Forwarded == o.Forwarded && d.Limits == o.Limits &&
		slices.Equal(d.Aliases, o.Aliases) && slices.Equal(d.IDs, o.IDs) && slices.Equal(d.Upgrades, o.Upgrades) && d.Temporary == o.Temporary &&
		d.Further == o.Further && d.Floating == o.Floating && slices.Equal(d.Ungranted, o.Ungranted) && slices.Equal(d.ServiceNames, o.ServiceNames) &&
		d.Subset == o.Subset && equalEach(d.Routes, o.Routes, (*ServiceRoute).equal)
}

func (c *KubernetesCall) equal(o *KubernetesCall) bool {
	return c.Name == o.Name && c.Port == o.Port && c.Via == o.Via && c.Host == o.Host && c.ClusterIP == o.ClusterIP &&
		slices.Equal(c.Addresses, o.Addresses) && slices.Equal(c.Hosts, o.Hosts) && c.To.equal(&o.To)
}
