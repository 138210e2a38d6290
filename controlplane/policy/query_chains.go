package policy

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The queries in this file assume that an attacker takes over every workload that the attacker can send a request to, and
// then uses that workload's grants. An external service ends a chain. A gateway passes requests on, but is never taken
// over, because no grant targets it.

// The kinds of a Party.
const (
	PartyWorkload   = "workload"
	PartyGateway    = "gateway" // an attacker who controls the gateway, as opposed to a visitor
	PartyExternal   = "external"
	PartyCredential = "credential"
	PartyFederated  = "federated"
	PartyAnonymous  = "anonymous" // callers without a mesh identity
)

// Party is the start or the end of a Hop.
type Party struct {
	Kind string
	Name string // namespace/name, a SPIFFE ID, or "anonymous"
}

// Needs is a set of things that an attacker needs in addition to the control of a caller.
// NeedsToken is a weak obstacle, because a workload that serves users sees their JWTs.
type Needs uint8

// The members of Needs.
const (
	NeedsToken    Needs = 1 << iota // a user's JWT or login
	NeedsApproval                   // the approval of an access request
	NeedsAddress                    // a source address from which an Exception admits non-mesh callers
	NeedsGateway                    // the egress gateway, which adds a Credential to requests but does not reveal its value
	allNeeds      = 1<<iota - 1
)

// Names returns the members of n as words. The result is never nil.
func (n Needs) Names() []string {
	out := []string{}
	for i, name := range []string{"token", "approval", "address", "egress-gateway"} {
		if n&(1<<i) != 0 {
			out = append(out, name)
		}
	}
	return out
}

// Hop is one step of a Chain.
type Hop struct {
	From, To Party
	Needs    Needs
	// Grant or Exception allows the hop, and Access describes the requests that it allows. All three are zero if From
	// holds the Credential To, or if From is the egress gateway of To.
	Grant, Exception spec.Ref
	Access           *ztv1.Access
	Gateway          spec.Ref // the gateway through which visitors enter or calls leave; zero if there is none
}

// Chain is a shortest sequence of hops between the subject of a query and another party. Chains share their hops, so
// the size of a result is linear in the number of parties.
type Chain struct {
	Party  Party // the party that is reached, or the caller in the result of ChainsTo
	Length int   // the number of hops, not counting a final hop to a Credential
	Needs  Needs // the needs of all hops

	hop      Hop    // the hop that starts or ends at Party
	rest     *Chain // the hops that are nearer to the subject; nil if there are none
	count    int    // the number of hops, including a hop to a Credential
	backward bool
}

// Hops returns the chain's hops in the order of the calls. If there are more than the limit, it returns those nearest to
// c.Party, and the number of the others.
func (c *Chain) Hops(limit int) (hops []Hop, omitted int) {
	for at := c; at != nil && len(hops) < limit; at = at.rest {
		hops = append(hops, at.hop)
	}
	if !c.backward {
		slices.Reverse(hops)
	}
	return hops, c.count - len(hops)
}

// Chains is the result of a query over several hops.
type Chains struct {
	// Chains has a shortest chain for each party. It also has a longer one if no chain that is at most as long needs
	// only a subset of its needs. The parties are sorted by their distance and name, and each party's chains by length.
	Chains []*Chain
	// Blocks lists the Blocks that deny a granted hop to or from a party that has no chain, sorted.
	Blocks []spec.Ref
	// Hint is set if ChainsTo finds that the request is denied regardless of the caller.
	Hint string
}

// ChainsFrom returns the services and Credentials that an attacker who controls a workload, a gateway or a federated
// identity can reach at the given time. The caller and the last parameter are the same as for WhatCan.
func ChainsFrom(ix *Index, caller string, now time.Time, ended func() error) (*Chains, error) {
	p, err := ix.callerOf(caller)
	if err != nil {
		return nil, err
	}
	s := newChainSearch(ix, now, ended)
	start := s.callerNode(p)
	return s.search(func() { s.enqueue(start, nil) })
}

