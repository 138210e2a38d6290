package importer_test

import (
	"cmp"
	"fmt"
	"net/netip"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/importer"
)

type istioPolicy struct {
	object
	Selector   struct{ MatchLabels map[string]string }
	TargetRef  *istioTarget
	TargetRefs []istioTarget
	Action     string
	Rules      []struct {
		From []struct{ Source map[string][]string }
		To   []struct{ Operation map[string][]string }
		When []struct {
			Key               string
			Values, NotValues []string
		}
	}
	Mtls          struct{ Mode string }
	PortLevelMtls map[string]struct{ Mode string }
	JwtRules      []struct {
		Issuer                                                   string
		Audiences, FromParams, FromCookies, SpaceDelimitedClaims []string
		FromHeaders                                              []struct{ Name, Prefix string }
	}
}

type istioTarget struct{ Kind, Name string }

// istioOriginal is the test oracle for Istio. It models a mesh with default settings whose external
// authorizers deny everything.
type istioOriginal struct {
	*world
	policies []istioPolicy
	patterns map[string]*regexp.Regexp
}

// istioRequest is a call as one proxy sees it.
type istioRequest struct {
	call
	policies []istioPolicy
	tcp      bool
	peer     bool // whether the proxy sees the caller's certificate
	user     *token
	words    []string
}

func readIstio(t *testing.T, w *world, _ importer.Options) original {
	o := &istioOriginal{world: w, patterns: map[string]*regexp.Regexp{}}
	for _, object := range w.objects {
		if dry, _ := strconv.ParseBool(object.Metadata.Annotations["istio.io/dry-run"]); strings.HasPrefix(object.APIVersion, "security.istio.io/") &&
			(!dry || object.Kind != "AuthorizationPolicy") {
			p := istioPolicy{object: object}
			if convert(t, object.raw["spec"], &p); p.TargetRef != nil {
				p.TargetRefs = append(p.TargetRefs, *p.TargetRef)
			}
			o.policies = append(o.policies, p)
		}
	}
	return o
}

func (o *istioOriginal) decide(c call) verdict {
	sidecar := istioRequest{call: c}
	for _, s := range o.services {
		for _, name := range s.protocols(c.to, c.port.GetPort()) {
			sidecar.tcp = sidecar.tcp || o.regexp(`(tcp|tls|https|mysql|mongo|redis)(-.*)?`).MatchString(name)
		}
	}
	waypoint := sidecar
	const inject = "sidecar.istio.io/inject"
	optsOut := cmp.Or(c.to.labels[inject], c.to.annotations[inject]) == "false" || o.namespaces[c.to.namespace]["istio-injection"] == "disabled"
	ambient := cmp.Or(c.to.labels["istio.io/dataplane-mode"], o.namespaces[c.to.namespace]["istio.io/dataplane-mode"]) == "ambient"
	for _, p := range o.policies {
		switch ns := p.Metadata.Namespace; {
		case p.TargetRefs != nil:
			if slices.ContainsFunc(p.TargetRefs, func(t istioTarget) bool { return o.isBehind(c, ns, t) }) {
				waypoint.policies = append(waypoint.policies, p)
			}
		case (ns == c.to.namespace || ns == "istio-system") && hasLabels(c.to.labels, p.Selector.MatchLabels):
			sidecar.policies = append(sidecar.policies, p)
		}
	}
	waypoint.peer, sidecar.peer = true, sidecar.mode() != "DISABLE"
	first, second := o.judge(waypoint), o.judge(sidecar)
	if optsOut && !ambient {
		second = max(second, allowedByDefault) // no proxy enforces the policies
	}
	if first == denied || second == denied {
		return denied
	}
	return max(first, second)
}

func (o *istioOriginal) isBehind(c call, ns string, t istioTarget) bool {
	waypoint := cmp.Or(c.to.labels["istio.io/use-waypoint"], o.namespaces[c.to.namespace]["istio.io/use-waypoint"])
	switch {
	case t.Kind == "GatewayClass":
		return waypoint != ""
	case ns != c.to.namespace:
		return false
	case t.Kind == "Gateway":
		return t.Name == waypoint || t.Name == c.to.labels["gateway.networking.k8s.io/gateway-name"]
	}
	for _, s := range o.services {
		if s.Name == t.Name && s.Namespace == ns {
			return t.Kind == "Service" && s.protocols(c.to, c.port.GetPort()) != nil
		}
	}
	return t.Kind == "Service" && c.to.labels["app"] == t.Name
}

