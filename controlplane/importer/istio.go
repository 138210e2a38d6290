package importer

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/internal/manual"
)

const istioGroup = "security.istio.io"

// istio imports AuthorizationPolicies and the authentication policies that they depend on. A request must
// pass the policies of the callee's waypoint proxy, if it uses one, and the policies of the callee's pod.
// Policies attach to a waypoint through their targetRefs field, and to a pod through their selector field.
type istio struct {
	*importer
	authorizations     []*authorization
	peers              []*peerAuthentication
	scopes             []*scope
	authorizationIndex selectorIndex[*authorization]
	peerIndex          selectorIndex[*peerAuthentication]
	tokenIndex         selectorIndex[*requestAuthentication]
	optIn              bool // whether any Namespace in the input has a label that adds it to the mesh
}

type authorization struct {
	*scope
	action string
	rules  []istioRule
}

// hop is one proxy that authorizes a request on its way to a pod.
type hop struct {
	to        *pod
	port      port
	waypoint  bool
	opaque    bool // the proxy sees only connections, not requests
	ztunnel   bool // the proxy is the per-node proxy of ambient mode
	bypass    bool // the hop applies only to callers that bypass waypoints
	anonymous bool // callers have no identity at this hop
	via       *pod // the waypoint that the proxy sees instead of the caller, or nil
	issuers   []issuer
}

func (is *istio) read(d *document) bool {
	reader := map[string]func(*document, *node){
		"AuthorizationPolicy": is.readAuthorization, "PeerAuthentication": is.readPeerAuthentication, "RequestAuthentication": is.readRequestAuthentication,
	}[d.kind]
	if d.group == "networking.istio.io" && d.kind == "DestinationRule" {
		is.noteDisabledTLS(d)
	}
	if d.group != istioGroup || reader == nil {
		return false
	}
	if s := d.policySpec(); is.addPolicy(d, s, strconv.FormatBool(isDryRun(d))) {
		reader(d, s)
		is.noteRevision(d)
	}
	return true
}

// isDryRun reports whether a policy has the dry-run annotation. As in Istio, a value that is not a boolean
// leaves the policy active.
func isDryRun(d *document) bool {
	return isTrue(d.root.get("metadata", "annotations", "istio.io/dry-run").text())
}

func (is *istio) readAuthorization(d *document, s *node) {
	s.requireKnown("selector", "targetRef", "targetRefs", "action", "provider", "rules")
	a := &authorization{action: cmp.Or(s.get("action").text(), "ALLOW")}
	switch {
	case !slices.Contains([]string{"ALLOW", "DENY", "CUSTOM", "AUDIT"}, a.action):
		s.get("action").mistake("use ALLOW, DENY, CUSTOM, or AUDIT", "unknown action %q", a.action)
	case s.get("provider") != nil && a.action != "CUSTOM":
		s.get("provider").mistake("set action: CUSTOM", "Istio does not allow a provider with the action %s", a.action)
	case a.action == "AUDIT":
		is.note(d.root.place(), Differs, d.label+" has no equivalent in the spec", "AUDIT policies neither allow nor deny requests",
			"run \"ztctl decisions\" to see the requests that proxies record")
	case isDryRun(d):
		is.note(d.root.place(), Differs, d.label+" has no equivalent in the spec", "dry-run policies neither allow nor deny requests",
			"remove the annotation, import again, and try the result with \"ztctl apply --shadow\"")
	default:
		a.scope = is.readScope(d, s)
		for _, n := range s.get("rules").list() {
			a.rules = append(a.rules, readIstioRule(n))
		}
		is.authorizations = append(is.authorizations, a)
		is.authorizationIndex.add(a.reach(), a.selector, a)
	}
}

// finishReading adds a note for each policy that looks mesh-wide but is outside Istio's root namespace. Such
// a policy applies only to its own namespace.
func (is *istio) finishReading() {
	for _, s := range is.scopes {
		if s.namespace != is.RootNamespace && strings.Contains(s.namespace, "istio") && len(s.selector) == 0 && s.targets == nil {
			is.note(s.root.place(), Assumed, s.label+" applies only to its own namespace", "the root namespace is "+is.RootNamespace,
				"use --root-namespace to set a different root namespace")
		}
	}
}

func (is *istio) addWorkloads() {
	is.groupPods()
	var namespaces []sighting
	for _, a := range is.authorizations {
		for _, value := range a.values() {
			switch caller := namedCaller(value, a.namespace); {
			case !names.Label(caller.Namespace):
			case names.Host(caller.Name):
				is.inferAccount(value.place(), caller)
			default:
				is.mention(caller.Namespace)
				namespaces = append(namespaces, sighting{at: value.place(), namespace: caller.Namespace})
			}
		}
	}
	is.inferCallees()
	for _, s := range namespaces {
		is.inferPlaceholder(s.at, s.namespace, false)
	}
	is.findCallees()
	is.completePorts(is.portsOf)
	is.notePlaintext()
	is.findMembers()
}

