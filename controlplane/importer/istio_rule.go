package importer

import (
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/internal/manual"
)

// These constants name the request attributes that an Istio rule can test. Most are the keys that Istio uses
// in a rule's `when` conditions. Some attributes, such as the method, can be tested only in a rule's
// `operation` field and have no such key, so the importer gives them names in the same style.
const (
	attrPrincipal = "source.principal"
	attrNamespace = "source.namespace"
	attrAccount   = "source.serviceAccount"
	attrDomain    = "source.trustDomain"
	attrSource    = "source.ip"
	attrRemote    = "remote.ip"
	attrUser      = "request.auth.principal"
	attrPort      = "destination.port"
	attrHost      = "request.:host"
	attrMethod    = "request.:method"
	attrPath      = "request.:path"
)

// The fields of Istio sources and operations, each paired with its attribute. Every field also has a negated
// form, such as notPaths.
var (
	sourceFields = [][2]string{
		{"principals", attrPrincipal},
		{"namespaces", attrNamespace},
		{"serviceAccounts", attrAccount},
		{"trustDomains", attrDomain},
		{"ipBlocks", attrSource},
		{"remoteIpBlocks", attrRemote},
		{"requestPrincipals", attrUser},
	}
	operationFields = [][2]string{{"ports", attrPort}, {"hosts", attrHost}, {"methods", attrMethod}, {"paths", attrPath}}
)

// istioRule is a rule of an AuthorizationPolicy. The outer list holds the rule's parts: `from`, `to`, and
// each item of `when`. Each part is a list of alternatives, and each alternative is a list of tests. The rule
// matches if every part has an alternative whose tests all pass.
type istioRule [][][]test

// A test compares a request attribute with a list of values. It passes if the attribute has one of the
// values. A negated test passes if the attribute has none of the values.
type test struct {
	attribute string
	values    []*node
	negated   bool
	condition bool  // whether the test is an item of `when`
	unread    *cond // if non-nil, replaces a test that could not be parsed
}

func readIstioRule(n *node) istioRule {
	if c := n.unreadable("from", "to", "when"); c != nil {
		return istioRule{{{{unread: c}}}}
	}
	var rule istioRule
	if from := n.get("from"); from != nil {
		rule = append(rule, readAlternatives(from, "source", sourceFields))
	}
	if to := n.get("to"); to != nil {
		rule = append(rule, readAlternatives(to, "operation", operationFields))
	}
	for _, c := range n.get("when").list() {
		tests := readTests(c, c.get("key").text(), "values", "notValues")
		for i := range tests {
			tests[i].condition = true
		}
		if slices.Contains([]string{attrHost, attrMethod, attrPath}, c.get("key").text()) {
			tests = nil // these attribute names are not valid condition keys in Istio
		}
		rule = append(rule, [][]test{orUnread(tests, c, c.unreadable("key", "values", "notValues"))})
	}
	return rule
}

func readAlternatives(list *node, key string, fields [][2]string) [][]test {
	var out [][]test
	for _, item := range list.list() {
		n, unread := item.get(key), item.unreadable(key)
		var tests []test
		var known []string
		for _, f := range fields {
			negation := "not" + strings.ToUpper(f[0][:1]) + f[0][1:]
			tests, known = append(tests, readTests(n, f[1], f[0], negation)...), append(known, f[0], negation)
		}
		if unread == nil {
			unread = n.unreadable(known...)
		}
		out = append(out, orUnread(tests, item, unread))
	}
	if out == nil {
		return [][]test{orUnread(nil, list, nil)}
	}
	return out
}

func readTests(n *node, attribute, positive, negative string) []test {
	var tests []test
	for _, field := range []string{positive, negative} {
		if n.get(field).texts() != nil {
			tests = append(tests, test{attribute: attribute, values: n.get(field).list(), negated: field == negative})
		}
	}
	return tests
}

// orUnread returns the tests that were parsed from rule entry n, provided that the entry was fully
// understood. If the entry is empty or has an unknown field, the import cannot tell which requests it
// matches, so orUnread returns a single test whose result is unknown.
func orUnread(tests []test, n *node, unread *cond) []test {
	if unread == nil && tests == nil {
		unread = unknown(n.place(), "requests that depend on this entry of "+n.name, "the entry is empty, which Istio rejects", "complete the entry, or remove it")
	}
	if unread != nil {
		return []test{{unread: unread}}
	}
	return tests
}

func (r istioRule) tests() []test { return slices.Concat(slices.Concat(r...)...) }

// The wanted method returns the ports that the rule lists. If the rule lists none, it returns a zero port,
// which means any port.
func (r istioRule) wanted() []port {
	var out []port
	for _, t := range r.tests() {
		for _, v := range t.values {
			if number, ok := parsePort(v.text()); ok && t.attribute == attrPort && !t.negated {
				out = append(out, port{number: number})
			}
		}
	}
	if out == nil {
		return []port{{}}
	}
	return out
}

func (t test) needsHTTP() bool { return strings.HasPrefix(t.attribute, "request.") }

// The matches method returns the condition under which an Istio rule matches a request. A rule may test HTTP
// attributes, which are unavailable if the proxy sees only connections or if the connection is not HTTP. When
// those attributes are unavailable, Istio skips such a rule entirely if its action is ALLOW. For any other
// action, Istio skips only the rule's HTTP tests.
func (is *istio) matches(a *authorization, r istioRule, h hop) *cond {
	parts := each(r, func(part [][]test) *cond {
		return anyOf(each(part, func(tests []test) *cond {
			return allOf(each(tests, func(t test) *cond { return is.passes(a, t, h) })...)
		})...)
	})
	if a.action == "ALLOW" {
		parts = append(parts, each(r.tests(), h.evaluates)...)
	}
	return allOf(parts...)
}

