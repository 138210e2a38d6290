package xds

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"
)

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
	c.Sources = sortedSet(c.Sources)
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
		out[i].Users = out[i].Users.canonical()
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
		out[i].Addresses = sortedSet(out[i].Addresses)
	}
	slices.SortFunc(out, func(a, b Refusal) int { return strings.Compare(a.Block, b.Block) })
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
		e.Blocks, e.Shadow = canonicalBlocks(e.Blocks), e.Shadow.canonical()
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
	out := sortedBy(list, func(a, b Destination) int { return strings.Compare(a.Cluster(), b.Cluster()) })
	for i := range out {
		d := &out[i]
		d.Aliases, d.IDs, d.Upgrades = sortedSet(d.Aliases), sortedSet(d.IDs), sortedSet(d.Upgrades)
		d.ServiceNames = sortedSet(d.ServiceNames)
	}
	return out
}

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
		in.Shadow, in.Entrances = in.Shadow.canonical(), canonicalEntrances(in.Entrances)
		in.TunnelRules, in.TunnelBlocks = canonicalRules(in.TunnelRules), canonicalBlocks(in.TunnelBlocks)
		in.TunnelProviders = sortedSet(in.TunnelProviders)
	}
	s.Destinations = canonicalDestinations(c.Destinations)
	s.Egress, s.UngrantedEgress, s.ForwardProxy = canonicalEgress(c.Egress), canonicalEgress(c.UngrantedEgress), c.ForwardProxy.canonical()
	s.Providers = sortedBy(c.Providers, func(a, b Provider) int { return strings.Compare(a.Name, b.Name) })
	for i := range s.Providers {
		p := &s.Providers[i]
		p.Audiences = sortedSet(p.Audiences)
		p.Headers = sortedBy(p.Headers, func(a, b ClaimHeader) int { return strings.Compare(a.Header, b.Header) })
	}
	s.Aliases, s.Federated, s.StripHeaders = sortedSet(c.Aliases), sortedSet(c.Federated), sortedSet(c.StripHeaders)
	s.Interception.DNSServers = sortedSet(c.Interception.DNSServers)
	s.Interception.UDPDestinations, s.ForbiddenAddresses = sortedSet(c.Interception.UDPDestinations), sortedSet(c.ForbiddenAddresses)
	s.Gateway = c.Gateway.canonical()
	s.TCPCalls = sortedBy(c.TCPCalls, func(a, b TCPCall) int { return cmp.Compare(a.LocalPort, b.LocalPort) })
	return &s
}
