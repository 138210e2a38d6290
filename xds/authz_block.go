package xds

import (
	_ "embed" // authz_block.lua
	"fmt"
	"maps"
	"slices"
	"strings"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	rbacv3 "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
	httprbacv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/rbac/v3"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// The Block filters use their own stat prefixes to keep their counters and log entries separate from the
// policy filter's.
const (
	blockStatPrefix     = "zt_block_"
	userBlockStatPrefix = "zt_userblock_"
)

const (
	// userBlockStateKey is the filter state in which userBlockScript stores the name of the Block that it has found.
	userBlockStateKey = "zt.userblock"
	// blockedMetadata is like tokenMetadata, but holds only the subject of the unverified JWT that matches that Block.
	blockedMetadata = "zt.blocked"
)

//go:embed authz_block.lua
var userBlockScript string

// callerBlocks returns the filter that denies blocked callers. It runs before all other HTTP filters and
// passes every other caller on to the next filter:
//
//	caller = spiffe://td/ns/shop/sa/web         → DENY  block:shop/web-is-compromised
//	caller begins spiffe://other.example/       → DENY  block:mesh/other
//	otherwise                                   → ALLOW no-block
//
// The final ALLOW does not grant access, because the policy must still allow the request.
//
// The filter is delivered as an ECDS resource, and the proxy denies all requests while that resource is
// missing. If no callers are blocked, callerBlocks therefore returns an empty filter chain.
func (b *builder) callerBlocks(in *Inbound) proto.Message {
	if !slices.ContainsFunc(in.Blocks, func(k Block) bool { return k.Users == nil }) {
		return emptyChain()
	}
	if i := slices.IndexFunc(in.Blocks, func(k Block) bool { return k.Retriable }); i >= 0 {
		return b.retryElsewhere(in.Blocks[i].Name)
	}
	next := b.denyBlocked(in.Blocks, b.action(actionNoBlock, rbacv3.RBAC_ALLOW))
	return b.policyChain(inputs{}, &httprbacv3.RBAC{Matcher: asMatcher(next), RulesStatPrefix: blockStatPrefix})
}

// splitBlocks separates the Blocks of callers from the Blocks of users.
func splitBlocks(blocks []Block) (callers, users []Block) {
	for _, k := range blocks {
		if k.Users == nil {
			callers = append(callers, k)
		} else {
			users = append(users, k)
		}
	}
	return callers, users
}

// denyBlocked returns a matcher that denies blocked callers and passes all other callers to the next matcher.
// It ignores Blocks that select users.
func (b *builder) denyBlocked(blocks []Block, next *onMatch) *onMatch {
	t := newCallerTree[string](b)
	for _, k := range blocks {
		switch {
		case k.Users != nil:
		case k.Callers == nil:
			return b.denyByBlock(k.Name) // this Block applies to all callers
		default:
			t.add(*k.Callers, func(name *string) {
				if *name == "" {
					*name = k.Name
				}
			})
		}
	}
	return callerMatcher(b, t, func(name *string) *onMatch { return b.denyByBlock(*name) }, b.denySubjects(blocks, next))
}

func (b *builder) denyByBlock(block string) *onMatch {
	return b.action(reason.ByBlock(block), rbacv3.RBAC_DENY)
}

// userBlocks returns the filter that denies requests from blocked users. The filter runs after JWT verification, and
// recognizes a user in two ways:
//
//   - Like the policy filter, it looks up the claims of a verified token, which may no longer be in the request.
//   - It searches the Authorization header that the application would receive. This needs no keys, so a Block does
//     not make the port verify JWTs, and changes no other request.
//
// The filter always does both, because it and the JWT filter are not updated at the same instant.
func (b *builder) userBlocks(in *Inbound) proto.Message {
	var rules []Rule
	l, searched := newLowering(b), map[string]*onMatch{}
	for _, k := range in.Blocks {
		if k.Users == nil {
			continue
		}
		rules = append(rules, k.userRules()...)
		if l.actions[k.Name] = b.denyByBlock(k.Name); k.Issuer != "" {
			searched[k.Name] = l.actions[k.Name]
		}
	}
	if len(rules) == 0 {
		return emptyChain()
	}
	var f leaf
	for i := range rules {
		f.add(candidate{Rule: &rules[i]})
	}
	n := inputsOf(rules)
	n.path = false
	next := b.byExact(b.filterStateInput(userBlockStateKey), searched, l.leaf(&f, b.action(actionNoBlock, rbacv3.RBAC_ALLOW)))
	chain := b.policyChain(n, &httprbacv3.RBAC{Matcher: asMatcher(next), RulesStatPrefix: userBlockStatPrefix})
	if len(searched) == 0 {
		return chain
	}
	return filterChain(slices.Insert(chainedFilters(chain), 0, b.searchBlockedUsers(in.Blocks))...)
}

// userRules returns the rules that match the users of a Block. Each subject gets a rule of its own, because the matcher
// repeats a whole rule for each of its values. A list that is too long for a lookup stays in one rule.
func (k *Block) userRules() (rules []Rule) {
	if whole := (Rule{Grant: k.Name, Conditions: Conditions{Users: k.Users}}); !k.Users.listsSubjects() || len(whole.claimKeys()) == 0 {
		return []Rule{whole}
	}
	for _, subject := range k.Users.Claims[0].Values {
		one := &Users{Provider: k.Users.Provider, Claims: []Claim{{Path: k.Users.Claims[0].Path, Kind: StringClaim, Values: []string{subject}}}}
		rules = append(rules, Rule{Grant: k.Name, Conditions: Conditions{Users: one}})
	}
	return rules
}

// searchBlockedUsers returns the filter that runs userBlockScript for requests that have an Authorization header.
func (b *builder) searchBlockedUsers(blocks []Block) *corev3.TypedExtensionConfig {
	script := luaFilter(fmt.Sprintf("local state, namespace, issuers = %q, %q, %s\n", userBlockStateKey, blockedMetadata, blockedIssuers(blocks)) + userBlockScript)
	script.SharedVmId = userBlockStateKey // the ports of a workload usually have the same Blocks
	anonymous := not(b.matches(b.headerInput("authorization"), fullMatch(`\C*`)))
	return b.filterConfig("search", b.skipIf(anonymous, "search", script))
}

// blockedIssuers returns the Lua table "issuers" of userBlockScript. If several Blocks list a user, the table names the first.
func blockedIssuers(blocks []Block) string {
	byIssuer := map[string][]Block{}
	for _, k := range blocks {
		if k.Issuer != "" {
			byIssuer[k.Issuer] = append(byIssuer[k.Issuer], k)
		}
	}
	var out strings.Builder
	for _, issuer := range slices.Sorted(maps.Keys(byIssuer)) {
		users, listed := byIssuer[issuer][0].Users, map[string]bool{}
		fmt.Fprintf(&out, "[%s] = {key = %s, claim = %s, blocks = {", luaString(issuer), luaString(payloadKey(users.Provider)), luaString(users.Claims[0].Path[0]))
		for _, k := range byIssuer[issuer] {
			for _, subject := range k.Users.Claims[0].Values {
				if !listed[subject] {
					listed[subject] = true
					fmt.Fprintf(&out, "[%s] = %s,", luaString(subject), luaString(k.Name))
				}
			}
		}
		out.WriteString("}},")
	}
	return "{" + out.String() + "}"
}
