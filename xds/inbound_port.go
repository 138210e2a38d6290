package xds

import (
	"slices"
	"strconv"
)

// This file builds the parts of a served port, and describes the stand-in with which workloads share each of them (see
// envoy_stand_in.go).

// The port method builds the listener, the routes and the application cluster of a served port. The port has a rule
// only if it may deny requests.
func (b *builder) port(in *Inbound) {
	refusable := b.refusable(in)
	in.Rules = nil
	b.addPortListener(in)
	if in.Protocol.IsHTTP() {
		b.addPortRoutes(in, refusable)
	}
	addSharedFor(b, "application", in, func(_ *Config, h *holes) *Inbound {
		out := *in
		if out.Port, out.Hosts, out.KubernetesHosts = h.ofPort(in.Port), nil, nil; in.HealthPath != "" {
			out.HealthPath, out.Hosts = h.of(in.HealthPath), h.ofEach(in.Hosts[:1])
		}
		if b.showsCallers(in) { // the clusters do not dial the target
			out.Target = "127.0.0.1:1"
		}
		return &out
	}, func(b *builder, in *Inbound) {
		b.addAppClusters(in)
		b.addSessionClusters(in)
		b.addGRPCClusters(in)
	})
}

func (b *builder) addPortListener(in *Inbound) {
	addSharedFor(b, "port", in, func(c *Config, h *holes) *Inbound {
		out := in.standIn(h)
		if out.Port = h.ofPort(in.Port); slices.Contains(in.Hosts, TunnelHost(b.c.Workload)) { // see setDefaultHost
			out.Hosts = []string{TunnelHost(c.Workload)}
		}
		return out
	}, func(b *builder, in *Inbound) {
		l := b.inboundListener(in)
		b.logClosedHTTPConnections(l, in)
		if b.host.Pod {
			withoutSocket(l)
		}
		b.addListener(l, 0, false)
	})
	bound := b.listeners[len(b.listeners)-1] // not shared, because it names the workload
	if bound.port = in.Port; b.host.Intercepts {
		bound.port, bound.everywhere = ListenPort(in.Port, b.c.Interception.Served), true
	}
}

func (b *builder) addPortRoutes(in *Inbound, refusable bool) {
	addSharedFor(b, "port routes "+strconv.FormatBool(refusable), in, func(_ *Config, h *holes) *Inbound {
		out := *in
		out.Port, out.Target, out.HealthPath = 0, "", ""
		switch {
		case b.acceptsAnyHost(in):
			out.Hosts, out.KubernetesHosts = nil, nil
		case len(in.ListedHosts)+len(in.Entrances) == 0: // the routes sort all hosts together
			out.Hosts, out.KubernetesHosts = h.ofEach(sortedSet(slices.Concat(in.Hosts, in.KubernetesHosts))), nil
		}
		return &out
	}, func(b *builder, in *Inbound) {
		b.add(InboundListener(in.Name), b.addListeningRoute(in.divertGRPC(in.separateClients(b.inboundRoutes(in))), in, refusable))
	})
}

// addExceptions builds the resources that enforce a port's Exceptions.
func (b *builder) addExceptions(in *Inbound) {
	addSharedFor(b, "exceptions", in, b.withProviders(in), (*builder).exceptionResources)
}

// addBlocks builds the filters of an HTTP port other than its policy.
func (b *builder) addBlocks(in *Inbound) {
	addSharedFor(b, "blocks", in, b.withProviders(in), func(b *builder, in *Inbound) { b.addRequestFilters(in, b.authorizerChain()) })
}

// addTunnelPolicies builds the ECDS resources of a TCP port's tunnel chain.
func (b *builder) addTunnelPolicies(in *Inbound) {
	b.c = tunnelsPart(in, *b.c).config
	addSharedFor(b, "tunnels", &b.c.Inbound[0], b.withProviders(&b.c.Inbound[0]), (*builder).tunnelPolicies)
}

// withProviders returns the function that makes the stand-in of a port whose filters may verify JWTs.
func (b *builder) withProviders(in *Inbound) func(*Config, *holes) *Inbound {
	return func(c *Config, h *holes) *Inbound {
		c.Providers, c.StripHeaders = b.c.Providers, b.c.StripHeaders
		return in.standIn(h)
	}
}

// addPolicy builds the policy of a port. Ports share a template if their rules differ only in the names of the grants and
// the identities of the callers.
func (b *builder) addPolicy(in *Inbound) {
	addSharedFor(b, "policy", in, func(c *Config, h *holes) *Inbound {
		out := b.withProviders(in)(c, h)
		// Callers are compared with gateways, and with the Blocks of a TCP port.
		if len(in.Entrances) == 0 && (len(in.Blocks) == 0 || in.Protocol.IsHTTP()) {
			out.Rules = standInRules(in.Rules, h)
		}
		return out
	}, func(b *builder, in *Inbound) {
		if in.Protocol.IsHTTP() {
			b.addExtension(PolicyName(b.c.Workload, in.Name), b.policy(in))
		} else {
			b.addExtension(TCPPolicyName(b.c.Workload, in.Name), b.tcpPolicy(in))
		}
		if b.checksHandshakes(in) {
			b.addExtension(handshakeName(b.c.Workload, in.Name), b.handshakeFilter(in))
		}
	})
}

// standInRules returns a copy of the rules that has holes for their grants and the identities of their callers.
func standInRules(rules []Rule, h *holes) []Rule {
	var names []string
	for i := range rules {
		if rules[i].timeExpr() != "" { // see tcpPolicies
			return rules
		}
		names = append(append(names, rules[i].Grant), rules[i].Callers.IDs...)
	}
	out, holeOf := slices.Clone(rules), h.ordered(names)
	for i := range out {
		r := &out[i]
		r.Grant, r.Callers.IDs = holeOf(r.Grant), slices.Clone(r.Callers.IDs)
		for j, id := range r.Callers.IDs {
			r.Callers.IDs[j] = holeOf(id)
		}
	}
	return out
}
