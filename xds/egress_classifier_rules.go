package xds

import (
	"cmp"
	"maps"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"github.com/ztmesh/ztmesh/internal/net/wellknown"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// VerdictForbidden is the verdict about a call to a reserved address in the address range of an external service.
const VerdictForbidden = reason.ForbiddenAddress

// A selection is the classifier's decision about the connections to one destination. It travels as one filter state value.
type selection struct {
	verdict    string
	service    string
	action     string // the name of the equivalent RBAC action, which labels the traffic counts
	cluster    string
	idle       string // the idle timeout in milliseconds
	inspection inspection
	kind       string
}

// The positions of a selection's fields in the result of String.
const (
	verdictField = iota
	serviceField
	actionField
	clusterField
	idleField
	inspectionField
	kindField
)

// The kinds of selection.
const (
	kindHTTP    = "http"    // a host of an HTTP service, whose plain requests are authorized one by one
	kindTCP     = "tcp"     // a host of a TCP service
	kindAddress = "address" // an address range
	kindOther   = "other"   // no external service
)

func (s selection) String() string {
	return strings.Join([]string{s.verdict, s.service, s.action, s.cluster, s.idle, string(s.inspection), s.kind}, "|")
}

// selected returns the CEL expression for one field of the current selection.
func selected(field int) string { return fieldOf(selectionKey, field) }

// fieldOf returns the CEL expression for one field of the selection in a filter state key.
func fieldOf(key string, field int) string {
	return stateText(key) + ".split('|')[" + strconv.Itoa(field) + "]"
}

// deny returns a copy of s that denies connections with the given verdict.
func (s selection) deny(verdict string) selection {
	return selection{verdict: verdict, service: s.service, action: verdict, kind: s.kind}
}

// The selections of a connection that belongs to no external service.
var (
	passOther   = selection{verdict: VerdictPassed, cluster: passCluster, kind: kindOther}
	refuseOther = selection{verdict: VerdictRefused, kind: kindOther}
)

// classifierRule is one host entry and port of an external service.
type classifierRule struct {
	*Egress
	host    string // an entry of Egress.Hosts, or "" for a service that has addresses
	port    uint32 // one of the service's ports, or defaultHTTPPort
	granted bool   // the service is in Config.Egress
}

// serverFirst reports whether the server sends data first on the rule's port. A service can have ports of both kinds.
// In a host's port ranges, either side may send first, as on the data connections of FTP. See also clientFirstRanges.
func (r classifierRule) serverFirst() bool {
	return r.ServerFirst || r.Protocol == TCP && wellknown.ServerFirst(r.port) || r.host != "" && r.PortRanges.Contains(r.port)
}

// selection returns the decision about the connections that r matches.
func (r classifierRule) selection(c *Config) selection {
	s := selection{verdict: VerdictGrant, service: r.Service, action: reason.ByGrant(r.ConnectionGrant), inspection: inspectNothing, kind: kindTCP}
	if r.host == "" {
		s.kind = kindAddress
	} else if r.Protocol != TCP {
		s.kind = kindHTTP
	}
	switch block, blocked := r.blockedBy(c); {
	case !r.granted:
		s = s.deny(VerdictNoGrant)
		s.action = ActionDefault
		return s
	case r.ExplicitOnly:
		return s.deny(VerdictNotAccepted)
	case blocked:
		s = s.deny(VerdictBlock)
		s.action = reason.ByBlock(block)
		return s
	case s.kind == kindHTTP && (!r.allowsConnections() || !r.hasPort(r.port)):
		s = s.deny(VerdictNotInspectable)
		s.inspection = inspectWeb
		return s
	case s.kind == kindHTTP:
		s.inspection = inspectWeb
	case s.kind == kindTCP && r.Passthrough && !r.serverFirst():
		s.inspection = inspectTLS
	}
	s.cluster = r.connectionCluster(r.host, r.port)
	if r.IdleTimeout > 0 {
		s.idle = strconv.FormatInt(max(r.IdleTimeout.Milliseconds(), 1), 10)
	}
	return s
}

// allowsConnections reports whether the workload's grants allow connections that the proxy cannot inspect.
func (e *Egress) allowsConnections() bool {
	return e.Protocol == TCP || e.Passthrough && e.ConnectionGrant != ""
}

// serviceRules returns a rule without a host or port for each external service, in ascending order of precedence. A
// service with ExplicitOnly is omitted unless explicit is true.
func (c *Config) serviceRules(explicit bool) (out []classifierRule) {
	for i := range c.UngrantedEgress {
		out = append(out, classifierRule{Egress: &c.UngrantedEgress[i]})
	}
	for i := range c.Egress {
		if e := &c.Egress[i]; explicit || !e.ExplicitOnly {
			out = append(out, classifierRule{Egress: e, granted: true})
		}
	}
	return out
}

// hostRules holds the rules for hosts, by host entry.
type hostRules map[string]portRules

// portRules holds the rules of one host entry. A listed port takes precedence over the ranges.
type portRules struct {
	listed map[uint32]classifierRule
	ranges []classifierRule // one rule for all PortRanges of each service, with the lowest of those ports
}

// of returns the rules of a host entry, which it adds if necessary.
func (h hostRules) of(host string) portRules {
	if h[host].listed == nil {
		h[host] = portRules{listed: map[uint32]classifierRule{}}
	}
	return h[host]
}

// newHostRules returns the rules for the hosts of the given services. The hosts of an HTTP service also have a rule for
// defaultHTTPPort, unless another service lists that port.
func newHostRules(services []classifierRule) hostRules {
	out := hostRules{}
	for _, r := range services {
		for _, r.host = range r.Hosts {
			rules := out.of(r.host)
			for _, r.port = range r.ports() {
				rules.listed[r.port] = r
			}
			if r.hasPortRanges() {
				r.port = uint32(r.PortRanges[0].First)
				rules.ranges = append(rules.ranges, r)
				out[r.host] = rules
			}
			other, taken := rules.listed[defaultHTTPPort]
			if r.PortRanges.Contains(defaultHTTPPort) || r.Protocol != TCP && (!taken || !other.hasPort(defaultHTTPPort)) {
				r.port = defaultHTTPPort
				rules.listed[r.port] = r
			}
		}
	}
	return out
}

// interceptedRules returns the rules for the hosts of intercepted calls.
func (b *builder) interceptedRules() hostRules {
	switch {
	case !b.classifiesEgress():
		return nil
	case b.refusesOthers():
		return b.c.refusingRules()
	}
	return newHostRules(b.c.serviceRules(false))
}

// refusingRules returns the rules for the hosts of calls that are denied unless a rule allows them.
//
// Another namespace must not be able to take over or stop a call by granting a service that the workload has not
// accepted. Such a service therefore has rules only for calls that would be denied anyway, where it explains the denial.
func (c *Config) refusingRules() hostRules {
	out := newHostRules(c.serviceRules(false))
	all := newHostRules(c.serviceRules(true))
	for _, host := range all.hosts() {
		accepted, ranges := out.matching(host), out.matchingRanges(host)
		for port, r := range all[host].listed {
			_, inRange := ruleInRange(ranges, port)
			if _, ok := accepted[port]; !ok && !inRange && r.ExplicitOnly {
				out.of(host).listed[port] = r
			}
		}
	}
	return out
}

// refusesOthers reports whether the classifier denies the intercepted calls that match no external service.
func (b *builder) refusesOthers() bool {
	return b.c.Interception.RefuseOthers && (b.host.Pod || b.c.Interception.Mode == InterceptAll)
}

// hosts returns the host entries. Wildcards come first, and each precedes the longer wildcards.
func (h hostRules) hosts() []string {
	length := func(host string) int {
		if isWildcard(host) {
			return len(host)
		}
		return MaxName
	}
	return slices.SortedFunc(maps.Keys(h), func(a, b string) int { return cmp.Or(length(a)-length(b), strings.Compare(a, b)) })
}

// matching returns the rules that apply to a host entry, by port. They include the rules of the wildcards that cover
// the entry, for the ports that no more specific entry has. An HTTP service that lists defaultHTTPPort precedes one
// that does not. The result has only the ports that some entry lists; see matchingRanges.
func (h hostRules) matching(host string) map[uint32]classifierRule {
	out := map[uint32]classifierRule{}
	var ranges []classifierRule // of the more specific entries
	add := func(entry string) {
		for port, r := range h[entry].listed {
			if specific, ok := ruleInRange(ranges, port); ok {
				r = specific
			}
			if other, ok := out[port]; !ok || !other.hasPort(port) && r.hasPort(port) && r.Protocol != TCP && !r.ExplicitOnly {
				out[port] = r
			}
		}
		ranges = append(ranges, h[entry].ranges...)
	}
	add(host)
	for i := range host {
		if host[i] == '.' {
			add("*" + host[i:])
		}
	}
	return out
}

// addressRule is a set of address ranges of one size. Its classifierRule has no port.
type addressRule struct {
	classifierRule
	ranges    []netip.Prefix
	forbidden bool
}

// selection returns the decision about the connections to one of the service's ports.
func (r addressRule) selection(c *Config, port uint32) selection {
	r.port = port
	s := r.classifierRule.selection(c)
	if r.forbidden {
		return s.deny(VerdictForbidden)
	}
	return s
}

// mappedAddresses is the range of IPv4-mapped IPv6 addresses, which would let an IPv6 range reach any IPv4 address.
var mappedAddresses = netip.MustParsePrefix("::ffff:0:0/96")

// addressRules returns the rules for the address ranges of external services. The last rule that matches applies, so
// a smaller range takes precedence.
func (c *Config) addressRules() (out []addressRule) {
	forbidden := prefixesOf(c.ForbiddenAddresses)
	var listed []addressRule
	for _, r := range c.serviceRules(false) {
		bySize := map[int][]netip.Prefix{}
		for _, p := range prefixesOf(r.Addresses) {
			bySize[p.Bits()] = append(bySize[p.Bits()], p)
		}
		for _, ranges := range bySize {
			listed = append(listed, addressRule{classifierRule: r, ranges: ranges})
		}
	}
	slices.SortStableFunc(listed, func(a, b addressRule) int { return a.ranges[0].Bits() - b.ranges[0].Bits() })
	for _, r := range listed {
		out = append(out, r)
		if !r.granted {
			continue
		}
		add := func(ranges []netip.Prefix, forbidden bool) {
			for _, p := range ranges {
				out = append(out, addressRule{r.classifierRule, []netip.Prefix{p}, forbidden})
			}
		}
		reserved := overlaps(r.ranges, forbidden)
		add(reserved, true)
		add(overlaps(reserved, prefixesOf(r.AllowedAddresses)), false)
		add(overlaps(r.ranges, []netip.Prefix{mappedAddresses}), true)
	}
	return out
}

// prefixesOf parses CIDR ranges, and omits the invalid ones.
func prefixesOf(cidrs []string) (out []netip.Prefix) {
	for _, cidr := range cidrs {
		if p, err := netip.ParsePrefix(cidr); err == nil {
			out = append(out, p.Masked())
		}
	}
	return out
}

// overlaps returns the ranges that two lists have in common.
func overlaps(a, b []netip.Prefix) (out []netip.Prefix) {
	for _, p := range a {
		for _, q := range b {
			switch {
			case !p.Overlaps(q):
			case p.Bits() > q.Bits():
				out = append(out, p)
			default:
				out = append(out, q)
			}
		}
	}
	return out
}
