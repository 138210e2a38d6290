package policy

import (
	"cmp"
	"errors"
	"fmt"
	"iter"
	"net/netip"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// WhatCan returns the services that a caller may call at the given time. The caller is a workload name or a
// SPIFFE ID. For a Service, the result lists the Service's hosts and its member workloads, because the
// members evaluate the requests. For a gateway, the result lists the public hosts of HTTP ports, and includes the
// grants with onRequest. To support cancellation, WhatCan periodically calls the function that is
// passed as its last argument, and stops if that function returns an error.
func WhatCan(ix *Index, caller string, now time.Time, ended func() error) (*ztv1.WhatCanResponse, error) {
	p, err := ix.callerOf(caller)
	if err != nil {
		return nil, err
	}
	resp := &ztv1.WhatCanResponse{Caller: p.String()}
	for at := range ix.portsGrantedTo(p, now) {
		if err := ended(); err != nil {
			return nil, err
		}
		block, blocked := at.blockOf(&p)
		for _, r := range at.rules {
			if !r.Callers.contains(p) || r.expired(now) {
				continue
			}
			if blocked {
				resp.Blocked = append(resp.Blocked, at.blocked(p.String(), block))
				break
			}
			a := at.access(r)
			if a.Hosts = at.hosts; p.gateway {
				a.Hosts = ix.hostsThrough(p.workload, &at, &r)
			}
			resp.Access = append(resp.Access, a)
		}
	}
	slices.SortFunc(resp.Access, compareAccess)
	sortBlocked(resp.Blocked)
	// A passthrough service appears once for its requests and once for its connections.
	resp.Blocked = slices.CompactFunc(resp.Blocked, func(a, b *ztv1.BlockedAccess) bool { return a.Service == b.Service && a.Port == b.Port })
	return resp, nil
}

// callerOf resolves a workload name or SPIFFE ID to a principal. It returns an error if that identity cannot
// connect to any service.
func (ix *Index) callerOf(name string) (principal, error) {
	if strings.HasPrefix(name, "spiffe://") {
		p, ok := ix.principal(name)
		if !ok {
			return p, errors.New(ix.transportHint(name))
		}
		if !ix.declared(p) {
			return p, fmt.Errorf("workload %s is not declared", p)
		}
		return p, nil
	}
	ref, err := spec.ParseRef(name, "")
	if err != nil {
		return principal{}, fmt.Errorf("caller: %w", err)
	}
	p := ix.principalOf(ref)
	if !ix.declared(p) {
		return p, fmt.Errorf("workload %s is not declared", ref)
	}
	return p, nil
}

// hostsThrough returns the hosts under which a gateway's clients can use a rule of a workload's port.
func (ix *Index) hostsThrough(gateway spec.Ref, at *guardedPort, rule *Rule) []string {
	c, _ := ix.entered(at.ref)
	return ix.addressesOf(gateway, c, at.port, rule.Users == nil)
}

// guardedPort is a port together with everything that determines which requests it allows. Its rules include those of
// the grants with onRequest.
type guardedPort struct {
	evaluatedPort
	blocks    []Block // active Blocks only
	plaintext []Plaintext
	external  *service // set for an external service, where each caller's own proxy or a gateway enforces the policy
	hosts     []string
}

func (ix *Index) guardedPortOf(c *callee, p *Port, now time.Time) guardedPort {
	d := guardedPort{
		evaluatedPort: evaluatedPort{c.ref, p, ix.possibleRulesOf(c, p), c.workload.Authorizer != nil && p.Protocol != TCP},
		blocks:        ix.activeBlocks(c.target, now), hosts: c.hosts(p.Name),
	}
	for _, e := range ix.Plaintext(c.ref, p.Name) {
		if now.Before(e.Until) {
			d.plaintext = append(d.plaintext, e)
		}
	}
	return d
}

// guardedExternal returns an external service as a guardedPort. If the service is closed to all callers, the
// method also returns the reason.
func (ix *Index) guardedExternal(e *service, now time.Time) (d guardedPort, why string) {
	if e.external.Plaintext && !ix.excepted(spec.FindingPlaintextEgress, e.ref, now) {
		return d, noTLS(e)
	}
	if why = ix.withoutGateway(e); why != "" {
		return d, why
	}
	return guardedPort{
		evaluatedPort: evaluatedPort{e.ref, externalPort(e.external), ix.withGatewayRules(ix.externalRules(e, false), e, ix.possibleRulesOf), false},
		blocks:        ix.activeBlocks(e.target(), now), external: e, hosts: e.external.Destinations(),
	}, ""
}

// Overrides returns what takes precedence over the grants to a workload or an external service at the given time. The
// first result has the active Blocks, sorted by name. The second result is the reason why an external service is closed
// to all callers, such as an expired Exception, or "" if the service is not closed.
func (ix *Index) Overrides(service spec.Ref, now time.Time) (blocks []Block, closed string) {
	if e, ok := ix.externalService(service); ok {
		_, closed = ix.guardedExternal(e, now)
		return ix.activeBlocks(e.target(), now), closed
	}
	if c, ok := ix.callee(service); ok {
		blocks = ix.activeBlocks(c.target, now)
	}
	return blocks, ""
}

func (ix *Index) activeBlocks(t target, now time.Time) []Block {
	if ix.blocks.Len() == 0 {
		return nil
	}
	return slices.DeleteFunc(ix.blocksAt(t), func(b Block) bool { return !b.activeAt(now) })
}

// portsGrantedTo returns every port that p's grants may allow it to call.
func (ix *Index) portsGrantedTo(p principal, now time.Time) iter.Seq[guardedPort] {
	return func(yield func(guardedPort) bool) {
		var last spec.Ref
		for _, r := range ix.grantedNames(p) {
			if r.name == last {
				continue
			}
			last = r.name
			if e, ok := ix.externalService(r.name); ok {
				d, why := ix.guardedExternal(e, now)
				if why != "" || !p.isWorkload() {
					continue
				}
				ports := []guardedPort{d}
				if connections, ok := d.forConnections(); ok {
					ports = append(ports, connections)
				}
				for _, d := range ports {
					if d.hosts = ix.hostsAt(p, &d); d.hosts != nil && !yield(d) {
						return
					}
				}
			} else if s, ok := ix.callee(r.name); ok {
				for i := range s.workload.Ports {
					if !yield(ix.guardedPortOf(s, &s.workload.Ports[i], now)) {
						return
					}
				}
			}
		}
	}
}

// access describes the requests that a rule allows on d, without the callers.
func (d *guardedPort) access(r Rule) *ztv1.Access {
	a := &ztv1.Access{
		Reason: reason.ByGrant(r.Grant.String()), Service: d.ref.String(), Port: d.port.Name, Protocol: d.port.Protocol,
		Methods: r.Methods, Upgrades: r.Upgrades, Conditions: append(r.conditionTexts(), d.conditions(r.Callers.Gateways != nil)...),
		Anonymous: r.Callers.Gateways != nil && r.Users == nil, OnRequest: r.OnRequest,
	}
	if r.OnRequest {
		a.Conditions = append(a.Conditions, "on request, if approved "+r.approval.String())
	}
	for _, x := range r.Except {
		a.Except = append(a.Except, &ztv1.Except{Methods: x.Methods, Paths: stringsOf(x.Paths, Path.String)})
	}
	if d.port.Protocol == GRPC && r.Paths != nil {
		a.Methods = stringsOf(r.Paths, func(p Path) string { return strings.TrimPrefix(p.String(), "/") })
		return a
	}
	for _, p := range r.Paths {
		if p.Kind == OfUser {
			a.UserPaths = append(a.UserPaths, p.String())
		} else {
			a.Paths = append(a.Paths, p.String())
		}
	}
	return a
}

// byException describes the plaintext requests that an Exception allows on d.
func (d *guardedPort) byException(e Plaintext, health bool) *ztv1.Access {
	a := &ztv1.Access{
		Reason: reason.ByException(e.Exception.String()), Service: d.ref.String(), Port: d.port.Name, Protocol: d.port.Protocol, All: true,
		Conditions: []string{
			"from " + joinOr(stringsOf(e.CIDRs, netip.Prefix.String)), "until " + formatTime(e.Until),
			"no instance at the source address is blocked or uses interception",
		},
	}
	if !health {
		a.Conditions = append(a.Conditions, d.conditions(false)...)
	}
	return a
}

// The conditions method describes the restrictions that Blocks and the external authorizer place on this
// port. It omits the conditions of grants. Only a gateway's connections to a TCP port have a user.
func (d *guardedPort) conditions(throughGateway bool) []string {
	var out []string
	for _, b := range d.blocks {
		if b.Users != nil && (d.external == nil && d.port.Protocol != TCP || throughGateway) {
			out = append(out, fmt.Sprintf("except for users %s of provider %s (block %s)", joinOr(b.Users.Subjects), b.Users.Provider, b.Name))
		}
	}
	if d.asksAuthorizer {
		out = append(out, fmt.Sprintf("the external authorizer of %s allows the request", d.ref))
	}
	return out
}

// blockOf returns a Block that denies all requests from caller p on this port. For a plaintext caller, p is
// nil.
func (d *guardedPort) blockOf(p *principal) (Block, bool) {
	i := slices.IndexFunc(d.blocks, func(b Block) bool {
		return b.Users == nil && (b.Callers == nil || p != nil && b.denies(*p))
	})
	if i < 0 {
		return Block{}, false
	}
	return d.blocks[i], true
}

func (d *guardedPort) blocked(caller string, b Block) *ztv1.BlockedAccess {
	out := &ztv1.BlockedAccess{Caller: caller, Service: d.ref.String(), Port: d.port.Name, Block: b.Name.String(), Reason: b.Reason}
	if !b.Until.IsZero() {
		out.Until = timestamppb.New(b.Until)
	}
	return out
}

func compareAccess(a, b *ztv1.Access) int {
	return cmp.Or(cmp.Compare(a.Service, b.Service), cmp.Compare(a.Port, b.Port), cmp.Compare(a.Reason, b.Reason), cmp.Compare(a.Protocol, b.Protocol))
}

func sortBlocked(all []*ztv1.BlockedAccess) {
	slices.SortFunc(all, func(a, b *ztv1.BlockedAccess) int {
		return cmp.Or(cmp.Compare(a.Caller, b.Caller), cmp.Compare(a.Service, b.Service), cmp.Compare(a.Port, b.Port))
	})
}
