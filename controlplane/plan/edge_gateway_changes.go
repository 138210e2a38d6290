package plan

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The values of EdgeChange.Part, in the order in which a plan lists them for a host.
const (
	PartLogin        = "login"        // the gateway's login
	PartDestinations = "destinations" // the external servers to which the gateway may connect its clients
	PartListener     = "listener"     // the listener for a host
	PartHost         = "host"         // the rules that handle a host's requests
	PartExclusions   = "exclusions"   // the more specific names that a wildcard does not serve
	PartCORS         = "cors"         // the origins that may call a host
	PartAPIHosts     = "apiHosts"     // the other hosts that a login on a host covers
	PartLimits       = "limits"       // the rate limit of a host
	PartSubsets      = "subsets"      // the subsets that the routes of a host name, even with the weight 0

	PartEgressDestinations = "egressDestinations" // the external servers to which the gateway may forward calls
)

var partOrder = []string{PartLogin, PartDestinations, PartEgressDestinations, PartListener, PartHost, PartExclusions, PartCORS, PartAPIHosts, PartLimits, PartSubsets}

// EdgeChange describes a change to the way in which a gateway serves clients outside the mesh.
type EdgeChange struct {
	Action  string `json:"action"` // add, change or remove
	Part    string `json:"part"`
	Gateway string `json:"gateway"`
	Host    string `json:"host,omitempty"`   // empty for a login and for destinations
	Scheme  string `json:"scheme,omitempty"` // "http" for a listener or a route that uses plain HTTP
	// Before and After describe the settings or rules that differ.
	Before []string `json:"before,omitempty"`
	After  []string `json:"after,omitempty"`
	// Anonymous is true for a host that is added or changed, if one of its backends needs no user.
	Anonymous bool `json:"anonymous,omitempty"`
}

// edgePart identifies the subject of an EdgeChange.
type edgePart struct{ gateway, host, part string }

// edge describes the public side of all gateways in one version of a spec.
type edge struct {
	parts     map[edgePart][]string
	anonymous map[edgePart]bool
	shared    map[edgePart]bool // see sharedHosts
}

// edgeChanges returns the differences between the listeners, logins and routes of two versions of a spec.
func edgeChanges(before, after version) []EdgeChange {
	shared := sharedHosts(before, after)
	was, is := before.edge(shared), after.edge(shared)
	keys := slices.AppendSeq(slices.Collect(maps.Keys(was.parts)), maps.Keys(is.parts))
	slices.SortFunc(keys, func(a, b edgePart) int {
		return cmp.Or(strings.Compare(a.gateway, b.gateway), strings.Compare(a.host, b.host), slices.Index(partOrder, a.part)-slices.Index(partOrder, b.part))
	})
	out := []EdgeChange{}
	for _, k := range slices.Compact(keys) {
		old, now := was.parts[k], is.parts[k]
		c := EdgeChange{Action: "change", Part: k.part, Gateway: k.gateway, Host: k.host, Before: except(old, now), After: except(now, old), Anonymous: is.anonymous[k]}
		switch {
		case slices.Equal(old, now), k.part == PartExclusions && is.parts[edgePart{k.gateway, k.host, PartHost}] == nil:
			continue
		case old == nil:
			c.Action = "add"
		case now == nil:
			c.Action = "remove"
		case !slices.Equal(except(old, c.Before), except(now, c.After)): // the order of rules is significant
			c.Before, c.After = old, now
		}
		out = append(out, c.splitScheme())
	}
	return out
}

// except returns the items of the first list that the second list lacks.
func except(list, other []string) (out []string) {
	for _, item := range list {
		if !slices.Contains(other, item) {
			out = append(out, item)
		}
	}
	return out
}

func (v version) edge(shared map[edgePart]bool) edge {
	e := edge{map[edgePart][]string{}, map[edgePart]bool{}, shared}
	v.Gateways(func(g *policy.Gateway) bool {
		if g.HasListeners() {
			v.addGateway(e, g.Ref)
		}
		if g.HasEgress() {
			if list := describeDestinations(v.writtenGateway(g.Ref).GetEgress().GetDestinations(), g.Ref.Namespace); list != nil {
				e.parts[edgePart{g.Ref.String(), "", PartEgressDestinations}] = list
			}
		}
		return true
	})
	v.addSubsets(e)
	return e
}

func (v version) writtenGateway(ref spec.Ref) *ztv1.EdgeGateway {
	return v.docs[spec.Key{Kind: spec.KindEdgeGateway, Namespace: ref.Namespace, Name: ref.Name}].GetEdgeGateway()
}