// inferCallees adds the workloads that policies apply to but that are missing from the input.
func (is *istio) inferCallees() {
	var sightings []sighting
	for _, s := range is.scopes {
		if s.namespace != is.RootNamespace || len(is.pods) == 0 || !is.selectsAny(s) {
			sightings = append(sightings, sighting{s.root.place(), s.namespace, s.selector})
		}
		for _, t := range s.targets {
			if ref := (spec.Ref{Namespace: s.namespace, Name: t.name}); t.kind == "Service" && is.serviceNamed[ref] == nil && !is.namespaces[s.namespace].described {
				is.addService(&service{at: t.at, ref: ref, selector: selectorOf(map[string]string{nameLabels[0]: t.name})})
			}
		}
	}
	is.inferPods(sightings)
	for _, s := range is.scopes {
		described := func(p *pod) bool { return is.namespaces[p.namespace].described }
		if len(s.selector) == 0 && s.targets == nil && (s.namespace != is.RootNamespace || !slices.ContainsFunc(is.pods, described)) {
			is.inferPlaceholder(s.root.place(), s.namespace, s.kind == "AuthorizationPolicy")
		}
	}
}

// findCallees records the ports on which policies expect each workload to be called. It adds a note for each
// policy that does not apply to any workload.
func (is *istio) findCallees() {
	used := map[*authorization]bool{}
	for _, to := range is.pods {
		for _, a := range is.authorizationsOf(to) {
			applies := is.applies(a.scope, to, port{})
			if used[a] = used[a] || applies != no; applies != yes {
				continue
			}
			to.workload.called = to.workload.called || len(a.selector) > 0 || a.targets != nil
			for _, r := range a.rules {
				to.workload.want(r.wanted()...)
			}
		}
	}
	for _, a := range is.authorizations {
		if !used[a] {
			is.noteUnused(a.document)
		}
	}
}

// authorizationsOf returns the AuthorizationPolicies that may apply to a pod.
func (is *istio) authorizationsOf(to *pod) []*authorization {
	return is.authorizationIndex.lookup(to.labels, is.policyNamespaces(to)...)
}

func (is *istio) allows(to *pod, p port) *cond {
	var allowed, explicit []*cond
	hops := is.hops(to, p)
	if slices.ContainsFunc(hops, func(h hop) bool { return !h.waypoint }) { // otherwise, no proxy checks identities
		allowed = append(allowed, onCaller(is.hasIdentity))
	}
	for _, h := range hops {
		h.issuers = is.issuersAt(h)
		v := is.evaluate(h)
		if h.bypass {
			allowed = append(allowed, anyOf(v.allowed, onCaller(func(from *pod) *cond { return is.usesWaypoints(from, to) })))
			continue
		}
		allowed, explicit = append(allowed, v.allowed, is.tokenCheck(h)), append(explicit, v.explicit)
	}
	explicit = append(explicit, is.byDefault(to.workload, "Istio allows such calls only when no ALLOW policy applies"))
	return allOf(append(allowed, anyOf(explicit...))...)
}

// hops returns the proxies that a request passes through. If a proxy's configuration is uncertain, the proxy
// appears once for each possible configuration.
func (is *istio) hops(to *pod, p port) []hop {
	// Istio still detects HTTP on a port that Services declare as TCP only for other pods of the workload.
	opaque := p.declared == protocolTCP && slices.ContainsFunc(is.portsOf(to), func(own port) bool {
		return own.number == p.number && own.declared == protocolTCP
	})
	hops := []hop{{to: to, port: p, waypoint: true, opaque: opaque}}
	if is.isAmbient(to) {
		direct := hop{to: to, port: p, opaque: true, ztunnel: true, bypass: true}
		for _, ref := range is.waypointsOf(to, p) {
			if ref == (spec.Ref{}) {
				direct.bypass = false
			} else {
				hops = append(hops, hop{to: to, port: p, opaque: true, ztunnel: true, via: &pod{namespace: ref.Namespace, identity: ref}})
			}
		}
		if hops = append(hops, direct); is.injection(to) != yes {
			return hops
		}
	}
	if is.skipsSidecar(to, p) {
		return hops
	}
	modes := is.mtlsModes(to, p)
	if !slices.Equal(modes, []string{"DISABLE"}) {
		hops = append(hops, hop{to: to, port: p, opaque: opaque})
	}
	if slices.Contains(modes, "DISABLE") {
		hops = append(hops, hop{to: to, port: p, opaque: opaque, anonymous: true})
	}
	return hops
}

// evaluate returns the verdict of the AuthorizationPolicies that apply at a hop.
func (is *istio) evaluate(h hop) verdict {
	var allowances []allowance
	var denials []*cond
	for _, a := range is.authorizationsOf(h.to) {
		applies := is.appliesAt(a.scope, h)
		if applies == never {
			continue
		}
		rules := each(a.rules, func(r istioRule) *cond { return is.matches(a, r, h) })
		switch matches := anyOf(rules...); a.action {
		case "ALLOW":
			for i := range rules {
				rules[i] = allOf(rules[i], origin(fmt.Sprintf("%s, rule %d", a.label, i+1)))
			}
			allowances = append(allowances, allowance{applies, anyOf(rules...)})
		case "DENY":
			denials = append(denials, allOf(applies, matches))
		default:
			denials = append(denials, allOf(applies, matches, unknown(a.root.place(), "requests that "+a.label+" sends to its provider",
				"only the external provider can decide whether these requests are allowed",
				"add an externalAuthorizer to the Workload, then grant these requests; see "+manual.URL("docs/reference/kinds/grant.md#external-authorizer"))))
		}
	}
	v := allowList(allowances)
	v.allowed = allOf(v.allowed, not(anyOf(denials...)))
	return v
}
