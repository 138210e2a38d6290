package xds

import (
	"fmt"
	"maps"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	rbacv3 "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
	httprbacv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/rbac/v3"
	listenerstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/listener/set_filter_state/v3"
	networkinputv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/matching/common_inputs/network/v3"
	ipv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/matching/input_matchers/ip/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"

	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// exceptionResources builds the resources that enforce a port's Exceptions.
func (b *builder) exceptionResources(in *Inbound) {
	if !b.opensPlaintext(in) {
		return
	}
	w := b.c.Workload
	if in.Protocol.IsHTTP() {
		b.addExtension(PlaintextBlockName(w, in.Name), b.plaintextBlocks(in))
	}
	if in.Protocol.IsHTTP() || !b.marksPeers() {
		b.addExtension(ExceptionsName(w, in.Name), b.exceptions(in))
	}
	if b.marksPeers() {
		b.addExtension(MarksName(w, in.Name), b.marks(in))
	}
	if b.marksPeers() && len(in.Plaintext) > 0 && in.Protocol.IsHTTP() {
		b.recheckResources(in)
	}
}

// exceptions returns the filter that decides which addresses may connect without TLS, and until when.
func (b *builder) exceptions(in *Inbound) proto.Message {
	if !in.Protocol.IsHTTP() {
		rbac := denyAllTCP()
		rbac.Rules.Policies = b.exceptionPolicies(in)
		return rbac
	}
	if len(in.Plaintext) == 0 { // only connections that an earlier Exception allowed reach the filter
		return b.policyChain(inputs{}, &httprbacv3.RBAC{Matcher: asMatcher(b.action(ActionDefault, rbacv3.RBAC_DENY)), RulesStatPrefix: RBACStatPrefix})
	}
	policy := b.policyChain(inputs{path: true}.withHeaders(in.ProtectedHeaders), &httprbacv3.RBAC{Matcher: asMatcher(b.exceptionMatcher(in)), RulesStatPrefix: RBACStatPrefix})
	if b.marksPeers() {
		b.addRecheck(in, policy)
	}
	return policy
}

// exceptionMatcher returns the matcher that authorizes plaintext requests. It allows a well-formed request if
// an unexpired Exception lists the source address. It allows only the upgrades that the port lists.
//
// It also denies requests from the address of an instance that intercepts its outbound traffic. Such an
// instance sends its calls through its own proxy, so a plaintext request from its address must have bypassed
// that proxy.
func (b *builder) exceptionMatcher(in *Inbound) *onMatch {
	denyMalformed := b.action(ActionForm, rbacv3.RBAC_DENY)
	unlisted := []*predicate{b.matches(b.headerInput("upgrade"), fullMatch(".+"))}
	for _, u := range in.Upgrades {
		unlisted = append(unlisted, not(b.matches(b.headerInput("upgrade"), ignoringCase(equals(u)))))
	}
	fields := []*fieldMatch{
		{Predicate: b.malformed(requestForm{slashes: in.EncodedSlashes}), OnMatch: denyMalformed},
		{Predicate: allOf(unlisted...), OnMatch: denyMalformed},
	}
	for _, r := range in.Refusals {
		if r.Block == "" {
			fields = append(fields, &fieldMatch{Predicate: b.refusalPredicate(r), OnMatch: b.action(ActionIntercepts, rbacv3.RBAC_DENY)})
		}
	}
	for _, p := range in.Plaintext {
		fields = append(fields, &fieldMatch{
			Predicate: allOf(b.conditions(p.conditions())...),
			OnMatch:   b.action(reason.ByException(p.Exception), rbacv3.RBAC_ALLOW),
		})
	}
	return asOnMatch(matcherList(b.action(ActionDefault, rbacv3.RBAC_DENY), fields...))
}

// refusalPredicate matches the requests that a Refusal denies.
func (b *builder) refusalPredicate(r Refusal) *predicate {
	if len(r.Tolerated) == 0 || len(r.ToleratedAt) == 0 {
		return b.sourcePredicate(r.Addresses)
	}
	dialed := b.customMatch(b.typedConfig("dialed", &networkinputv3.DestinationIPInput{}), "envoy.matching.matchers.ip",
		&ipv3.Ip{CidrRanges: ranges(r.ToleratedAt), StatPrefix: "zt"})
	return allOf(b.sourcePredicate(r.Addresses), not(allOf(b.sourcePredicate(r.Tolerated), dialed)))
}

// exceptionPolicies is the equivalent of exceptionMatcher for TCP connections. It uses RBAC policies, because
// network matchers do not support CEL.
func (b *builder) exceptionPolicies(in *Inbound) map[string]*rbacv3.Policy {
	out := map[string]*rbacv3.Policy{}
	if _, blocked := in.blockedForAll(); blocked {
		return out
	}
	var refused []*rbacv3.Principal
	for _, r := range in.Refusals {
		refused = append(refused, sourcePrincipals(r.Addresses)...)
	}
	for _, p := range in.Plaintext {
		until, err := parseCEL(p.conditions().timeExpr())
		if err != nil {
			b.errs = append(b.errs, fmt.Errorf("exception %s: %w", p.Exception, err))
			continue
		}
		callers := sourcePrincipals(p.CIDRs)
		if refused != nil {
			callers = []*rbacv3.Principal{allPrincipals(anyPrincipal(callers), &rbacv3.Principal{Identifier: &rbacv3.Principal_NotId{NotId: anyPrincipal(refused)}})}
		}
		out[reason.ByException(p.Exception)] = &rbacv3.Policy{
			Permissions: []*rbacv3.Permission{{Rule: &rbacv3.Permission_Any{Any: true}}},
			Principals:  callers,
			Condition:   until,
		}
	}
	return out
}

// plaintextBlocks returns the filter that enforces Blocks for plaintext callers. A Block on all callers
// always applies. A Block on a specific workload applies if the source address belongs to an instance of that
// workload.
//
// The callerBlocks filter is not reused here, because it identifies callers by their client certificate.
// Plaintext callers have no certificate, so callerBlocks would deny their requests without reporting which
// Block applies.
func (b *builder) plaintextBlocks(in *Inbound) proto.Message {
	deny := func(m *onMatch) proto.Message {
		return b.policyChain(inputs{}, &httprbacv3.RBAC{Matcher: asMatcher(m), RulesStatPrefix: blockStatPrefix})
	}
	if block, blocked := in.blockedForAll(); blocked {
		return deny(b.denyByBlock(block))
	}
	var fields []*fieldMatch
	for _, r := range in.Refusals {
		if r.Block != "" {
			fields = append(fields, &fieldMatch{Predicate: b.sourcePredicate(r.Addresses), OnMatch: b.denyByBlock(r.Block)})
		}
	}
	if fields == nil {
		return emptyChain()
	}
	return deny(asOnMatch(matcherList(b.action(actionNoBlock, rbacv3.RBAC_ALLOW), fields...)))
}

// blockedForAll returns the name of the Block that denies all callers, if there is one.
func (in *Inbound) blockedForAll() (block string, ok bool) {
	for _, k := range in.Blocks {
		if k.Callers == nil && k.Users == nil {
			return k.Name, true
		}
	}
	return "", false
}

// sourcePrincipals returns one RBAC principal for each prefix. The principals match the TCP peer's address.
func sourcePrincipals(prefixes []string) []*rbacv3.Principal {
	var out []*rbacv3.Principal
	for _, r := range ranges(prefixes) {
		out = append(out, &rbacv3.Principal{Identifier: &rbacv3.Principal_DirectRemoteIp{DirectRemoteIp: r}})
	}
	return out
}

func (p *Plaintext) conditions() *Conditions {
	return &Conditions{Sources: p.CIDRs, Until: p.Until}
}

// MarksName returns the name of the ECDS resource that marks the connections from the peers of a port's Exceptions.
func MarksName(workload, port string) string { return ExceptionsName(workload, port) + "/peers" }

// IsMarksName reports whether a name may be a result of MarksName.
func IsMarksName(name string) bool {
	return strings.HasPrefix(name, "exceptions/") && strings.HasSuffix(name, "/peers")
}

// marks returns the listener filter that marks the connections from the peers of a port's Exceptions.
//
// On a TCP port, the mark is the authorization, so it also depends on expiration, Blocks and interception. An HTTP
// port checks those for each request, which lets it respond with the reason for a denial.
func (b *builder) marks(in *Inbound) *listenerstatev3.Config {
	m := &marker{prefixKeys: map[int]bool{}}
	if in.Protocol.IsHTTP() {
		for _, p := range in.Plaintext {
			m.mark(markPlaintext, p.CIDRs, "true")
		}
		b.markAdmitted(m, in)
		return &m.Config
	}
	if _, blocked := in.blockedForAll(); blocked || len(in.Plaintext) == 0 {
		return &m.Config
	}
	for _, p := range in.Plaintext {
		m.mark(markAnything, p.CIDRs, p.conditions().timeExpr())
	}
	m.mark(markPlaintext, b.spiffeClients(in), fmt.Sprintf("'%s' in filter_state", markKey))
	for _, r := range in.Refusals {
		if r.Block == "" {
			m.markRefusal(r)
		} else {
			m.mark(markBlocked, r.Addresses, "true")
		}
	}
	return &m.Config
}

// spiffeClients returns the address ranges from which a caller with a grant may start a handshake with the proxy
// under any server name. Such a caller is a proxyless instance or belongs to a federated trust domain. Its handshake
// looks like one for the application, so the proxy keeps all TLS connections from these ranges for itself.
func (b *builder) spiffeClients(in *Inbound) []string {
	federated := func(id string) bool {
		return slices.ContainsFunc(b.c.Federated, func(td string) bool { return strings.HasPrefix(id, domainPrefix(td)) })
	}
	out := slices.Clone(in.Proxyless)
	for i := range in.Rules {
		r := &in.Rules[i]
		if len(r.Callers.Domains) == 0 && !slices.ContainsFunc(r.Callers.IDs, federated) && !slices.ContainsFunc(r.Callers.Prefixes, federated) {
			continue
		}
		if r.Sources == nil {
			return []string{"0.0.0.0/0", "::/0"}
		}
		out = append(out, r.Sources...)
	}
	return out
}

// A marker builds the listener filter that sets markKey.
type marker struct {
	listenerstatev3.Config
	prefixKeys map[int]bool // the prefix lengths for which the filter already stores the caller's network
}

// mark sets the mark of the connections that come from the given ranges and meet a CEL condition. The mark replaces
// any earlier mark.
//
// Envoy's CEL has no functions for address ranges. The filter therefore stores the caller's network for each prefix
// length, as in "10.1.0.0/16", and compares that text.
//
// Agents parse the expression with markPattern, so its form must stay compatible with released agents.
func (m *marker) mark(mark string, cidrs []string, condition string) {
	const perExpression = 500 // stays within the limits of Envoy's CEL parser
	byLength := map[int][]string{}
	for _, c := range cidrs {
		p, _ := netip.ParsePrefix(c) // already checked by Validate
		byLength[p.Bits()] = append(byLength[p.Bits()], p.Masked().String())
	}
	for _, bits := range slices.Sorted(maps.Keys(byLength)) {
		key := fmt.Sprintf("%s/%d", markKey, bits)
		if !m.prefixKeys[bits] {
			m.prefixKeys[bits] = true
			m.OnAccept = append(m.OnAccept, filterStateValue(key, fmt.Sprintf("%%DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT(%d)%%", bits)))
		}
		for some := range slices.Chunk(sortedSet(byLength[bits]), perExpression) {
			value := filterStateValue(markKey, fmt.Sprintf("%%CEL(filter_state['%s'] in [b'%s'] && %s ? '%s' : '')%%", key, strings.Join(some, "',b'"), condition, mark))
			value.SkipIfEmpty = true
			m.OnAccept = append(m.OnAccept, value)
		}
	}
}

// markRefusal marks the connections that a Refusal without a Block denies.
func (m *marker) markRefusal(r Refusal) {
	if len(r.Tolerated) == 0 || len(r.ToleratedAt) == 0 {
		m.mark(markIntercepts, r.Addresses, "true")
		return
	}
	const dialedKey = markKey + "/dialed"
	var dialed []string
	for _, p := range r.ToleratedAt {
		address, _, _ := strings.Cut(p, "/")
		dialed = append(dialed, address)
	}
	m.OnAccept = append(m.OnAccept, filterStateValue(dialedKey, "%DOWNSTREAM_LOCAL_ADDRESS_WITHOUT_PORT%"))
	m.mark(markIntercepts, r.Tolerated, fmt.Sprintf("!(filter_state['%s'] in [b'%s'])", dialedKey, strings.Join(dialed, "',b'")))
	m.mark(markIntercepts, slices.DeleteFunc(slices.Clone(r.Addresses), func(a string) bool {
		_, tolerated := slices.BinarySearch(r.Tolerated, a)
		return tolerated
	}), "true")
}

// markPattern extracts the ranges, the expiration time if there is one, and the mark from a result of marker.mark.
var markPattern = regexp.MustCompile(` in \[b'(.*)'\] && (?:request\.time < timestamp\("(.*)"\)|.*) \? '(\w+)' : ''`)

// Marks describes the addresses that may keep their connections to a TCP port.
type Marks struct {
	until   map[netip.Prefix]time.Time // when the last Exception for each range expires
	blocked map[netip.Addr]bool
}

// HasMarks reports whether a port's MarksName resource marks any caller, which means that the port has an Exception.
// The resource may be nil.
func HasMarks(resource *anypb.Any) bool {
	extension, filter := &corev3.TypedExtensionConfig{}, &listenerstatev3.Config{}
	return resource.UnmarshalTo(extension) == nil && extension.GetTypedConfig().UnmarshalTo(filter) == nil && len(filter.OnAccept) > 0
}

// ReadMarks decodes the MarksName resource of a TCP port.
func ReadMarks(resource *anypb.Any) (*Marks, error) {
	extension, filter := &corev3.TypedExtensionConfig{}, &listenerstatev3.Config{}
	if err := resource.UnmarshalTo(extension); err != nil {
		return nil, err
	}
	if err := extension.GetTypedConfig().UnmarshalTo(filter); err != nil {
		return nil, err
	}
	m := &Marks{until: map[netip.Prefix]time.Time{}, blocked: map[netip.Addr]bool{}}
	for _, v := range filter.OnAccept {
		if v.GetObjectKey() != markKey {
			continue
		}
		if err := m.read(v.GetFormatString().GetTextFormatSource().GetInlineString()); err != nil {
			return nil, fmt.Errorf("%s: %w", extension.Name, err)
		}
	}
	return m, nil
}

// read adds the ranges of one expression.
func (m *Marks) read(expression string) error {
	match := markPattern.FindStringSubmatch(expression)
	if match == nil {
		return fmt.Errorf("the expression %q has an unknown form; upgrade the agent", expression)
	}
	for c := range strings.SplitSeq(match[1], "',b'") {
		p, err := netip.ParsePrefix(c)
		if err != nil {
			return err
		}
		switch match[3] {
		case markBlocked:
			m.blocked[p.Addr()] = true
		case markAnything:
			until, err := time.Parse(time.RFC3339Nano, match[2])
			if err != nil {
				return err
			}
			if until.After(m.until[p]) {
				m.until[p] = until
			}
		}
	}
	return nil
}

// Keeps reports whether an address may keep its open connections at the given time. An unexpired Exception must list
// the address, and no Block may cover it.
func (m *Marks) Keeps(a netip.Addr, now time.Time) bool {
	for p, until := range m.until {
		if p.Contains(a) && now.Before(until) {
			return !m.blocked[a]
		}
	}
	return false
}
