package policy

import (
	"net/netip"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// These reasons explain why a direct connection stays open although no document allows it. A direct connection is an
// open TCP connection that bypasses the proxy, usually because it is older than the interception rules.
const (
	ReasonLoopback  = "loopback"  // both ends are on one host
	ReasonTolerated = "tolerated" // the connection was open when its agent was upgraded
)

// DirectDecision is the result of evaluating a direct connection.
type DirectDecision struct {
	Decision
	// Until is when the last document that allows the connection expires. It is zero if one of them never expires.
	Until time.Time
}

// allow adds a document that allows the connection. The first document provides the reason.
func (d *DirectDecision) allow(reason string, until time.Time) {
	switch {
	case !d.Allowed:
		d.Allowed, d.Reason, d.Until = true, reason, until
	case until.IsZero(), !d.Until.IsZero() && until.After(d.Until):
		d.Until = until
	}
}

// DecideDirect evaluates a direct connection to a workload's port. It reads the request's Service, Port, Source and
// Time. The caller is CallerID, or any of the Instances at Source if CallerID is empty.
//
// No proxy sees the connection's requests, so a Grant counts only if it allows the whole port. An Exception counts even
// if the caller's host intercepts its calls by now, because the host's old connections must survive when it joins.
func (ix *Index) DecideDirect(r Request) DirectDecision {
	c, port := ix.port(r.Service, r.Port)
	if port == nil {
		return DirectDecision{Decision: *deny(ReasonDefault)}
	}
	r.Plaintext = r.CallerID == ""
	e := &evaluation{index: ix, request: r, callee: c, target: c.target, port: port}
	var callers []principal
	if r.Plaintext {
		for _, i := range r.instancesAtSource() {
			if ix.MayBeCaller(i, r.Service) {
				callers = append(callers, ix.identityOf(i))
			}
		}
	} else if p, known := ix.principal(r.CallerID); known {
		e.caller, callers = p, []principal{p}
	}
	if blocked := e.checkBlocks(); blocked != nil {
		return DirectDecision{Decision: *blocked}
	}
	d := DirectDecision{Decision: *deny(ReasonTransport)}
	if callers != nil {
		d.Reason = ReasonDefault
	}
	if port.Protocol == TCP || c.workload.Authorizer == nil { // an authorizer decides about each request
		for _, rule := range ix.rules(c, port, false) {
			granted := slices.ContainsFunc(callers, func(p principal) bool { return ix.declared(p) && rule.Callers.contains(p) })
			if granted && rule.Upgrades == nil && rule.unrestrictedFor(&r) {
				d.allow(reason.ByGrant(rule.Grant.String()), rule.Until)
				d.Grants = append(d.Grants, rule.Grant)
			}
		}
	}
	for _, p := range ix.Plaintext(r.Service, r.Port) {
		if r.Source.IsValid() && p.admits(r.source(), r.Time) {
			d.allow(reason.ByException(p.Exception.String()), p.Until)
		}
	}
	return d
}

// Unrestricted reports whether the rule restricts nothing that only a proxy could check. It may still list upgrades,
// source addresses and an expiration time.
func (rule *Rule) Unrestricted() bool {
	return rule.Methods == nil && rule.Except == nil && (rule.Paths == nil || slices.Contains(rule.Paths, Path{Pattern: "/", Kind: Rest})) &&
		rule.Users == nil && rule.Headers == nil && rule.Windows == nil && rule.CEL == nil && !rule.Preflight
}

// unrestrictedFor reports whether the rule is Unrestricted, and admits the source and the time of r. An unknown source
// counts as admitted.
func (rule *Rule) unrestrictedFor(r *Request) bool {
	admits := func(p netip.Prefix) bool { return p.Contains(r.source()) }
	return rule.Unrestricted() && (rule.Until.IsZero() || r.Time.Before(rule.Until)) &&
		(rule.Sources == nil || !r.Source.IsValid() || slices.ContainsFunc(rule.Sources, admits))
}

// RulesFor returns the rules of a workload's port that list a caller.
func (ix *Index) RulesFor(callerID string, workload spec.Ref, port string) []Rule {
	p, known := ix.principal(callerID)
	return slices.DeleteFunc(ix.Rules(workload, port), func(rule Rule) bool { return !known || !ix.declared(p) || !rule.Callers.contains(p) })
}

// DecideDirectDial is like DecideDial for a direct connection.
func (ix *Index) DecideDirectDial(caller spec.Ref, d Dial, now time.Time) (spec.Ref, DirectDecision) {
	service, _ := ix.ExternalDialed(caller, d)
	e, found := ix.External(service)
	if found && e.Protocol != TCP && e.Plaintext && d.Protocol == TCP {
		d.Protocol = HTTP
	} else if d.Protocol == TLS {
		d.Protocol = TCP // the proxy cannot terminate the TLS of a connection that is already open
	}
	_, decision := ix.DecideDial(caller, d, Request{Time: now})
	if !found || e.Protocol == TCP || d.Protocol != HTTP || decision.Reason == ReasonPassed || decision.Blocks != nil {
		return service, DirectDecision{Decision: decision}
	}
	// The decision is about a single request, but the connection may carry any request, and nothing adds TLS to it.
	out := DirectDecision{Decision: decision}
	if decision.Allowed {
		out.Decision = *deny(ReasonNotInspectable)
	}
	for _, rule := range ix.Rules(service, spec.ExternalPort) {
		if e.Plaintext && slices.Contains(decision.Grants, rule.Grant) && rule.unrestrictedFor(&Request{Time: now}) {
			out.allow(reason.ByGrant(rule.Grant.String()), rule.Until)
		}
	}
	return service, out
}

// JoinedAt returns the workloads that have an intercepting instance at the source address, in sorted order. A new
// connection from that address to the callee can carry the identity of any of them.
func (ix *Index) JoinedAt(callee spec.Ref, source netip.Addr, instances []Instance) (out []spec.Ref) {
	r := Request{Source: source, Instances: instances}
	for _, i := range r.instancesAtSource() {
		if ix.intercepts(i) && ix.countsAt(i, callee, i.Workload.Namespace) && ix.declared(ix.identityOf(i)) {
			out = append(out, i.Workload)
		}
	}
	return sortedRefs(out)
}
