package xds

import "strings"

// This file estimates the memory that Envoy needs for rules. The estimate also selects the form of a rule's matcher.

// These sizes are in bytes. They are the growth of Envoy's resident memory for many equal elements, rounded up.
const (
	entryCost     = 2200   // an entry of a map, or a comparison of two strings
	mapCost       = 1400   // a nested map without its entries
	conditionCost = 6000   // one kind of condition without its values
	valueCost     = 260    // a value of a claim, or an address range
	windowCost    = 24_000 // a time window
	celByteCost   = 400    // a character of a CEL expression
	textByteCost  = 12     // a character of any other text
	exprByteCost  = 50     // a character of a regular expression
)

// maxRepeatedCost limits what repeating a rule's conditions may cost for one caller. Within the limit, the conditions follow the
// lookups of the path, the method and the claims, so the rule costs other requests no time.
const maxRepeatedCost = 256 << 10

// maxNestedSegments is the number of segments above which flattenBelow may repeat a path's comparisons for each action.
const maxNestedSegments = 6

// listCost returns the cost of a list of texts, given the cost of an element without its text.
func listCost(each int64, texts []string) (n int64) {
	for _, s := range texts {
		n += each + textByteCost*int64(len(s))
	}
	return n
}

// conditionsCost returns the cost of one copy of a rule's conditions.
func (r *Rule) conditionsCost() int64 {
	if r.unconditional() {
		return 0
	}
	n := conditionCost + windowCost*int64(len(r.Windows)) + celByteCost*int64(len(r.CEL)) + 2*valueCost*int64(len(r.Sources)+2*len(r.Clients))
	for _, present := range [...]bool{r.Preflight, r.Sources != nil, r.Clients != nil, r.CEL != "", !r.Until.IsZero(), r.Except != nil, r.Users != nil} {
		if present {
			n += conditionCost
		}
	}
	for _, h := range r.Headers {
		n += listCost(entryCost, h.Values)
	}
	for _, e := range r.Except {
		n += listCost(entryCost, e.Methods)
		for _, p := range e.Paths {
			n += entryCost*int64(max(2, len(exceptSegments(p)))) + 2*textByteCost*int64(len(p))
		}
	}
	if r.Users == nil {
		return n
	}
	if r.Users.MaxAge > 0 {
		n += 2 * conditionCost
	}
	for i, c := range r.Users.Claims {
		n += int64(min(i, 1))*conditionCost + int64(len(claimValues(c.Kind, "")))*listCost(valueCost, c.Values)
	}
	return n
}

// claimCopies returns how often a leaf repeats the rule's conditions.
func (r *Rule) claimCopies() int64 {
	n := int64(1)
	for _, k := range r.claimKeys() {
		n *= int64(len(k.values))
	}
	return n
}

// leafCost returns the cost of a leaf that has only this rule.
func (r *Rule) leafCost() int64 { return r.claimCopies() * r.conditionsCost() }

// treeCost returns the cost of a path's entries in a path tree, given the cost of the matcher that follows each of them, and the
// number of that matcher's actions.
func (p Path) treeCost(below, actions int64) int64 {
	entries, lookup := int64(1), int64(0)
	if p.Kind == Rest || strings.HasSuffix(p.Value, "/**") {
		entries = 2
	}
	if p.Kind == UserPattern {
		below += actions * 3 * conditionCost
	}
	if segments := int64(strings.Count(p.Value, "/")); p.Kind != Exact && p.Kind != Rest {
		if lookup = segments * (entryCost + mapCost); segments > maxNestedSegments {
			below += actions * segments * entryCost
		}
	}
	return lookup + entries*(entryCost+textByteCost*int64(len(p.Value))+below)
}

// pathsCost returns the cost of the path tree for the result of onlyPaths.
func (r *Rule) pathsCost() (n int64) {
	for _, p := range r.Paths {
		n += p.treeCost(0, 1)
	}
	return n
}

