package xds

import (
	"errors"
	"slices"
	"strings"

	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	"google.golang.org/protobuf/proto"
)

// DrainedListeners returns the listeners whose connections end after the drain time if a proxy's configuration changes from
// before to after. Both must be valid. The value for a listener is nil, or the hosts of the only certificates whose connections
// end. The result omits the listeners of ports, services and hosts that the change removes, because those lose their access.
func (c *Cache) DrainedListeners(before, after *Config, host HostFeatures) (map[string][]string, error) {
	before, after = before.forListeners(after), after.forListeners(after)
	old, next := listenerParts(before), listenerParts(after)
	b := &builder{host: host, cache: c, standIn: new(standInBuffer)}
	was, is := b.listenersOfChanged(old, next), b.listenersOfChanged(next, old)
	delete(was, webSocketLeases) // its connections end with those of another listener, or with their Grants
	out := map[string][]string{}
	for name, l := range was {
		switch now := is[name]; {
		case now == nil || now.binding != l.binding || now.Version != l.Version && !updatesInPlace(name):
			out[name] = nil
		case now.Version != l.Version:
			if chains, all := b.drainedChains(l.Resource, now.Resource); all || chains != nil {
				out[name] = before.hostsOfChains(chains)
			}
		}
	}
	return out, errors.Join(b.errs...)
}

// forListeners returns a canonical copy of c that has only the ports, services and hosts that kept also has. The copy lacks
// the destinations that no listener names, which may be thousands.
func (c *Config) forListeners(kept *Config) *Config {
	out := *c
	out.Inbound = onlyIn(c.Inbound, kept.Inbound, func(a, b *Inbound) bool { return a.Name == b.Name || a.Port == b.Port })
	out.Destinations = onlyIn(c.referencedDestinations(), kept.Destinations, func(a, b *Destination) bool { return a.Service == b.Service })
	out.Egress = onlyIn(c.Egress, kept.Egress, func(a, b *Egress) bool { return a.Service == b.Service })
	for i := range out.Inbound {
		out.Inbound[i] = out.Inbound[i].with(false, false, false).withDenialsOf(&out.Inbound[i])
	}
	if c.Ingress() == nil {
		return out.canonical()
	}
	gateway, ingress, hosts := *c.Gateway, *c.Ingress(), map[string]bool{}
	if kept.Ingress() != nil {
		for _, cert := range kept.Ingress().Certificates {
			for _, host := range cert.Hosts {
				hosts[host] = true
			}
		}
	}
	ingress.Targets = onlyIn(ingress.Targets, kept.Targets(), func(a, b *Target) bool { return a.Service == b.Service })
	ingress.Certificates = nil
	for _, cert := range c.Ingress().Certificates {
		cert.Hosts, cert.Ready = slices.DeleteFunc(slices.Clone(cert.Hosts), func(host string) bool { return !hosts[host] }), true
		if len(cert.Hosts) > 0 {
			ingress.Certificates = append(ingress.Certificates, cert)
		}
	}
	out.Gateway, gateway.Ingress = &gateway, &ingress
	return out.canonical()
}

// onlyIn returns a new list with the elements that match an element of the other list.
func onlyIn[T any](list, other []T, match func(a, b *T) bool) (out []T) {
	for i := range list {
		for j := range other {
			if match(&list[i], &other[j]) {
				out = append(out, list[i])
				break
			}
		}
	}
	return out
}

// listenerParts returns the parts of a canonical configuration by name, except for the costly ones that have no listener.
// No application calls through a gateway's proxy, so its outbound listeners have no connections.
func listenerParts(c *Config) map[string]part {
	out := map[string]part{}
	for _, p := range parts(c) {
		switch kind, _, _ := strings.Cut(p.name, " "); {
		case kind == "backend", c.Gateway != nil && (kind == "outbound" || kind == "pod"):
		case !slices.Contains([]string{"public routes", "public filters", "gateway policy", "relay gate", "relay targets"}, p.name):
			out[p.name] = p
		}
	}
	for i := range c.Inbound {
		own := c.common()
		own.Inbound = c.Inbound[i : i+1]
		out[InboundListener(own.Inbound[0].Name)] = part{config: &own, build: func(b *builder) {
			in := own.Inbound[0]
			in.Rules = nil // as in the port method
			b.addPortListener(&in)
		}}
	}
	return out
}

// listenersOfChanged builds the parts that differ from the other ones, and returns their listeners by name.
func (b *builder) listenersOfChanged(own, other map[string]part) map[string]*unboundListener {
	out := map[string]*unboundListener{}
	for name, p := range own {
		if same, ok := other[name]; ok && equalConfigs(p.config, same.config) {
			continue
		}
		built := b.with(p.config)
		p.build(built)
		b.errs = append(b.errs, built.errs...)
		for _, l := range built.listeners {
			out[l.Name] = l
		}
	}
	return out
}

// drainedChains compares two versions of a listener that has no hash, as Envoy does. It either reports that all connections
// drain, or returns the names of the filter chains whose connections do.
func (b *builder) drainedChains(before, after *Resource) (chains []string, all bool) {
	var was, is listenerv3.Listener
	if err := errors.Join(before.Any().UnmarshalTo(&was), after.Any().UnmarshalTo(&is)); err != nil {
		b.errs = append(b.errs, err)
		return nil, true
	}
	next := map[string]*listenerv3.FilterChain{}
	for _, chain := range is.FilterChains {
		next[chain.Name] = chain
	}
	used := slices.DeleteFunc(was.FilterChains, func(chain *listenerv3.FilterChain) bool { return strings.HasSuffix(chain.Name, unusedChainSuffix) })
	for _, chain := range used {
		if !proto.Equal(chain, next[chain.Name]) {
			chains = append(chains, chain.Name)
		}
	}
	was.FilterChains, was.FilterChainMatcher, is.FilterChains, is.FilterChainMatcher = nil, nil, nil, nil
	if !proto.Equal(&was, &is) || chains != nil && len(chains) == len(used) {
		return nil, true
	}
	return chains, false
}

// hostsOfChains returns the hosts of the certificates that have the given filter chains.
func (c *Config) hostsOfChains(chains []string) (hosts []string) {
	if in := c.Ingress(); in != nil {
		for i := range in.Certificates {
			if slices.Contains(chains, in.Certificates[i].chain()) {
				hosts = append(hosts, in.Certificates[i].Hosts...)
			}
		}
	}
	return hosts
}