// ChainsFromAnonymous is like ChainsFrom for callers without a mesh identity. They enter through the routes and tunnels
// of the gateways, and at the ports that Exceptions open. If a gateway is given, they enter only through that gateway.
func ChainsFromAnonymous(ix *Index, gateway spec.Ref, now time.Time, ended func() error) (*Chains, error) {
	all := gateway == spec.Ref{}
	if g, ok := ix.Gateway(gateway); !all && (!ok || !g.HasListeners()) {
		return nil, fmt.Errorf("%s is not an EdgeGateway with listeners, so no visitors enter the mesh through it", gateway)
	}
	s := newChainSearch(ix, now, ended)
	return s.search(func() {
		for _, g := range s.gateways {
			if all || g.ref == gateway {
				s.throughGateway(g, s.anonymous)
			}
		}
		if all {
			for _, p := range ix.PlaintextPorts(now) {
				s.tryException(s.node(PartyWorkload, p.Workload), nil)
			}
		}
	})
}

// ChainsTo returns the callers from which an attacker can get to send any of the given requests. The parameters are the
// same as for WhoCan. The requests restrict only the last hop.
func ChainsTo(ix *Index, namespace, request string, now time.Time, ended func() error) (*Chains, error) {
	q, err := newQuery(namespace, request)
	if err != nil {
		return nil, err
	}
	q.Port = ix.PortName(q.Service, q.Port)
	ports, why := ix.portsAsked(q, now)
	if why != "" {
		return &Chains{Hint: why}, nil
	}
	s := newChainSearch(ix, now, ended)
	s.backward = true
	var goals []*chainGoal
	for _, at := range ports {
		goal, err := s.newGoal(q, at)
		if err != nil {
			return nil, at.named(err)
		}
		goals = append(goals, goal)
	}
	out, err := s.search(func() {
		for _, goal := range goals {
			s.expandBackward(goal.node, goal)
		}
	})
	if err == nil && ports[0].external == nil { // the workload itself matters only as a step towards the requests
		self := Party{PartyWorkload, q.Service.String()}
		out.Chains = slices.DeleteFunc(out.Chains, func(c *Chain) bool { return c.Party == self })
	}
	return out, err
}

// ChainsToCredential returns the callers from which an attacker can get to use or read a Credential.
func ChainsToCredential(ix *Index, credential spec.Ref, now time.Time, ended func() error) (*Chains, error) {
	if _, ok := ix.Credential(credential); !ok {
		return nil, fmt.Errorf("the Credential %s is not declared", credential)
	}
	s := newChainSearch(ix, now, ended)
	s.backward = true
	goal := s.node(PartyCredential, credential)
	out, err := s.search(func() {
		for _, n := range s.nodes {
			s.tryCredentials(n, goal)
		}
	})
	if err == nil {
		out.Chains = slices.DeleteFunc(out.Chains, func(c *Chain) bool { return c.Party.Kind == PartyExternal })
	}
	return out, err
}

// WithoutBlocks returns a copy of the index that has no Blocks. It shows what an attacker could reach before a response.
func (ix *Index) WithoutBlocks() *Index {
	var keys []spec.Key
	walk(ix.blocks, nil, func(b *block) bool {
		keys = append(keys, spec.Key{Kind: spec.KindBlock, Namespace: b.ref.Namespace, Name: b.ref.Name})
		return true
	})
	return ix.With(nil, keys)
}

// chainGoal restricts the last hop of a chain to some requests to one port.
type chainGoal struct {
	node     *chainNode
	port     string
	grants   map[spec.Ref]bool // the grants that allow any of the requests
	requests Requests
	anyPath  string // the path, if a gateway forwards it only where nothing depends on the path
	upgrade  bool
	tunnel   bool // the requests are connections that an external HTTP service passes through
}

