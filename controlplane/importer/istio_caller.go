package importer

import (
	"fmt"
	"path"
	"regexp"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/manual"
)

// localDomain is an alias for the mesh's own trust domain. Istio principals can use this alias regardless of
// the trust domain's actual name.
const localDomain = "cluster.local"

// callerValue is a value that a rule compares with the caller's identity.
type callerValue struct {
	attribute string
	*node
}

func (a *authorization) values() []callerValue {
	var out []callerValue
	for _, r := range a.rules {
		for _, t := range r.tests() {
			for _, v := range t.values {
				out = append(out, callerValue{t.attribute, v})
			}
		}
	}
	return out
}

var principalForm = regexp.MustCompile(`^[^/]+/ns/([^/*]+)/(?:sa/([^/*]+)$)?`)

// namedCaller returns the service account that v names without wildcards. If v names only a namespace, the
// Name field of the result is empty.
func namedCaller(v callerValue, own string) spec.Ref {
	switch m := principalForm.FindStringSubmatch(v.text()); {
	case v.attribute == attrNamespace:
		return spec.Ref{Namespace: v.text()}
	case v.attribute == attrAccount:
		if ns, name, ok := strings.Cut(v.text(), "/"); ok {
			return spec.Ref{Namespace: ns, Name: name}
		}
		return spec.Ref{Namespace: own, Name: v.text()}
	case v.attribute == attrPrincipal && m != nil:
		return spec.Ref{Namespace: m[1], Name: m[2]}
	}
	return spec.Ref{}
}

// caller returns the condition that the caller's identity matches a value.
func (is *istio) caller(v callerValue, own string, h hop) *cond {
	if h.anonymous {
		return never
	}
	c := is.identity(v, own)
	if h.via != nil {
		return c.bind(h.via)
	}
	return c
}

func (is *istio) identity(v callerValue, own string) *cond {
	text, named := v.text(), namedCaller(v, own)
	switch {
	case v.attribute == attrAccount && strings.Contains(text, "*"):
		return unknown(v.place(), fmt.Sprintf("requests that depend on the service account %q", text),
			"Istio does not allow wildcards in service accounts", "use principals instead")
	case v.attribute == attrAccount:
		return onCaller(func(from *pod) *cond { return constant(from.identity == named) }).limitedTo(is.index.named[named.Name])
	case v.attribute == attrNamespace:
		return is.inNamespace(v.node)
	case v.attribute == attrDomain:
		return is.inDomain(istioMatch(text), slices.Contains(is.TrustDomains, text), v.node)
	}
	// A principal consists of a trust domain and a path, so derive a separate pattern for each of the two
	// parts.
	m := istioMatch(text)
	domain, rest, found := strings.Cut(m.text, "/")
	switch {
	case m.kind == present:
		return always
	case m.kind == suffix && (named.Name == "" || domain == ""):
		return is.hasPath(m, named, v.node)
	case !found && m.kind == exact:
		return never
	case !found:
		return is.inDomain(m, false, v.node)
	}
	alias := strings.Count(text, "/") == 4 && (domain == localDomain || slices.Contains(is.TrustDomains, domain))
	domainMatch, pathMatch := match{exact, domain}, match{m.kind, "/" + rest}
	if m.kind == suffix {
		domainMatch.kind = suffix
	}
	return allOf(is.hasPath(pathMatch, named, v.node), is.inDomain(domainMatch, alias, v.node))
}

// inDomain returns the condition that pattern m matches the trust domain of the callers. If m does not match
// the known trust domains, the result is unknown instead of false, because m could still match a trust domain
// alias that the user did not pass to --trust-domain.
func (is *istio) inDomain(m match, alias bool, n *node) *cond {
	if alias || !slices.ContainsFunc(is.TrustDomains, func(d string) bool { return !m.matches(d) }) {
		return always
	}
	return unknown(n.place(), fmt.Sprintf("requests that depend on %q", n.text()), "the value may refer to another trust domain",
		"if the value refers to Istio's own trust domain or an alias, pass that name "+
			"to --trust-domain; otherwise, see "+manual.URL("docs/guides/spire.md#federate-with-another-mesh"))
}

// hasPath returns the condition that m matches the path of the caller's identity, /ns/NAMESPACE/sa/ACCOUNT.
//
// The caller may be a placeholder for workloads that will be added in the future. The import creates a
// separate caller for each service account or namespace that a policy names literally. A pattern that names a
// service account therefore never matches a placeholder, and a pattern that names a namespace can match only
// that namespace's placeholder.
func (is *istio) hasPath(m match, named spec.Ref, n *node) *cond {
	future := futureCallers(n)
	c := onCaller(func(from *pod) *cond {
		start := "/ns/" + from.namespace + "/sa/"
		if from.namespace == "" {
			start = "/ns/"
		}
		switch {
		case !from.isStranger():
			return constant(m.matches(start + from.identity.Name))
		case m.kind == prefix && strings.HasPrefix(start, m.text):
			return always
		case m.kind == exact, named.Name != "", named.Namespace != "" && named.Namespace != from.namespace:
			return never
		case m.kind == prefix && !strings.HasPrefix(m.text, start):
			return never
		}
		return future
	})
	switch namespace := "/ns/" + named.Namespace + "/"; {
	case named.Name != "" && m.kind != prefix && m.text == namespace+"sa/"+named.Name:
		return c.limitedTo(is.index.named[named.Name])
	case named.Namespace != "" && m.kind == prefix && strings.HasPrefix(m.text, namespace):
		return c.limitedTo(is.index.inNamespace[named.Namespace])
	}
	return c
}

// inNamespace returns the condition that the caller's namespace matches.
func (is *istio) inNamespace(n *node) *cond {
	text, future := n.text(), futureCallers(n)
	m := istioMatch(text)
	doubt := unknown(n.place(), fmt.Sprintf("requests that depend on the namespace %q", text),
		"Istio's documentation and its proxies interpret this wildcard differently", "list the namespaces explicitly")
	c := onCaller(func(from *pod) *cond {
		switch wild := strings.Contains(text, "*"); {
		case m.kind == present:
			return always
		case !wild:
			return constant(from.namespace == text)
		case from.namespace == "":
			return future
		}
		// Istio's proxies accept * at any position in a namespace pattern. They match the pattern within the
		// caller's identity, .../ns/NAMESPACE/sa/ACCOUNT, so a * can reach past the namespace into "/sa". If
		// the proxies' result differs from the result of pattern m, treat the result as unknown.
		plain, _ := path.Match(text, from.namespace)
		reaching, _ := path.Match(text, from.namespace+"+sa")
		if m.matches(from.namespace) != (plain || reaching) {
			return doubt
		}
		return constant(plain)
	})
	if strings.Contains(text, "*") {
		return c
	}
	return c.limitedTo(is.index.inNamespace[text])
}

func futureCallers(n *node) *cond {
	return unknown(n.place(), fmt.Sprintf("calls from future workloads that match the pattern %q", n.text()),
		"grants list callers by name and do not support patterns",
		"add new callers to the grants as needed")
}