func (v version) addGateway(e edge, ref spec.Ref) {
	name, written := ref.String(), v.writtenGateway(ref)
	for _, l := range written.GetListeners() {
		h := policy.PublicHost{Host: l.GetHost(), Plain: spec.IsPlainListener(l)}
		e.parts[edgePart{name, h.Address(), PartListener}] = describeListener(written, l)
	}
	if list := describeDestinations(written.GetDestinations(), ref.Namespace); list != nil {
		e.parts[edgePart{name, "", PartDestinations}] = list
	}
	if l, ok := v.Login(ref); ok {
		p, _ := v.Provider(l.Provider)
		e.parts[edgePart{name, "", PartLogin}] = []string{
			"provider " + l.Provider + " (" + p.Issuer + ")", "host " + l.Host, "client " + l.Client,
			"lifetime " + spec.FormatDuration(l.Lifetime), "recheck " + spec.FormatDuration(l.Recheck),
		}
		if key := (edgePart{name, "", PartLogin}); l.MaxUnchecked > 0 {
			e.parts[key] = append(e.parts[key], "maxUnchecked "+spec.FormatDuration(l.MaxUnchecked))
		}
		if key := (edgePart{name, "", PartLogin}); l.AllowUnchecked {
			e.parts[key] = append(e.parts[key], "allowUnchecked")
		}
		if key := (edgePart{name, "", PartLogin}); l.RevealPortNames {
			e.parts[key] = append(e.parts[key], "revealPortNames")
		}
	}
	in := v.Inbound(ref).Ingress
	e.addExclusions(name, in)
	for _, site := range in.Sites {
		var rules []string
		anonymous := false
		for _, r := range site.Rules {
			rules = append(rules, describeRule(r))
			anonymous = anonymous || slices.ContainsFunc(r.Backends, func(b policy.RouteBackend) bool { return b.Anonymous })
		}
		for _, h := range site.Hosts {
			k := edgePart{name, h.Address(), PartHost}
			e.add(k, &site, rules...)
			e.anonymous[k] = e.anonymous[k] || anonymous
			if site.CORS != nil {
				e.add(edgePart{name, h.Address(), PartCORS}, &site, describeCORS(site.CORS)...)
			}
			if hosts := site.APIHosts[h.Host]; hosts != nil && !h.Plain {
				e.parts[edgePart{name, h.Host, PartAPIHosts}] = hosts
			}
			if site.RequestsPerMinute > 0 {
				e.add(edgePart{name, h.Address(), PartLimits}, &site, fmt.Sprint(site.RequestsPerMinute, " requests per minute"))
			}
		}
	}
}

// describeDestinations returns texts such as "db.example.com (ports 5432; namespaces edge, shop)".
func describeDestinations(list []*ztv1.GatewayDestination, own string) (out []string) {
	for _, d := range list {
		ports := strings.Trim(strings.ReplaceAll(fmt.Sprint(slices.Sorted(slices.Values(d.GetPorts()))), " ", ", "), "[]")
		namespaces := slices.Compact(slices.Sorted(slices.Values(append([]string{own}, d.GetNamespaces()...))))
		for _, server := range slices.Concat(d.GetHosts(), d.GetAddresses()) {
			out = append(out, fmt.Sprintf("%s (ports %s; namespaces %s)", server, ports, strings.Join(namespaces, ", ")))
		}
	}
	return slices.Compact(slices.Sorted(slices.Values(out)))
}

func describeListener(g *ztv1.EdgeGateway, l *ztv1.GatewayListener) []string {
	out := []string{fmt.Sprint("port ", spec.ListenerPort(l))}
	add := func(applies bool, text ...any) {
		if applies {
			out = append(out, fmt.Sprint(text...))
		}
	}
	add(l.GetPublicPort() != 0, "public port ", l.GetPublicPort())
	add(g.GetAllAddresses(), "all addresses")
	add(l.GetAcme(), "certificates from ", g.GetAcme().GetDirectory())
	add(l.GetCertificate() != "", "certificate ", l.GetCertificate())
	add(l.GetProxyProtocol(), "PROXY protocol")
	add(l.GetTrustedHops() > 0, "trustedHops ", l.GetTrustedHops())
	for _, r := range spec.LoadBalancers(l) {
		add(true, "connections from ", r)
	}
	for _, ns := range slices.Sorted(slices.Values(l.GetNamespaces())) {
		add(true, "namespace ", ns)
	}
	return out
}

// describeRule returns a text such as "GET /api/** to shop/v1:http (90%) and shop/v2:http (10%)".
func describeRule(r policy.RouteRule) string {
	var paths []string
	for _, p := range r.Paths {
		paths = append(paths, p.String())
	}
	text := strings.TrimSpace(strings.Join(r.Methods, ",") + " " + cmp.Or(strings.Join(paths, ","), "/**"))
	for _, h := range r.Headers {
		text += " with " + h.Name + "=" + strings.Join(h.Values, "|")
	}
	for _, p := range r.Query {
		text += " with ?" + p.Name + "=" + strings.Join(p.Values, "|")
	}
	text += " " + describeAction(r)
	if r.Rewrite != nil && r.Redirect == nil {
		text += " as " + r.Rewrite.Target()
	}
	if r.RequestsPerMinute > 0 {
		text += fmt.Sprintf(", at most %d requests per minute", r.RequestsPerMinute)
	}
	if r.MaxBodyBytes > 0 {
		text += fmt.Sprintf(", at most %d bytes", r.MaxBodyBytes)
	}
	if r.Timeout > 0 {
		text += ", timeout " + spec.FormatDuration(r.Timeout)
	}
	if r.Retry != nil {
		text += ", " + r.Retry.String()
	}
	return text + describeHeaders("request", r.RequestHeaders) + describeHeaders("response", r.ResponseHeaders)
}

