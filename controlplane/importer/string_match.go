package importer

import (
	"fmt"
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/manual"
)

// match is a string comparison, such as an exact or prefix match.
type match struct {
	kind matchKind
	text string
}

type matchKind int

const (
	exact matchKind = iota
	prefix
	suffix
	substring
	present
)

func (m match) matches(s string) bool {
	switch m.kind {
	case exact:
		return s == m.text
	case prefix:
		return strings.HasPrefix(s, m.text)
	case suffix:
		return strings.HasSuffix(s, m.text)
	case substring:
		return strings.Contains(s, m.text)
	}
	return s != ""
}

// expression returns a CEL expression that tests whether the named variable matches m. If the Boolean
// parameter is false, the expression is negated.
func (m match) expression(variable string, want bool) string {
	function, negation, operator := "", "!", " != "
	if want {
		negation, operator = "", " == "
	}
	switch m.kind {
	case prefix:
		function = "startsWith"
	case suffix:
		function = "endsWith"
	case substring:
		function = "contains"
	default:
		return variable + operator + strconv.Quote(m.text)
	}
	return fmt.Sprintf("%s%s.%s(%q)", negation, variable, function, m.text)
}

func expressing(alternatives ...string) requests {
	return meeting(clause{expressions: union(alternatives, nil)})
}

// compared returns the condition that a CEL variable matches m.
func compared(variable string, m match) *cond {
	return overHTTP(leaf(expressing(m.expression(variable, true)), expressing(m.expression(variable, false))))
}

var methodName = regexp.MustCompile(`^[A-Z][-A-Z]{0,31}$`)

// method returns the condition that the request method matches m.
func method(m match, at place) *cond {
	switch {
	case m.kind == present:
		return always
	case !methodName.MatchString(m.text):
		// The policy's method is not an uppercase HTTP method, so a grant cannot allow it. However, a grant
		// can still exclude the method with an except entry for its uppercase form, because except entries
		// ignore case.
		lost := unknown(at, fmt.Sprintf("requests that depend on the method %q", m.text), "the value is not an upper-case HTTP method", "check the spelling")
		if upper := strings.ToUpper(m.text); m.kind == exact && methodName.MatchString(upper) {
			return allOf(method(match{exact, upper}, at), lost)
		}
		return overHTTP(lost)
	case m.kind != exact:
		return compared("request.method", m)
	case m.text == "CONNECT" || m.text == "TRACE":
		return never // ztmesh always denies these methods
	}
	return overHTTP(leaf(having(byMethod, m.text), meeting(clause{methods: []string{m.text}})))
}

// header returns the condition that a header is present and matches m.
func (im *importer) header(name string, m match, at place) *cond {
	name = strings.ToLower(name)
	value, absent := fmt.Sprintf("request.headers[%q]", name), fmt.Sprintf("!(%q in request.headers)", name)
	err, checked := im.headers[name]
	if !checked {
		_, err = spec.ParseCEL(absent)
		im.headers[name] = err
	}
	switch {
	case err != nil:
		return overHTTP(unknown(at, fmt.Sprintf("requests that depend on the header %q", name), "grants cannot match on that header",
			"match on callers or users instead; "+manual.URL("docs/reference/kinds/grant.md")+" lists the unsupported headers"))
	case m.kind == present: // an empty header value is left undecided, because the products handle it differently than they document
		return overHTTP(leaf(expressing(value+` != ""`), expressing(absent)))
	case m.kind == exact:
		return overHTTP(leaf(having(dimension{field: headerField, name: name}, m.text), expressing(absent, m.expression(value, false))))
	}
	return overHTTP(leaf(expressing(m.expression(value, true)), expressing(absent, m.expression(value, false))))
}

// source returns the condition that the caller's address matches the IP address or CIDR range in n.
func source(n *node) *cond {
	p, err := netip.ParsePrefix(n.text())
	if addr, notOne := netip.ParseAddr(n.text()); notOne == nil {
		p, err = addr.Prefix(addr.BitLen())
	}
	if err != nil || p.Addr().Is4In6() {
		return unknown(n.place(), fmt.Sprintf("requests that depend on %q", n.text()),
			"the value is neither an IP address nor a CIDR range", "use a value such as 10.0.0.0/8")
	}
	return leaf(having(bySource, p.Masked().String()), having(bySource, outside(p.Masked())...))
}

// outside returns CIDR ranges that cover every IPv4 and IPv6 address that is not in p.
func outside(p netip.Prefix) []string {
	out := []string{"0.0.0.0/0"}
	if p.Addr().Is4() {
		out[0] = "::/0"
	}
	for bit := range p.Bits() {
		sibling := slices.Clone(p.Addr().AsSlice())
		sibling[bit/8] ^= 0x80 >> (bit % 8)
		addr, _ := netip.AddrFromSlice(sibling)
		out = append(out, netip.PrefixFrom(addr, bit+1).Masked().String())
	}
	return out
}

func intersectRanges(a, b string) (string, bool) {
	x, y := netip.MustParsePrefix(a), netip.MustParsePrefix(b)
	if x.Bits() < y.Bits() {
		a = b
	}
	return a, x.Overlaps(y)
}
