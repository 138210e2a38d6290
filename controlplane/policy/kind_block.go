package policy

import (
	"cmp"
	"slices"
	"strconv"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Block is the effect of a Block document on one workload or external service. It denies the listed callers
// or users regardless of any grant. A Block without callers or users denies everyone.
type Block struct {
	Name    spec.Ref
	Callers *Callers // nil if the Block applies to everyone or to Users
	Users   *BlockedUsers
	Reason  string
	Until   time.Time // exclusive; zero if the Block never expires
	// Instances lists the single instances that the Block denies, sorted. Callers is then empty, but not nil.
	Instances []BlockedInstance
}

// BlockedUsers identifies users of one provider by their subjects.
type BlockedUsers struct {
	Provider string
	Subjects []string // sorted
	// SubjectClaim is the provider's Provider.SubjectClaim.
	SubjectClaim string
	Issuer       string // the provider's issuer
}

// Claim returns the claim that holds the users' subjects.
func (u *BlockedUsers) Claim() Claim {
	return Claim{Name: subjectClaim.Name, Path: []string{cmp.Or(u.SubjectClaim, subjectClaim.Name)}, Kind: StringClaim}
}

// blockedUsers returns the users of a Block document with their provider's settings. It returns nil if u is nil.
func (ix *Index) blockedUsers(u *BlockedUsers) *BlockedUsers {
	if p, known := ix.provider(u); known {
		return &BlockedUsers{Provider: u.Provider, Subjects: u.Subjects, SubjectClaim: p.SubjectClaim, Issuer: p.Issuer}
	}
	return u
}

// The has method reports whether the verified JWT t belongs to a blocked user. The receiver may be nil.
func (u *BlockedUsers) has(t Token) bool {
	return u != nil && u.Provider == t.Provider && u.lists(t.Claims)
}

// namedBy reports whether the claims of an unverified JWT name a blocked user.
func (u *BlockedUsers) namedBy(claims map[string]any) bool {
	return claims["iss"] == u.Issuer && u.lists(claims)
}

func (u *BlockedUsers) lists(claims map[string]any) bool {
	subject, _ := claims[cmp.Or(u.SubjectClaim, subjectClaim.Name)].(string)
	_, found := slices.BinarySearch(u.Subjects, subject)
	return found
}

func (b Block) activeAt(t time.Time) bool { return b.Until.IsZero() || t.Before(b.Until) }

func (b Block) denies(p principal) bool { return b.Callers == nil || b.Callers.contains(p.asMember()) }

// forProxies returns b without the fields that are not sent to proxies.
func (b Block) forProxies() Block {
	b.Reason, b.Until = "", time.Time{}
	return b
}

// The block type is a parsed Block document. If the document is invalid, the parsed Block fails closed: it
// denies more than the document specifies, never less.
type block struct {
	ref         spec.Ref
	callers     callerSpec
	domains     []string
	everyone    bool // the Block lists neither callers nor users
	users       *BlockedUsers
	instances   []BlockedInstance
	hasServices bool       // the Block is limited to specific services
	services    []spec.Ref // sorted
	reason      string
	until       time.Time // zero if the Block never expires

	only map[spec.Ref]bool // if not nil, the Block spares all other targets; see BlockScope
}

func newBlock(trustDomain string, ref spec.Ref, d *ztv1.Block) *block {
	b := &block{
		ref: ref, domains: sortedSet(d.GetTrustDomains()), reason: d.GetReason(),
		hasServices: len(d.GetServices()) > 0, services: references(d.GetServices(), ref.Namespace),
	}
	b.callers.Workloads = references(d.GetWorkloads(), ref.Namespace)
	b.callers.Namespaces = sortedSet(d.GetNamespaces())
	b.callers.addIDs(trustDomain, d.GetSpiffeIds())
	if u := d.GetUsers(); u != nil {
		b.users = &BlockedUsers{Provider: u.GetProvider(), Subjects: sortedSet(u.GetSubjects())}
	}
	b.instances = blockedInstances(d, ref.Namespace)
	b.everyone = b.users == nil && len(d.GetWorkloads()) == 0 && len(d.GetNamespaces()) == 0 &&
		len(d.GetSpiffeIds()) == 0 && len(d.GetTrustDomains()) == 0 && len(d.GetInstances()) == 0
	if t := d.GetUntil(); t != nil && t.IsValid() {
		b.until = t.AsTime()
	}
	return b
}

func (c *change) addBlock(d *spec.Document) {
	ref := d.Ref()
	b := newBlock(c.trustDomain, ref, d.GetBlock())
	c.blocks.Insert(key(ref), b)
	c.addTimed(spec.KindBlock, ref, Conditions{Until: b.until})
}

func (c *change) removeBlock(ref spec.Ref) {
	c.blocks.Delete(key(ref))
	c.timed.Delete(timedKey(spec.KindBlock, ref))
}

// A FurtherBlock is a Block that an index lacks.
type FurtherBlock struct {
	Document *spec.Document
	Scope    *BlockScope // nil if the index determines the meaning of the Block's references
}

// A BlockScope holds what the services and the provider of a Block mean in the Block's own spec. They may mean something else
// in an older spec, where the Block would deny calls that no spec denies.
type BlockScope struct {
	targets              map[spec.Ref]bool // workloads and external services; nil if the Block lists no services
	issuer, subjectClaim string            // empty if the provider is not declared
}

// NewBlockScope returns the scope of a Block. The function argument returns a document of the Block's spec, or nil.
func NewBlockScope(d *spec.Document, document func(spec.Key) *spec.Document) *BlockScope {
	s, b := &BlockScope{}, d.GetBlock()
	if len(b.GetServices()) > 0 {
		s.targets = map[spec.Ref]bool{}
	}
	for _, ref := range references(b.GetServices(), d.Ref().Namespace) {
		service := document(spec.Key{Kind: spec.KindService, Namespace: ref.Namespace, Name: ref.Name})
		if service == nil || service.GetService().GetExternal() != nil {
			s.targets[ref] = true
			continue
		}
		for _, member := range newService(ref, service.GetService()).members {
			s.targets[member] = true
		}
	}
	if u := b.GetUsers(); u != nil {
		if provider := document(spec.Key{Kind: spec.KindIdentityProvider, Namespace: spec.MeshNamespace, Name: u.GetProvider()}); provider != nil {
			p := newProvider(provider.Ref(), provider.GetIdentityProvider())
			s.issuer, s.subjectClaim = p.Issuer, p.SubjectClaim
		}
	}
	return s
}

// limit restricts a Block to the targets and users that it selects both in the scope and in ix. The scope may be nil.
func (s *BlockScope) limit(b *block, ix *Index) {
	if s == nil {
		return
	}
	b.only = s.targets
	if p, known := ix.provider(b.users); known && (p.Issuer != s.issuer || p.SubjectClaim != s.subjectClaim) {
		b.users = nil
	}
}

// WithFurtherBlocks returns an index in which the given Blocks apply too, and never expire. They do not replace Blocks
// of the same name, so the result denies everything that ix denies. It is meant only for computing proxy configuration.
//
// The second result lists the workloads whose proxies may have to enforce the Blocks, sorted. The third result lists the callers
// that the Blocks deny although ix admits them at one of the given times. It may list a caller more than once.
func (ix *Index) WithFurtherBlocks(further []FurtherBlock, times ...time.Time) (_ *Index, callees []spec.Ref, closed []PairSet) {
	next, keys := ix.PlusBlocks(further), make([]spec.Key, len(further))
	for n, f := range further {
		keys[n] = f.Document.Key()
	}
	d := newDelta(ix, next, keys, nil)
	for n, at := range times {
		if n == 0 || len(ix.ChangedByTime(times[0], at)) > 0 {
			closed = append(closed, admittedBefore(ix, next, d, at, at, everyCallee)...)
		}
	}
	for _, set := range d.edges {
		if !slices.ContainsFunc(set.callees, d.isExternal) {
			continue
		}
		for _, p := range set.callers {
			if p.isWorkload() {
				d.callees[p.workload] = true
			}
		}
	}
	for _, n := range ix.Networks() {
		if n.Gateway != nil {
			d.callees[n.Gateway.Ref] = true
		}
	}
	for _, i := range next.ChangedInstances(ix) {
		d.callees[i.Workload] = true
	}
	return next, sortedKeys(d.callees), closed
}

// PlusBlocks returns only the first result of WithFurtherBlocks, which is much cheaper.
func (ix *Index) PlusBlocks(further []FurtherBlock) *Index {
	blocks := ix.blocks.Txn()
	for n, f := range further {
		b := newBlock(ix.trustDomain, f.Document.Ref(), f.Document.GetBlock())
		b.until = time.Time{}
		f.Scope.limit(b, ix)
		blocks.Insert(strconv.AppendInt(key(b.ref), int64(n), 10), b)
	}
	next := *ix
	next.blocks = blocks.Commit()
	next.byInstance = blocksByInstance(next.blocks)
	return &next
}

// callersOf resolves the callers that b lists against this spec.
func (ix *Index) callersOf(b *block) Callers {
	c := ix.resolveCallers(b.callers)
	for _, d := range b.domains {
		if d == ix.trustDomain {
			c.Any = true
		} else {
			c.Domains = append(c.Domains, d)
		}
	}
	return c
}

// effectOf returns the denials that Block b imposes on a target. A Block applies fully to services in its own
// namespace. For services in other namespaces, it denies only the callers from the Block's own namespace. A
// Block in the "mesh" namespace applies everywhere. A Block on a gateway denies every call through the gateway.
func (ix *Index) effectOf(b *block, t *target) []Block {
	if b.hasServices && !slices.ContainsFunc(b.services, t.hasName) || b.only != nil && !b.only[t.ref] {
		return nil
	}
	base := Block{Name: b.ref, Reason: b.reason, Until: b.until}
	here := b.ref.Namespace == spec.MeshNamespace || b.ref.Namespace == t.ref.Namespace
	var out []Block
	if b.instances != nil {
		by := base
		by.Callers, by.Instances = &Callers{}, b.instances
		out = append(out, by)
	}
	if _, known := ix.provider(b.users); known && here {
		by := base
		by.Users = ix.blockedUsers(b.users)
		out = append(out, by)
	}
	if b.everyone && here || ix.blocksGateway(b, t.ref) {
		return append(out, base)
	}
	c := Callers{Any: b.everyone}
	if !b.everyone {
		c = ix.callersOf(b)
	}
	if !here {
		c.Domains = nil
		c = c.intersect(Callers{Namespaces: []string{b.ref.Namespace}})
	}
	if !c.empty() {
		by := base
		by.Callers = &c
		out = append(out, by)
	}
	return out
}

// The provider method returns the identity provider of the blocked users. It returns false if that provider
// is not declared, which can happen because a Block created with "ztctl block" remains after its provider is
// deleted. Such a Block does not deny any users.
func (ix *Index) provider(u *BlockedUsers) (*Provider, bool) {
	if u == nil {
		return nil, false
	}
	return ix.Provider(u.Provider)
}

// Blocked returns the first Block that lists the workload as a caller. Only Blocks in the workload's
// namespace or in the "mesh" namespace count. A Block is ignored if it denies everyone or is limited to
// specific services. The workload does not have to exist.
func (ix *Index) Blocked(workload spec.Ref) (by spec.Ref, ok bool) {
	walk(ix.blocks, nil, func(b *block) bool {
		if !b.everyone && !b.hasServices && b.users == nil && (b.ref.Namespace == spec.MeshNamespace || b.ref.Namespace == workload.Namespace) &&
			ix.callersOf(b).contains(principal{workload: workload}) {
			by, ok = b.ref, true
		}
		return !ok
	})
	return by, ok
}

// UserBlocked returns the first Block that denies the token's user access to the entire mesh.
func (ix *Index) UserBlocked(t Token, now time.Time) (by spec.Ref, ok bool) {
	walk(ix.blocks, nil, func(b *block) bool {
		if b.ref.Namespace == spec.MeshNamespace && !b.hasServices && ix.blockedUsers(b.users).has(t) && (Block{Until: b.until}).activeAt(now) {
			by, ok = b.ref, true
		}
		return !ok
	})
	return by, ok
}

// BlockOf returns the first Block, if any, that denies all calls from a workload at the given time.
func (ix *Index) BlockOf(caller spec.Ref, now time.Time) (by spec.Ref, ok bool) {
	p := principal{workload: caller, domain: ix.trustDomain}
	walk(ix.blocks, nil, func(b *block) bool {
		applies := b.ref.Namespace == spec.MeshNamespace || b.ref.Namespace == caller.Namespace
		if applies && !b.hasServices && (b.until.IsZero() || now.Before(b.until)) && (b.everyone || ix.callersOf(b).contains(p)) {
			by, ok = b.ref, true
		}
		return !ok
	})
	return by, ok
}

// blocksAt returns every Block that applies to a target, sorted by name.
func (ix *Index) blocksAt(t target) []Block {
	var out []Block
	walk(ix.blocks, nil, func(b *block) bool {
		out = append(out, ix.effectOf(b, &t)...)
		return true
	})
	return out
}

// blocksForPort returns the Blocks that the proxies must enforce on a port with the given rules, sorted by
// name. It omits a Block if no rule allows any of the Block's callers, because those callers are denied
// anyway. On a TCP port, it also omits Blocks that list users, because TCP connections carry no JWT.
func (ix *Index) blocksForPort(t target, rules []Rule, protocol string) []Block {
	var admitted Callers
	for _, r := range rules {
		admitted = admitted.union(r.Callers)
	}
	admitted.Workloads, admitted.Gateways = sortedRefs(append(admitted.Workloads, admitted.Gateways...)), nil
	domains := ix.domains()
	var out []Block
	walk(ix.blocks, nil, func(b *block) bool {
		if b.users == nil && b.instances == nil && !b.everyone && !ix.callersOf(b).overlaps(admitted, domains) && !ix.blocksGateway(b, t.ref) {
			return true
		}
		for _, by := range ix.effectOf(b, &t) {
			switch {
			case by.Users != nil && protocol == TCP:
			case by.Instances != nil:
				by.Instances = slices.DeleteFunc(slices.Clone(by.Instances), func(i BlockedInstance) bool { return !admitted.containsAny([]spec.Ref{i.Workload}) })
				if len(by.Instances) > 0 {
					out = append(out, by.forProxies())
				}
			case by.Users == nil && by.Callers != nil && !by.Callers.overlaps(admitted, domains):
			default:
				out = append(out, by.forProxies())
			}
		}
		return true
	})
	return out
}