func describeAction(r policy.RouteRule) string {
	if to := r.Redirect; to != nil {
		host := to.Host
		if host == "" && to.Port != 0 {
			return fmt.Sprintf("redirected to %s://{host}:%d%s (%d)", spec.Scheme(to.Plain), to.Port, to.Path+r.Rewrite.Target(), to.Status)
		}
		if to.Port != 0 {
			host += fmt.Sprint(":", to.Port)
		}
		if to.Plain {
			host = policy.PlainPrefix + host
		} else if host+to.Path+r.Rewrite.Target() == "" {
			host = "https://"
		}
		return fmt.Sprintf("redirected to %s%s (%d)", host, to.Path+r.Rewrite.Target(), to.Status)
	}
	var backends []string
	add := func(text string, percent float64) {
		if len(r.Backends)+len(r.Statuses) > 1 {
			text += fmt.Sprintf(" (%.4g%%)", percent)
		}
		backends = append(backends, text)
	}
	for _, b := range r.Backends {
		add(describeBackend(b), r.Percent(b.Weight))
	}
	for _, s := range r.StatusShares() {
		add(fmt.Sprint("status ", s.Status), s.Percent)
	}
	return "to " + strings.Join(backends, " and ")
}

func describeHeaders(of string, c policy.HeaderChanges) (text string) {
	for _, name := range slices.Sorted(maps.Keys(c.Set)) {
		text += fmt.Sprintf(", setting %s header %s=%s", of, name, c.Set[name])
	}
	for _, name := range slices.Sorted(maps.Keys(c.Add)) {
		text += fmt.Sprintf(", adding %s header %s=%s", of, name, c.Add[name])
	}
	for _, name := range c.Remove {
		text += fmt.Sprintf(", removing %s header %s", of, name)
	}
	return text
}

func describeCORS(c *policy.CORS) (out []string) {
	for _, origin := range c.Origins {
		if c.Credentials {
			origin += " with credentials"
		}
		out = append(out, "origin "+origin)
	}
	out = append(out, "methods "+strings.Join(c.Methods, ","), "headers "+strings.Join(c.Headers, ","))
	if c.ExposeHeaders != nil {
		out = append(out, "exposed headers "+strings.Join(c.ExposeHeaders, ","))
	}
	return out
}

// EdgeLines describes the changes to routes, listeners and logins. The quote parameter formats text from the spec.
func (p *Plan) EdgeLines(quote func(string) string) (out []string) {
	list := func(items []string) string { return quote(phrase.List(items, maxInLine)) }
	for _, c := range p.Edge {
		host, gateway := quote(c.address()), quote(c.Gateway)
		subject := map[string]string{
			PartLogin: "The login", PartDestinations: "The list of destinations", PartEgressDestinations: "The list of egress destinations",
			PartListener: "The listener for " + host, PartHost: "The routing of " + host,
			PartCORS: "The CORS policy of " + host, PartAPIHosts: "The list of API hosts of " + host, PartLimits: "The rate limit of " + host,
			PartSubsets: "The list of subsets of " + host,
		}[c.Part] + " on " + gateway
		var line string
		switch {
		case c.Part == PartExclusions:
			line = exclusionLine(c, host, gateway, list)
		case c.Part == PartHost && c.Action == "add":
			line = fmt.Sprintf("The host %s is now published on %s: %s.", host, gateway, list(c.After))
		case c.Part == PartHost && c.Action == "remove":
			line = fmt.Sprintf("The host %s is no longer published on %s.", host, gateway)
		case c.Part == PartEgressDestinations && c.Action == "remove":
			line = subject + " is removed, so it no longer restricts the servers to which calls are forwarded."
		case c.Action == "add":
			line = fmt.Sprintf("%s is added: %s.", subject, list(c.After))
		case c.Action == "remove":
			line = subject + " is removed."
		case c.Before == nil:
			line = fmt.Sprintf("%s gains %s.", subject, list(c.After))
		case c.After == nil:
			line = fmt.Sprintf("%s loses %s.", subject, list(c.Before))
		default:
			line = fmt.Sprintf("%s has %s instead of %s.", subject, list(c.After), list(c.Before))
		}
		if c.Anonymous {
			line += " Some of its requests need no user."
		}
		out = append(out, line)
	}
	return out
}

// LoginWarningLines describes the LoginWarnings. The quote parameter formats text from the spec.
func (p *Plan) LoginWarningLines(quote func(string) string) (out []string) {
	for _, w := range p.LoginWarnings {
		out = append(out, fmt.Sprintf("%s: %s. %s", w.Code, quote(w.Message), w.Hint))
	}
	return out
}