func (s *chainSearch) newGoal(q *query, at guardedPort) (*chainGoal, error) {
	goal := &chainGoal{node: s.node(PartyWorkload, at.ref), port: at.port.Name, grants: map[spec.Ref]bool{}, upgrade: q.Upgrade != ""}
	if at.external != nil {
		goal.node, goal.tunnel = s.node(PartyExternal, at.ref), q.TCP && at.external.external.Protocol != TCP
	}
	if !q.anyRequest && !q.TCP {
		asked := requestSet{methods: []string{q.Method}}
		if wasAmbiguous(q.path) || at.port.refusesSlash(q.path, q.decoded) {
			goal.anyPath = q.Path
		} else if q.path == q.decoded { // a pattern cannot express a path with an encoded slash
			asked.paths = []Path{newPath(q.path)}
		}
		goal.requests.Where = asked.match().with(Clause{Field: FieldUpgrade, Not: !goal.upgrade})
	}
	for _, r := range at.rules {
		asked, err := q.narrow(r)
		if err != nil {
			return nil, err
		}
		some, _, err := q.allowedBy(at.evaluatedPort, asked.forAnyUser())
		if err != nil {
			return nil, err
		}
		if some && !r.Preflight {
			goal.grants[r.Grant] = true
		}
	}
	return goal, nil
}

// search runs one breadth-first search for each set of needs that can make a difference. The seed function finds the
// first hops. Every set is searched after its subsets, so a chain is kept only if its needs make it shorter.
func (s *chainSearch) search(seed func()) (*Chains, error) {
	for s.allowed = 0; s.allowed <= allNeeds; s.allowed++ {
		// An approval needs a token, and is as much a first hop as an Exception is.
		impossible := s.allowed&NeedsApproval != 0 && s.allowed&(NeedsToken|NeedsAddress) != NeedsToken
		if impossible || s.allowed&^s.missed != 0 {
			continue
		}
		s.round, s.queue, s.current = s.round+1, s.queue[:0], nil
		seed()
		for i := 0; i < len(s.queue); i++ {
			if err := s.ended(); err != nil {
				return nil, err
			}
			n := s.queue[i]
			if s.current = n.chain; s.backward {
				s.expandBackward(n, nil)
			} else {
				s.expandForward(n)
			}
		}
	}
	return s.result(), nil
}

func (s *chainSearch) result() *Chains {
	out := &Chains{}
	var reached []*chainNode
	for _, n := range s.nodes {
		if n.chains == nil {
			out.Blocks = append(out.Blocks, n.stoppedBy...)
			continue
		}
		slices.SortStableFunc(n.chains, func(a, b *Chain) int { return a.Length - b.Length })
		reached = append(reached, n)
	}
	slices.SortFunc(reached, func(a, b *chainNode) int {
		x, y := a.chains[0], b.chains[0]
		return cmp.Or(x.Length-y.Length, compareBool(a.Kind == PartyCredential, b.Kind == PartyCredential), cmp.Compare(a.Name, b.Name), cmp.Compare(a.Kind, b.Kind))
	})
	for _, n := range reached {
		out.Chains = append(out.Chains, n.chains...)
	}
	out.Blocks = sortedRefs(out.Blocks)
	return out
}

// permits reports whether the current round allows a hop with the given needs.
func (s *chainSearch) permits(needs Needs) bool {
	s.missed |= needs
	return needs&^s.allowed == 0
}

func (s *chainSearch) visited(n *chainNode) bool { return n.round == s.round }

func (s *chainSearch) enqueue(n *chainNode, c *Chain) {
	n.round, n.chain = s.round, c
	s.queue = append(s.queue, n)
}

// farEnd returns the end of a hop that the search is moving to.
func (s *chainSearch) farEnd(from, to *chainNode) *chainNode {
	if s.backward {
		return from
	}
	return to
}

// take extends the current chain by a hop. It calls describe, which may be nil, only if the new chain is kept.
func (s *chainSearch) take(from, to *chainNode, needs Needs, describe func(*Hop)) {
	n := s.farEnd(from, to)
	c := Chain{Party: n.Party, Needs: needs, rest: s.current, count: 1, backward: s.backward}
	if to.Kind != PartyCredential {
		c.Length = 1
	}
	if rest := s.current; rest != nil {
		c.Length, c.count, c.Needs = c.Length+rest.Length, rest.count+1, needs|rest.Needs
	}
	for _, known := range n.chains {
		if known.Needs&^s.allowed == 0 && known.Length <= c.Length {
			s.enqueue(n, known)
			return
		}
	}
	kept := new(c)
	if kept.hop = (Hop{From: from.Party, To: to.Party, Needs: needs}); describe != nil {
		describe(&kept.hop)
	}
	n.chains = append(n.chains, kept)
	s.enqueue(n, kept)
}