// mode returns the mode of the most specific PeerAuthentication that sets one.
func (r istioRequest) mode() string {
	var port, workload, namespace, mesh string
	set := func(to *string, mode string) {
		if mode != "UNSET" {
			*to = cmp.Or(*to, mode)
		}
	}
	for _, p := range r.policies {
		switch own := p.Metadata.Namespace == r.to.namespace; {
		case len(p.Selector.MatchLabels) > 0 && own:
			set(&port, p.PortLevelMtls[fmt.Sprint(r.port.GetPort())].Mode)
			set(&workload, p.Mtls.Mode)
		case own:
			set(&namespace, p.Mtls.Mode)
		case len(p.Selector.MatchLabels) == 0:
			set(&mesh, p.Mtls.Mode)
		}
	}
	return cmp.Or(port, workload, namespace, mesh)
}

// authenticate identifies the user, and reports whether all JWTs that the proxy inspects are valid.
func (r *istioRequest) authenticate() bool {
	readsBearer := false
	_, query, _ := strings.Cut(r.path, "?")
	for _, p := range r.policies {
		for _, rule := range p.JwtRules {
			bearer, params := len(rule.FromHeaders)+len(rule.FromParams)+len(rule.FromCookies) == 0, rule.FromParams
			if bearer {
				params = []string{"access_token"}
			}
			elsewhere := slices.ContainsFunc(params, func(name string) bool { return strings.HasPrefix(query, name+"=") }) ||
				slices.ContainsFunc(rule.FromCookies, func(name string) bool { return strings.HasPrefix(r.headers["cookie"], name+"=") })
			for _, h := range rule.FromHeaders {
				bearer = bearer || strings.EqualFold(h.Name, "authorization") && h.Prefix == "Bearer "
				elsewhere = elsewhere || r.headers[strings.ToLower(h.Name)] != ""
			}
			if elsewhere && r.token == nil { // Istio's documentation does not define the behavior for requests with two tokens
				return false
			}
			readsBearer = readsBearer || bearer
			if t := r.token; bearer && t != nil && !t.forged && t.claims["iss"] == rule.Issuer && (len(rule.Audiences) == 0 || t.isFor(rule.Audiences)) {
				r.user, r.words = t, slices.Concat(r.words, rule.SpaceDelimitedClaims, []string{"scope", "permission"})
			}
		}
	}
	return !readsBearer || r.token == nil || r.user != nil
}

func (o *istioOriginal) judge(r istioRequest) verdict {
	if !r.tcp && !r.authenticate() {
		return denied
	}
	hasAllow, admitted := false, false
	for _, p := range r.policies {
		switch action := cmp.Or(p.Action, "ALLOW"); {
		case p.Kind != "AuthorizationPolicy" || action == "AUDIT":
		case action == "ALLOW":
			hasAllow, admitted = true, admitted || o.matches(r, p, true)
		case o.matches(r, p, false):
			return denied
		}
	}
	if !hasAllow {
		return allowedByDefault
	}
	return allowed * verdict(count(admitted))
}

func (o *istioOriginal) matches(r istioRequest, p istioPolicy, allows bool) bool {
	for _, rule := range p.Rules {
		skipped := false
		all := func(fields map[string][]string) bool {
			result := true
			for field, values := range fields {
				name, negated := strings.CutPrefix(field, "not")
				name = strings.ToLower(name[:1]) + name[1:]
				switch {
				case len(values) == 0:
				case r.tcp && o.regexp(`hosts|methods|paths|request.*`).MatchString(name):
					skipped = allows
				case negated == slices.ContainsFunc(values, func(v string) bool { return o.has(r, p, name, v) }):
					result = false
				}
			}
			return result
		}
		from, to, when := len(rule.From) == 0, len(rule.To) == 0, true
		for _, f := range rule.From {
			from = all(f.Source) || from
		}
		for _, t := range rule.To {
			to = all(t.Operation) || to
		}
		for _, c := range rule.When {
			when = all(map[string][]string{c.Key: c.Values, "not" + c.Key: c.NotValues}) && when
		}
		if from && to && when && !skipped {
			return true
		}
	}
	return false
}

