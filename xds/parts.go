package xds

import "slices"

// A part is a section of a configuration that can be built independently. The part's build function reads
// only the part's config field, so the result can be reused until that field changes.
type part struct {
	name   string
	config *Config
	build  func(*builder)
}

// A portPart is like a part, but its build function reads one served port and the result of Config.common.
type portPart struct {
	name  string
	port  Inbound
	build func(*builder, *Inbound)
}

// The common method returns a copy of c with only the settings that all parts may read.
func (c *Config) common() Config {
	common := *c
	common.Inbound, common.Destinations, common.TCPCalls, common.Egress, common.UngrantedEgress = nil, nil, nil, nil, nil
	common.Gateway, common.Kubernetes = nil, Kubernetes{}
	return common
}

// The parts function splits a canonical configuration into sections that change independently. It omits the sections
// that portParts returns.
func parts(c *Config) []part {
	common := c.common()
	pod := common
	pod.Kubernetes = c.Kubernetes
	outbound := *c
	outbound.Inbound, outbound.Kubernetes = nil, Kubernetes{}
	if c.Ingress() != nil { // only the public ports may call a gateway's destinations
		outbound.Destinations, outbound.Gateway, pod.Kubernetes.Calls = nil, &Gateway{Egress: c.Gateway.Egress}, nil
	}
	all := []part{
		{"clusters", &common, (*builder).policyClusters},
		{"tracing", &common, (*builder).tracingClusters},
		{"outbound", &outbound, (*builder).outboundResources},
		{"forward proxy", &outbound, (*builder).forwardProxyResources},
		{"plain", &common, (*builder).plainResources},
		{"pod", &pod, (*builder).podResources},
	}
	for i := range c.Inbound {
		if port := &c.Inbound[i]; !port.Protocol.IsHTTP() {
			all = append(all, tunnelsPart(port, common))
		}
	}
	return slices.Concat(all, gatewayParts(c.Gateway, common), ingressParts(c, common))
}

// portParts splits the served ports into sections that change independently. For example, changing a grant affects a
// port's gate and policy, but not the port's listener.
func portParts(c *Config) []portPart {
	all := make([]portPart, 0, 5*len(c.Inbound))
	for i := range c.Inbound {
		port := &c.Inbound[i]
		add := func(name string, in Inbound, build func(*builder, *Inbound)) {
			all = append(all, portPart{name + " " + port.Name, in, build})
		}
		add("port", port.with(false, false, false), (*builder).port)
		add("gate", port.with(true, false, false), (*builder).addGate)
		add("exceptions", port.with(false, len(port.Plaintext) > 0 && !port.Protocol.IsHTTP(), true), (*builder).exceptionResources)
		if !port.Protocol.IsHTTP() {
			add("policy", port.with(false, true, true), func(b *builder, in *Inbound) {
				b.addExtension(TCPPolicyName(b.c.Workload, in.Name), b.tcpPolicy(in))
			})
			continue
		}
		add("policy", port.with(false, true, false), func(b *builder, in *Inbound) {
			b.addExtension(PolicyName(b.c.Workload, in.Name), b.policy(in))
		})
		blocks := port.with(false, false, true)
		blocks.Shadow = port.Shadow
		add("blocks", blocks, (*builder).requestFilters)
	}
	return all
}

// The with method returns a copy of the port with only some of its authorization settings. The boolean
// parameters select whether the copy keeps the gate, the rules and the Blocks.
func (in Inbound) with(gate, rules, blocks bool) Inbound {
	if !gate {
		in.Gate, in.GateSet = nil, nil
	}
	if !rules {
		in.Rules = nil
	}
	if !blocks {
		in.Blocks, in.Refusals, in.Proxyless = nil, nil, nil
	}
	if !rules && !blocks {
		in.ProtectedHeaders = nil
	}
	in.Shadow, in.TunnelRules, in.TunnelProviders, in.TunnelBlocks = nil, nil, nil, nil
	return in
}

// The port method builds the listener, the routes and the application cluster of a served port.
func (b *builder) port(in *Inbound) {
	listener := b.inboundListener(in)
	b.logClosedHTTPConnections(listener, in)
	if b.host.Pod {
		withoutSocket(listener)
	}
	if l := b.addListener(listener, in.Port, false); b.host.Intercepts {
		l.port, l.everywhere = ListenPort(in.Port, b.c.Interception.Served), true
	}
	if in.Protocol.IsHTTP() {
		b.addForPort("routes", in, !b.acceptsAnyHost(in), func(b *builder, in *Inbound) {
			b.add(InboundListener(in.Name), in.separateClients(b.inboundRoutes(in)))
		})
	}
	b.addForPort("application", in, in.HealthPath != "", func(b *builder, in *Inbound) { // health checks send the port's host name
		b.addAppClusters(in)
		b.addSessionClusters(in)
	})
}

// requestFilters builds a port's ECDS resources for request authorization. The gate and the policy are built
// separately.
func (b *builder) requestFilters(in *Inbound) {
	w := b.c.Workload
	b.addExtension(BlockName(w, in.Name), b.callerBlocks(in))
	b.addExtension(TokensName(w, in.Name), b.withSavedTokens(in, b.tokenChain(in)))
	b.addExtension(UserBlockName(w, in.Name), b.userBlocks(in))
	b.addExtension(ShadowName(w, in.Name), b.shadow(in))
	b.addExtension(AuthorizerName(w, in.Name), b.withLease(in, b.authorizerChain()))
}

// policyClusters builds the clusters that authorization depends on: the providers' key sets and the external
// authorizer.
func (b *builder) policyClusters() {
	for i := range b.c.Providers {
		if p := &b.c.Providers[i]; p.KeysURI != "" {
			b.add(JWKSCluster(p.Name), b.jwksCluster(p))
		}
	}
	if b.c.Authorizer != nil {
		b.add(AuthorizerCluster, b.authorizerCluster())
	}
}