// evaluates returns the condition that a hop is able to evaluate a test.
func (h hop) evaluates(t test) *cond {
	switch {
	case h.ztunnel && (t.attribute == attrRemote || t.attribute == attrDomain || t.attribute == attrAccount && t.condition):
		return unknown(t.values[0].place(), "requests in ambient mode that depend on "+t.attribute,
			"ztunnel does not evaluate that attribute", "use principals or ipBlocks instead")
	case !t.needsHTTP():
		return always
	case h.opaque:
		return never
	}
	return h.to.workload.carriesHTTP(h.port)
}

func (is *istio) passes(a *authorization, t test, h hop) *cond {
	evaluated := h.evaluates(t)
	switch {
	case t.unread != nil:
		return t.unread
	case evaluated == never:
		return always
	}
	c := anyOf(each(t.values, func(v *node) *cond { return is.hasValue(a, t.attribute, v, h) })...)
	if t.negated {
		c = not(c)
	}
	if a.action == "ALLOW" {
		return c
	}
	return anyOf(c, not(evaluated))
}

// istioMatch parses an Istio string match. The value may contain "*" on its own, at the start, or at the end.
func istioMatch(value string) match {
	switch {
	case value == "*":
		return match{kind: present}
	case strings.HasPrefix(value, "*"):
		return match{suffix, value[1:]}
	case strings.HasSuffix(value, "*"):
		return match{prefix, value[:len(value)-1]}
	}
	return match{exact, value}
}

var headerAttribute = regexp.MustCompile(`^request\.headers\[([^\[\]]+)\]$`)

// hasValue returns the condition that an attribute matches one value.
func (is *istio) hasValue(a *authorization, attribute string, v *node, h hop) *cond {
	m := istioMatch(v.text())
	lost := func(what, why, fix string) *cond {
		return unknown(v.place(), "requests that depend on "+what, why, fix)
	}
	switch header := headerAttribute.FindStringSubmatch(attribute); {
	case v.text() == "":
		return lost("an empty value", "Istio rejects empty values", "remove the value")
	case slices.Contains([]string{attrPrincipal, attrNamespace, attrAccount, attrDomain}, attribute):
		return is.caller(callerValue{attribute, v}, a.namespace, h)
	case attribute == attrSource && h.via != nil:
		return lost(fmt.Sprintf("the address %q", v.text()), "the pod sees the waypoint's address instead of the caller's address",
			"move the condition to a policy that uses targetRefs")
	case attribute == attrSource:
		return source(v)
	case attribute == attrPort:
		return is.port(v, h)
	case attribute == attrMethod:
		return method(m, v.place())
	case attribute == attrPath:
		return istioPath(v)
	case attribute == attrHost && m.kind == present:
		return always
	case attribute == attrHost:
		return overHTTP(lost(fmt.Sprintf("the host %q", v.text()), "the importer does not convert host conditions, because callers in ztmesh may use other names for the same service",
			"remove the condition and import again; then list the hosts in the port's `hosts` field, or test `request.host` in the grant's `cel` condition"))
	case header != nil && is.setsHeader(header[1], h):
		return overHTTP(lost(fmt.Sprintf("the header %q", header[1]), "Istio fills that header with data from the JWT",
			"match on request.auth.claims instead, and import again"))
	case header != nil:
		return is.header(header[1], m, v.place())
	case strings.HasPrefix(attribute, "request.auth."):
		return is.tokenValue(attribute, v, h)
	case attribute == attrRemote:
		return lost(fmt.Sprintf("the original client address %q", v.text()), "ztmesh never reads X-Forwarded-For",
			"check the address in your gateway, or use sourceCIDRs to match the direct peer")
	}
	return lost(fmt.Sprintf("%q", attribute), "grants do not support this condition", "check the spelling; "+manual.URL("docs/reference/import-rules.md")+" lists the supported conditions")
}

func (is *istio) port(v *node, h hop) *cond {
	number, ok := parsePort(v.text())
	if !ok {
		return unknown(v.place(), fmt.Sprintf("requests that depend on the port %q", v.text()),
			"the value is not a number from 1 to 65535", "use a valid port number")
	}
	if h.waypoint && number != h.port.number && slices.ContainsFunc(is.servicesOf(h.to), func(s *service) bool {
		return s.selects(h.to) != no && slices.ContainsFunc(s.ports, func(sp servicePort) bool { return sp.number == number && sp.targetIn(h.to) == h.port.number })
	}) {
		return unknown(v.place(), fmt.Sprintf("requests that depend on the port %d", number), "the number is a Service port, but policies match the target port on the Service's pods",
			fmt.Sprintf("use %d if the rule is meant for the target port", h.port.number))
	}
	return constant(number == h.port.number)
}

// istioPath returns the condition that the path matches. It assumes that {*} matches any segment, as Istio documents.
func istioPath(v *node) *cond {
	text := v.text()
	if !strings.Contains(text, "{*}") && !strings.Contains(text, "{**}") {
		return literalPath(istioMatch(text), v)
	}
	rest, absolute := strings.CutPrefix(text, "/")
	segments := strings.Split(rest, "/")
	for i, s := range segments {
		if s == "{*}" || s == "{**}" {
			segments[i] = s[1 : len(s)-1]
		} else if !absolute || strings.ContainsAny(s, "*{}") {
			return overHTTP(unknown(v.place(), fmt.Sprintf("requests that depend on the path %q", text), "Istio rejects this path template",
				"use {*} and {**} only as entire path segments"))
		}
	}
	return templatePath(segments, v)
}