func (o *istioOriginal) has(r istioRequest, p istioPolicy, attribute, value string) bool {
	anyOf := func(texts ...string) bool {
		return slices.ContainsFunc(texts, func(s string) bool { return o.glob(value, s) })
	}
	claim := func(path ...string) bool {
		if r.user == nil {
			return false
		}
		if s, ok := r.user.claims[path[0]].(string); ok && slices.Contains(r.words, path[0]) {
			return anyOf(strings.Fields(s)...)
		}
		return anyOf(r.user.values(path...)...)
	}
	switch m := bracketed.FindStringSubmatch(attribute); attribute {
	case "principals", "source.principal":
		return r.peer && anyOf("cluster.local/ns/"+r.from.namespace+"/sa/"+r.from.account)
	case "namespaces", "source.namespace":
		return r.peer && anyOf(r.from.namespace)
	case "serviceAccounts", "source.serviceAccount":
		return r.peer && (value == r.from.namespace+"/"+r.from.account || value == r.from.account && r.from.namespace == p.Metadata.Namespace)
	case "trustDomains", "source.trustDomain":
		return r.peer && anyOf("cluster.local")
	case "ipBlocks", "remoteIpBlocks", "source.ip", "remote.ip":
		block, err := netip.ParsePrefix(value)
		return value == r.source.String() || err == nil && block.Contains(r.source)
	case "ports", "destination.port":
		return value == fmt.Sprint(r.port.GetPort())
	case "hosts":
		return o.glob(strings.ToLower(value), r.callee.Name+"."+r.callee.Namespace+".svc.cluster.local")
	case "methods":
		return anyOf(r.method)
	case "paths":
		return o.hasPath(value, normalized(r.path))
	case "requestPrincipals", "request.auth.principal":
		return r.user != nil && r.user.claims["sub"] != nil && anyOf(fmt.Sprint(r.user.claims["iss"], "/", r.user.claims["sub"]))
	case "request.auth.audiences":
		return claim("aud")
	case "request.auth.presenter":
		return claim("azp")
	default:
		if m != nil && m[1] == "headers" {
			return anyOf(r.headers[strings.ToLower(m[2])])
		}
		return m != nil && claim(strings.Split(m[2], "][")...)
	}
}

func (o *istioOriginal) regexp(expression string) *regexp.Regexp {
	if o.patterns[expression] == nil {
		o.patterns[expression] = regexp.MustCompile("^(?:" + expression + ")$")
	}
	return o.patterns[expression]
}

func (o *istioOriginal) glob(pattern, s string) bool {
	switch {
	case pattern == "*":
		return s != ""
	case strings.HasPrefix(pattern, "*"):
		return o.regexp(".*" + regexp.QuoteMeta(pattern[1:])).MatchString(s)
	case strings.HasSuffix(pattern, "*"):
		return o.regexp(regexp.QuoteMeta(pattern[:len(pattern)-1]) + ".*").MatchString(s)
	}
	return s == pattern
}

func (o *istioOriginal) hasPath(pattern, path string) bool {
	if !strings.Contains(pattern, "{*") {
		return o.glob(pattern, path)
	}
	expression := strings.ReplaceAll(strings.ReplaceAll(regexp.QuoteMeta(pattern), `\{\*\*\}`, ".*"), `\{\*\}`, "[^/]+")
	return o.regexp(expression).MatchString(path)
}

var encoded = regexp.MustCompile(`%[0-9a-fA-F]{2}`)

// normalized returns a path after Envoy's normalize_path processing, which removes dot segments and decodes
// unreserved characters. It also removes the query string.
func normalized(raw string) string {
	raw, _, _ = strings.Cut(raw, "?")
	raw = encoded.ReplaceAllStringFunc(raw, func(s string) string {
		if c, _ := strconv.ParseUint(s[1:], 16, 8); plainPath.MatchString("/a"+string(rune(c))) && c != '/' || c == '~' {
			return string(rune(c))
		}
		return s
	})
	if strings.Contains(raw, "/../") {
		return path.Clean(raw)
	}
	return raw
}
