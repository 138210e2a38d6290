package xds

import (
	"fmt"

	rbacv3 "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
	networkrbacv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/rbac/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// tcpPolicy returns the filter that authorizes connections on a TCP port. The filter runs once per
// connection, when the client first sends data. It runs after the gate and before the proxy connects to the
// application.
//
// The filter normally uses a matcher, so its cost does not depend on the number of callers. Network matchers
// do not support CEL, which time conditions require. If any rule has a time condition, the filter uses RBAC
// policies instead, and Envoy evaluates them one by one.
func (b *builder) tcpPolicy(in *Inbound) proto.Message {
	rbac := denyAllTCP()
	for i := range in.Rules {
		if in.Rules[i].timeExpr() != "" {
			rbac.Rules.Policies = b.tcpPolicies(in)
			return b.nameTCPAction(rbac)
		}
	}
	rbac.Rules, rbac.Matcher = nil, asMatcher(b.denyBlocked(in.Blocks, b.connectionMatcher(in.Rules)))
	return b.nameTCPAction(rbac)
}

// connectionMatcher compiles rules that have only callers and conditions into a matcher that ends in ActionDefault.
func (b *builder) connectionMatcher(rules []Rule) *onMatch {
	l, t := newLowering(b), newCallerTree[leaf](b)
	for i := range rules {
		r := &rules[i]
		t.add(r.Callers, func(f *leaf) { f.add(candidate{Rule: r}) })
	}
	lowerLeaf := func(f *leaf) *onMatch { return l.leaf(f, nil) }
	return callerMatcher(b, t, lowerLeaf, b.action(ActionDefault, rbacv3.RBAC_DENY))
}

// nameTCPAction makes a TCP policy store the action that allows a connection, so that the traffic counts can name the
// grant. Envoy's network filter stores only the result of shadow rules, so the policy is repeated as shadow rules.
func (b *builder) nameTCPAction(rbac *networkrbacv3.RBAC) *networkrbacv3.RBAC {
	if b.host.CountsTraffic {
		rbac.ShadowRules, rbac.ShadowMatcher = rbac.Rules, rbac.Matcher
	}
	return rbac
}

// denyAllTCP returns the TCP policy filter's default configuration, which denies all connections while the
// filter's ECDS resource is missing.
func denyAllTCP() *networkrbacv3.RBAC {
	return &networkrbacv3.RBAC{Rules: &rbacv3.RBAC{Action: rbacv3.RBAC_ALLOW}, StatPrefix: "zt_tcp_"}
}

// tcpPolicies returns one RBAC policy per rule. Each policy checks the rule's callers (excluding blocked
// callers), its source ranges, and a CEL expression for its time conditions. If the expression fails to
// evaluate, the policy does not allow the connection.
func (b *builder) tcpPolicies(in *Inbound) map[string]*rbacv3.Policy {
	var blocked []*rbacv3.Principal
	for _, k := range in.Blocks {
		if k.Callers == nil {
			return nil // all callers are blocked
		}
		blocked = append(blocked, b.principals(*k.Callers)...)
		for _, subject := range exactMatchers(k.Subjects...) { // Envoy tries the subject after the SANs
			blocked = append(blocked, authenticatedAs(subject))
		}
	}
	out := make(map[string]*rbacv3.Policy, len(in.Rules))
	for i := range in.Rules {
		r := &in.Rules[i]
		conditions := []*rbacv3.Principal{anyPrincipal(b.principals(r.Callers))}
		if r.Sources != nil {
			var sources []*rbacv3.Principal
			for _, c := range ranges(r.Sources) {
				sources = append(sources, &rbacv3.Principal{Identifier: &rbacv3.Principal_DirectRemoteIp{DirectRemoteIp: c}})
			}
			conditions = append(conditions, anyPrincipal(sources))
		}
		if blocked != nil {
			conditions = append(conditions, &rbacv3.Principal{Identifier: &rbacv3.Principal_NotId{NotId: anyPrincipal(blocked)}})
		}
		p := &rbacv3.Policy{
			Permissions: []*rbacv3.Permission{{Rule: &rbacv3.Permission_Any{Any: true}}},
			Principals:  []*rbacv3.Principal{{Identifier: &rbacv3.Principal_AndIds{AndIds: &rbacv3.Principal_Set{Ids: conditions}}}},
		}
		if r.Sources != nil && b.readsServerName() { // the address of a network gateway is not the caller's
			p.Permissions[0].Rule = &rbacv3.Permission_NotRule{NotRule: &rbacv3.Permission{Rule: &rbacv3.Permission_RequestedServerName{
				RequestedServerName: &typematcherv3.StringMatcher{MatchPattern: &typematcherv3.StringMatcher_SafeRegex{SafeRegex: &typematcherv3.RegexMatcher{Regex: remoteExpr}}},
			}}}
		}
		if expr := r.timeExpr(); expr != "" {
			e, err := parseCEL(expr)
			if err != nil {
				b.errs = append(b.errs, fmt.Errorf("grant %s: %w", r.Grant, err))
				continue
			}
			p.Condition = e
		}
		name := reason.ByGrant(r.Grant)
		for n := 2; out[name] != nil; n++ { // one grant can produce several rules
			name = reason.NumberedAction(reason.ByGrant(r.Grant), n)
		}
		out[name] = p
	}
	return out
}

// principals returns the RBAC principals that match the given callers.
func (b *builder) principals(c Callers) []*rbacv3.Principal {
	var out []*rbacv3.Principal
	id := func(m *typematcherv3.StringMatcher) { out = append(out, authenticatedAs(m)) }
	prefix := func(p string) {
		id(&typematcherv3.StringMatcher{MatchPattern: &typematcherv3.StringMatcher_Prefix{Prefix: p}})
	}
	for _, s := range c.IDs {
		id(&typematcherv3.StringMatcher{MatchPattern: &typematcherv3.StringMatcher_Exact{Exact: s}})
	}
	for _, p := range c.Prefixes {
		prefix(p)
	}
	for _, td := range c.Domains {
		prefix(domainPrefix(td))
	}
	if c.Any {
		for _, p := range b.workloadPrefixes() {
			out = append(out, allPrincipals(
				authenticatedAs(&typematcherv3.StringMatcher{MatchPattern: &typematcherv3.StringMatcher_Prefix{Prefix: p}}),
				authenticatedAs(&typematcherv3.StringMatcher{MatchPattern: &typematcherv3.StringMatcher_SafeRegex{
					SafeRegex: &typematcherv3.RegexMatcher{Regex: workloadExpr},
				}}),
			))
		}
	}
	return out
}

// authenticatedAs matches peers by their identity.
func authenticatedAs(m *typematcherv3.StringMatcher) *rbacv3.Principal {
	return &rbacv3.Principal{Identifier: &rbacv3.Principal_Authenticated_{
		Authenticated: &rbacv3.Principal_Authenticated{PrincipalName: m},
	}}
}

func allPrincipals(ids ...*rbacv3.Principal) *rbacv3.Principal {
	return &rbacv3.Principal{Identifier: &rbacv3.Principal_AndIds{AndIds: &rbacv3.Principal_Set{Ids: ids}}}
}

func anyPrincipal(ids []*rbacv3.Principal) *rbacv3.Principal {
	return &rbacv3.Principal{Identifier: &rbacv3.Principal_OrIds{OrIds: &rbacv3.Principal_Set{Ids: ids}}}
}