// nestedCost returns the cost of the path tree in which the rule's methods and conditions follow each path.
func (r *Rule) nestedCost() (n int64) {
	below, actions := r.leafCost(), r.claimCopies()
	if r.Methods != nil {
		below, actions = mapCost+listCost(entryCost+below, r.Methods), actions*int64(len(r.Methods))
	}
	if r.Paths == nil {
		return below
	}
	for _, p := range r.Paths {
		n += p.treeCost(below, actions)
	}
	return n
}

// flatCost returns the cost of the rule's part of oversizedRules.
func (r *Rule) flatCost() int64 {
	return conditionCost + listCost(entryCost, r.Methods) + r.conditionsCost() + r.pathsCost()
}

// oversized reports whether the path tree would repeat the rule's methods and conditions too often.
func (r *Rule) oversized() bool {
	nested := r.nestedCost()
	return nested > maxRepeatedCost && nested > r.flatCost()
}

// costPerCaller returns the cost of the rule's part of one caller's matcher.
func (r *Rule) costPerCaller() int64 {
	if r.oversized() {
		return callerCost + r.flatCost()
	}
	return callerCost + r.nestedCost()
}

// callerCount returns the number of map entries for a set of callers.
func (c *Config) callerCount(callers Callers) int64 {
	n := len(callers.IDs) + len(callers.Prefixes) + len(callers.Domains)
	if callers.Any {
		n += 1 + len(c.Aliases)
	}
	return int64(n)
}

// callerCost is the cost of a caller's entries in a port's policy and gate.
const callerCost = 2*entryCost + 2*mapCost

// connectionCost returns the cost of a rule in the result of connectionMatcher.
func (c *Config) connectionCost(r *Rule) int64 {
	return c.callerCount(r.Callers) * (callerCost + r.leafCost())
}

// requestCosts reports the cost of each rule in the result of requestMatcher. The last parameter is false for the result of
// externalRules, which has no groups.
func (c *Config) requestCosts(in *Inbound, rules []Rule, grouped bool, report func(grant string, cost int64)) {
	shares := map[*Rule]int64{} // each grouped rule's share of its group's comparisons
	for _, upgrades := range [...]bool{false, true} {
		if grouped {
			groupShares(rules, upgrades, shares)
		}
	}
	slashes := in.EncodedSlashes && comparePaths(rules)
	for i := range rules {
		r := &rules[i]
		ungrouped := c.callerCount(r.Callers) * r.costPerCaller()
		n := ungrouped
		if share, is := shares[r]; is {
			n = share + c.connectionCost(r)
		}
		if slashes { // see matchEncodedAndDecoded
			n += conditionCost + 2*r.pathsCost() + ungrouped
		}
		report(r.Grant, n)
	}
	for _, r := range in.gatewayRules(rules) { // separateGateways and anyPathRules may each have a copy
		withPaths := r.costPerCaller()
		r.Paths = nil
		report(r.Grant, c.callerCount(r.Callers)*(withPaths+r.costPerCaller()))
	}
}

// groupShares adds the rules for upgrades, or the other rules, to the map if splitGroups puts them in a group.
func groupShares(rules []Rule, upgrades bool, shares map[*Rule]int64) {
	var list []*Rule
	entries := 0
	for i := range rules {
		if r := &rules[i]; (r.Upgrades != nil) == upgrades {
			list, entries = append(list, r), entries+(len(r.Callers.IDs)+len(r.Callers.Prefixes))*max(1, len(r.Paths))*max(1, len(r.Methods))
		}
	}
	if entries < minGroupSaving {
		return
	}
	for _, g := range worthwhileGroups(list) {
		for _, r := range g.rules {
			shares[r] = (r.pathsCost() + listCost(entryCost, r.Methods)) / int64(len(g.rules))
		}
	}
}

// protectionCost returns what a port's protected headers cost beyond those of any port.
func protectionCost(headers []string) (n int64) {
	const ordinary = 128 << 10
	for _, name := range headers {
		n += lookalikeCost(name)
	}
	return max(0, n-ordinary)
}

// lookalikeCost returns the cost of a header's part of the result of lookalikeHeaders.
func lookalikeCost(name string) int64 {
	separators := int64(strings.Count(name, "-") + strings.Count(name, "."))
	return exprByteCost * separators * (int64(len(name)) + int64(len(anySeparator))*separators)
}
