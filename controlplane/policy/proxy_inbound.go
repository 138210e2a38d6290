package policy

import (
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// Inbound is the policy that a workload's proxies enforce on incoming calls. Package compile builds the proxy
// configuration from this struct. Index.Touched compares every field, so any change reaches the proxies.
//
// Inbound does not include the connection gates, which list the identities that may connect to each port.
// Index.Callers returns the gate of a port.
type Inbound struct {
	Ports            []InboundPort // sorted by number
	Providers        []Provider    // providers whose JWTs are verified on HTTP ports; see Index.Providers
	StripHeaders     []string      // removed from every request; see Index.StripHeaders
	Authorizer       *Authorizer   // called after a grant allows a request to an HTTP port; nil if there is none
	MaxConnectionAge time.Duration
	SamplePercent    uint32 // same as Settings.SamplePercent
	AccessLog        string // same as Settings.AccessLog
	ReceivesSpans    bool   // the workload serves the mesh name of the tracing collector
	// Forwarding is set only for an egress gateway. Unlike the other fields, it includes the gates.
	Forwarding *Forwarding
	// Ingress is set only for a gateway with listeners. Providers then lists the providers of its bearer tokens.
	Ingress *Ingress
}

// InboundPort is the policy for incoming calls on one port.
type InboundPort struct {
	Port
	Hosts            []string // unused for TCP
	ListedHosts      []string // the port's hosts field, whose entries may start with "*."; unused for TCP
	AnyHost          bool     // the port accepts every Host header; unused for TCP
	ProtectedHeaders []string // see protectedHeaders; unused for TCP
	Rules            []Rule
	ShadowRules      []Rule // the rules that would apply if shadow grants were enforced; nil if they equal Rules; unused for TCP
	Blocks           []Block
	Plaintext        []Plaintext
	PlaintextBlocks  []Block // Blocks whose callers are matched by instance address; set only if Plaintext is set

	Entrances    []Entrance // the port's gate includes those that connect, even if no rule names them
	TunnelRules  []Rule     // the rules of a TCP port whose callers are gateways; Rules omits them
	TunnelBlocks []Block    // the Blocks that apply to those gateways and their users
	// TunnelProviders lists the providers whose bearer tokens tunnels can have, sorted.
	TunnelProviders []string
}

// Inbound returns the policy for calls to a workload, or nil if the workload is not declared.
func (ix *Index) Inbound(ref spec.Ref) *Inbound {
	s, ok := ix.callee(ref)
	if !ok {
		return nil
	}
	settings := ix.Settings(ref)
	in := &Inbound{MaxConnectionAge: settings.MaxConnectionAge, SamplePercent: settings.SamplePercent, AccessLog: settings.AccessLog, ReceivesSpans: ix.receivesSpans(ref)}
	if len(s.workload.Ports) == 0 {
		in.Forwarding = ix.forwarding(ref)
		in.Ingress, in.Providers = ix.ingress(ref)
		return in
	}
	in.Ports = make([]InboundPort, len(s.workload.Ports))
	for i := range in.Ports {
		ix.inboundPort(&in.Ports[i], s, &s.workload.Ports[i])
	}
	in.Providers, in.StripHeaders, in.Authorizer = ix.Providers(ref), ix.StripHeaders(), s.workload.Authorizer
	return in
}

func (ix *Index) inboundPort(in *InboundPort, c *callee, p *Port) {
	in.Port, in.Rules = *p, ix.rules(c, p, false)
	if c.external == nil {
		in.Plaintext, in.Continuous = ix.Plaintext(c.ref, p.Name), ix.IsContinuous(c.ref, *p)
	}
	entering := ix.gatewayRules(c, p)
	in.Entrances = ix.gatewayAccesses(c, p, entering)
	if entering = slices.DeleteFunc(entering, func(r Rule) bool { return r.shadow }); len(entering) > 0 && p.Protocol == TCP {
		ix.splitTunnels(in, c, entering)
		entering = nil
	}
	if ix.blocks.Len() > 0 {
		in.Blocks = ix.blocksForPort(c.target, append(slices.Clip(in.Rules), entering...), p.Protocol)
		if in.Plaintext != nil {
			in.PlaintextBlocks = ix.plaintextBlocks(c.target)
		}
	}
	if p.Protocol == TCP {
		return
	}
	in.ListedHosts, in.AnyHost = c.workload.listed[p.Name], ix.acceptsAnyHost(c, p.Name)
	in.Hosts, in.ProtectedHeaders = c.acceptedHosts(p.Name), ix.protectedHeaders(c, in.Rules)
	if ix.shadows.Len() > 0 {
		if all := ix.rules(c, p, true); len(all) > len(in.Rules) {
			in.ShadowRules = all
		}
	}
}

// splitTunnels moves the rules for gateways out of a TCP port's Rules, given the result of gatewayRules.
func (ix *Index) splitTunnels(in *InboundPort, c *callee, entering []Rule) {
	all := in.Rules
	in.Rules = nil
	for _, r := range all {
		if r.Callers.Gateways == nil {
			in.Rules = append(in.Rules, r)
		} else {
			in.TunnelRules = append(in.TunnelRules, r)
		}
	}
	providers := ix.tunnelProviders(entering)
	for _, p := range ix.verifiers(providers) {
		if p.Enforced {
			in.TunnelProviders = append(in.TunnelProviders, p.Name)
		}
	}
	for _, b := range ix.blocksForPort(c.target, entering, HTTP) {
		if b.Users != nil {
			if _, verified := providers[b.Users.Provider]; !verified {
				continue
			}
		}
		in.TunnelBlocks = append(in.TunnelBlocks, b)
	}
}

// Callers returns the connection gate of a port with the given rules. The gate is the sorted list of SPIFFE
// IDs that may connect to the port. It includes every declared workload and gateway that a rule allows, under the trust
// domain and its aliases, and every federated identity that a rule lists. Time conditions, user requirements,
// and Blocks do not affect the gate. The gateways of a port's RequestableRules may connect too.
func (ix *Index) Callers(rules []Rule) []string {
	var all Callers
	for i := range rules {
		c := &rules[i].Callers
		if len(rules) == 1 {
			all = *c
			break
		}
		all.Any = all.Any || c.Any
		all.Namespaces = append(all.Namespaces, c.Namespaces...)
		all.Workloads = append(all.Workloads, c.Workloads...)
		all.IDs = append(all.IDs, c.IDs...)
		all.Gateways = append(all.Gateways, c.Gateways...)
	}
	out := make([]string, 0, max(16, len(all.Workloads)+len(all.IDs)))
	add := func(w *Workload) bool {
		out = append(out, w.ID)
		for _, alias := range ix.trust().Aliases {
			out = append(out, ID(alias, w.Ref))
		}
		return true
	}
	if all.Any {
		walk(ix.workloads, nil, add)
	} else {
		for _, ns := range sortedSet(all.Namespaces) {
			walk(ix.workloads, []byte(ns+"\x00"), add)
		}
		for _, ref := range all.Workloads {
			if w, ok := ix.caller(ref); ok {
				add(w)
			}
		}
	}
	for _, ref := range all.Gateways {
		if g, ok := ix.Gateway(ref); ok {
			add(g.Workload)
		}
	}
	out = append(out, all.IDs...)
	slices.Sort(out)
	if len(out) == 0 {
		return nil
	}
	return slices.Compact(out)
}

// proxyHeaders lists the headers that proxies set or remove. TestRemovedHeaders in package compile checks the
// list against the headers that package xds removes.
var proxyHeaders = []string{
	"content-length", "transfer-encoding",
	"x-forwarded-client-cert", "x-forwarded-for", "x-forwarded-proto", "x-request-id",
	"x-envoy-external-address", "x-ztmesh-gateway", "x-ztmesh-http", "x-ztmesh-user",
	"x-http-method", "x-http-method-override", "x-method-override", "x-original-url", "x-rewrite-url",
}

// protectedHeaders returns the headers whose alternative spellings must not reach an application. CGI, WSGI,
// and Rack map x_user and x-user to the same variable, so a client could forge x-user by sending x_user. The
// result includes the headers that proxies set or remove and the headers that rules refer to.
func protectedHeaders(rules []Rule, own ...string) []string {
	out := slices.Concat(proxyHeaders, own)
	for _, r := range rules {
		for _, h := range r.Headers {
			out = append(out, h.Name)
		}
		if r.CEL != nil {
			out = append(out, r.CEL.Headers()...)
		}
	}
	return sortedSet(out)
}

// protectedHeaders returns the protected headers of a workload's port.
func (ix *Index) protectedHeaders(c *callee, rules []Rule) []string {
	own := ix.StripHeaders()
	if a := c.workload.Authorizer; a != nil {
		own = append(own, a.Headers...)
	}
	return protectedHeaders(rules, own...)
}