// expandForward takes every hop from n to a party that the round has not visited.
func (s *chainSearch) expandForward(n *chainNode) {
	s.tryCredentials(n, nil)
	if n.Kind == PartyGateway {
		s.throughGateway(n, n)
		walk(s.ix.byGateway, key(n.ref), func(service spec.Ref) bool {
			if to := s.byKey[chainKey{PartyExternal, service}]; to != nil {
				s.tryForwarding(n, to)
			}
			return true
		})
		return
	}
	for _, callers := range n.callerGroups {
		callers.refresh(s.round)
		callers.openExternals = slices.DeleteFunc(callers.openExternals, func(e externalLink) bool {
			s.tryExternal(e.link, n, e.node, nil)
			return s.visited(e.node)
		})
		if len(callers.openLinks) == 0 || !s.first(callers, n) {
			continue
		}
		callers.openLinks = slices.DeleteFunc(callers.openLinks, func(l *chainLink) bool {
			if !s.anyOpen(l.targets) {
				return true
			}
			if len(l.callers) == 1 || s.first(l, n) {
				for _, targets := range l.targets {
					s.eachOpen(targets, func(to *chainNode) { s.tryCall(l, n, to, nil) })
				}
			}
			return false
		})
	}
}

// throughGateway takes the hops that a gateway's grants allow. The caller is the gateway itself or its visitors.
func (s *chainSearch) throughGateway(gateway, caller *chainNode) {
	for _, l := range gateway.callerGroups[0].links {
		for _, targets := range l.targets {
			s.eachOpen(targets, func(to *chainNode) { s.tryEntry(l, gateway, caller, to, nil) })
		}
		for _, to := range l.entered {
			s.tryEntry(l, gateway, caller, to, nil)
		}
	}
}

// expandBackward takes every hop to n from a party that the round has not visited. The goal may be nil.
func (s *chainSearch) expandBackward(n *chainNode, goal *chainGoal) {
	if n.external != nil {
		for _, l := range n.externalLinks {
			for _, callers := range l.callers {
				s.eachOpen(callers, func(from *chainNode) { s.tryExternal(l, from, n, goal) })
			}
		}
		for _, l := range n.entryLinks {
			s.callersOf(l, n, goal)
		}
		if gateway := s.byKey[chainKey{PartyGateway, n.external.external.Via}]; gateway != nil {
			s.tryForwarding(gateway, n)
		}
		return
	}
	for _, targets := range n.targetGroups {
		targets.refresh(s.round)
		targets.openLinks = slices.DeleteFunc(targets.openLinks, func(l *chainLink) bool {
			if l.callers == nil || l.grant.callers.Gateways == nil && !s.anyOpen(l.callers) {
				return true
			}
			s.callersOf(l, n, goal)
			return false
		})
	}
	s.tryException(n, goal)
}

// callersOf takes the hops that one grant allows to a workload.
func (s *chainSearch) callersOf(l *chainLink, to *chainNode, goal *chainGoal) {
	if l.grant.callers.Gateways != nil {
		for _, callers := range l.callers {
			for _, gateway := range callers.nodes {
				s.tryEntry(l, gateway, gateway, to, goal)
				s.tryEntry(l, gateway, s.anonymous, to, goal)
			}
		}
		return
	}
	if s.portFor(l, to, goal, nil) == nil {
		return
	}
	for _, callers := range l.callers {
		if callers.refresh(s.round); len(callers.openNodes) > 0 && s.first(callers, to) {
			s.eachOpen(callers, func(from *chainNode) { s.tryCall(l, from, to, goal) })
		}
	}
}
