package policy

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The reasons of a Visit that a gateway responds to itself.
const (
	ReasonListener  = "listener"       // denied: no listener matches the host and port
	ReasonRoute     = "route"          // denied: no rule of an EdgeRoute matches
	ReasonCrossSite = reason.CrossSite // denied: a page of another origin sent the request with the user's login, and no anonymous grant matches
	ReasonRedirect  = "redirect"       // the request reaches no service, because the client is sent elsewhere
	ReasonStatus    = reason.Status    // denied: the rule of an EdgeRoute or a ServiceRoute responds with a status, and forwards nothing
	ReasonGateway   = "gateway"        // allowed: the request is for the gateway's own pages, or is a CORS preflight
)

// PublicRequest is a request that a client outside the mesh sends to a gateway.
type PublicRequest struct {
	Method string // as in spec.ParseRequest, so it may be WS or GRPC
	Host   string // lowercase
	Port   uint32 // 0 if the URL has none
	Path   string // includes the query
	Plain  bool   // the request does not use TLS
}

// ParsePublicRequest parses "[METHOD] URL". Its errors do not repeat the URL, which may contain a password.
func ParsePublicRequest(text string) (PublicRequest, error) {
	r, err := spec.ParseURLRequest(text)
	return PublicRequest(r), err
}

// To returns the request in the syntax of spec.ParseRequest, addressed to SERVICE[:PORT].
func (r PublicRequest) To(service string) string {
	return spec.URLRequest(r).To(service)
}

// String returns the request in the syntax of ParsePublicRequest.
func (r PublicRequest) String() string {
	scheme, port := "https", ""
	if r.Plain {
		scheme = "http"
	}
	if r.Port != 0 {
		port = fmt.Sprint(":", r.Port)
	}
	return r.Method + " " + scheme + "://" + r.Host + port + r.Path
}

// GatewaysFor returns the gateways that serve a lowercase host by its exact name, sorted. If there are none, it returns the
// gateways that have a listener for the host. A wildcard route does not show to which gateway the host's DNS record points.
func (ix *Index) GatewaysFor(host string) []spec.Ref {
	var serving, listening []spec.Ref
	ix.Gateways(func(g *Gateway) bool {
		if ix.servesByName(g, host) {
			serving = append(serving, g.Ref)
		} else if cmp.Or(g.listeners.For(host), g.listeners.WithScheme(true).For(host)) != nil {
			listening = append(listening, g.Ref)
		}
		return true
	})
	if serving == nil {
		return listening
	}
	return serving
}

// Visit is the outcome of a PublicRequest. If the request has backends, the Decision is that of the first backend that
// denies it, or else that of the first backend.
type Visit struct {
	Decision
	Status   uint32   // the status of the gateway's own response; 0 if there is none, or if it depends on the client
	Location string   // the target of a redirect
	Route    spec.Ref // zero if no rule matches
	Rule     int      // the position of the rule in the route, starting at 0
	RuleName string   // empty if the rule has no name
	Backends []BackendVisit
	Statuses []StatusShare
	// Rewritten is the path and query that the backends receive. It is empty unless the rule has a rewrite.
	Rewritten string
	// PlainHTTP is true if a plain HTTP listener handles the request, rather than the port that redirects to HTTPS.
	PlainHTTP bool
}

// BackendVisit is the decision of one backend of a route.
type BackendVisit struct {
	RouteBackend
	Decision
	Percent float64 // the backend's share of the requests
	Request Request // as the backend receives it
}

// Visit evaluates a request as a gateway and the backends of its route do. The test supplies the user, the headers and
// the time, as in Can. Visit ignores the test's caller and request. It returns an error only for invalid arguments.
func (ix *Index) Visit(gateway spec.Ref, public PublicRequest, t *ztv1.Test, now time.Time) (Visit, error) {
	t = proto.CloneOf(t)
	t.As, t.Request = &ztv1.Subject{Gateway: gateway.String(), User: t.GetAs().GetUser()}, public.To("any/any")
	r, err := ix.testRequest("", t, now)
	if err != nil {
		return Visit{}, err
	}
	return ix.VisitWith(gateway, public, r), nil
}

// VisitWith is like Visit, for a request that a test cannot express, such as one that repeats a header. The PublicRequest
// supplies only the scheme, the host and the port. The Request's caller and destination are ignored.
func (ix *Index) VisitWith(gateway spec.Ref, public PublicRequest, r Request) (visit Visit) {
	g, ok := ix.Gateway(gateway)
	if !ok {
		return Visit{Decision: *deny(ReasonListener, fmt.Sprintf("EdgeGateway %s does not exist", gateway))}
	}
	r.CallerID, r.Authority = ID(ix.trustDomain, gateway), public.Host
	g = ix.listenersFor(g, public)
	defer func() { visit.PlainHTTP = g.plain }()
	if r.Token, r.PlainHTTP = ix.AsLogin(r.CallerID, r.Token), g.plain; public.Plain {
		r.Token = r.Token.overPlainHTTP()
	}
	if v, answered := ix.answerAtListener(g, public, r.Path); answered {
		return v
	}
	served := ix.routeOf(g, public.Host)
	if answering := served.preflightRoute(&r); answering != nil {
		return Visit{Route: answering.ref, Decision: answering.cors.preflight(&r)}
	}
	routed, err := ix.Route(gateway, r)
	if err != nil {
		return Visit{Status: 404, Decision: *deny(ReasonRoute, err.Error(), ix.routeRemedy(g, public.Host))}
	}
	v := Visit{Route: routed.Route, Rule: routed.Index}
	served, _ = ix.routes.Get(key(routed.Route)) // the rule's own route has the CORS policy
	v.RuleName, v.Statuses = served.ruleNames[routed.Index], routed.StatusShares()
	anonymous := func(b RouteBackend) bool { return allowsAnonymous(ix.rulesThrough(gateway, b.Service, b.Port)) }
	received, forwarded := routed.Rewrite.forward(r.Path)
	switch crossSite := isCrossSite(&r, served.cors); {
	case routed.Redirect != nil:
		v.Reason, v.Status, v.Location = ReasonRedirect, routed.Redirect.Status, routed.Redirect.at(g, public.Host).location(public, received)
	case routed.Challenge != "":
		v.Allowed, v.Reason, v.Statuses = true, ReasonGateway, nil
	case routed.Backends == nil:
		if v.Decision = denyByStatus(spec.KindEdgeRoute, v.Route, v.Rule, v.Statuses); len(v.Statuses) == 1 {
			v.Status = v.Statuses[0].Status
		}
	case crossSite && !slices.ContainsFunc(routed.Backends, anonymous):
		v.Status, v.Decision = 403, *deny(ReasonCrossSite,
			fmt.Sprintf("the request has a login and comes from another origin; list the origin in the cors field of EdgeRoute %s, and set cors.credentials", served.ref),
			withoutLoginHint)
	case !forwarded:
		v.Status, v.Decision = 403, denyReserved(received)
	default:
		if r.Path = received; routed.Rewrite != nil {
			v.Rewritten = received
		}
		if r.Headers = routed.RequestHeaders.apply(r.Headers); crossSite {
			r = r.withoutLogin()
		}
		v.Backends = ix.visitBackends(gateway, routed, r)
		v.Decision = v.Backends[max(0, slices.IndexFunc(v.Backends, func(b BackendVisit) bool { return !b.Allowed }))].Decision
	}
	return v
}

// answerAtListener returns the outcome of a request that does not reach a route.
func (ix *Index) answerAtListener(g *Gateway, public PublicRequest, sent string) (v Visit, answered bool) {
	if hostpattern.Is(public.Host) {
		return Visit{Decision: *deny(ReasonListener, "a URL cannot have a wildcard", "use one of the wildcard's hosts, such as "+ix.exampleHost(g, public.Host))}, true
	}
	return ix.answerInRegion(g, public, sent)
}

// answerInRegion is like answerAtListener, but the host may be a wildcard. The gateway must be a result of listenersFor.
func (ix *Index) answerInRegion(g *Gateway, public PublicRequest, sent string) (v Visit, answered bool) {
	l, listens := g.Listener(public.Host)
	path, valid := ix.routeOf(g, public.Host).readPath(sent)
	serves, redirected := ix.servesOn(g, public.Host), public.Plain && !g.plain
	switch {
	case !listens && g.listeners.WithScheme(true).For(public.Host) != nil:
		v.Decision = *deny(ReasonListener, fmt.Sprintf("EdgeGateway %s accepts only plain HTTP for %s", g.Ref, public.Host), "use an http URL, or add an HTTPS listener")
	case !listens:
		v.Decision = *deny(ReasonListener, fmt.Sprintf("no listener of EdgeGateway %s matches the host %s", g.Ref, public.Host), "add a listener for the host to the gateway")
	case redirected && !g.hasPlain && spec.HTTPPort(g.document) == 0:
		v.Decision = *deny(ReasonListener, fmt.Sprintf("EdgeGateway %s accepts only HTTPS", g.Ref), "use an https URL, or set the gateway's httpPort")
	case redirected && !g.redirectsAt(public.dialedPort()):
		v.Decision = *deny(ReasonListener, fmt.Sprintf("EdgeGateway %s accepts no plain HTTP for %s at this port", g.Ref, public.Host), "use an https URL, or add a listener with \"scheme: http\"")
	case redirected && serves:
		to := Redirect{Host: public.Host, Port: l.PublicPort}
		v.Reason, v.Status, v.Location = ReasonRedirect, 308, to.location(public, sent)
	case !redirected && !l.hasPort(public.dialedPort()):
		v.Decision = *deny(ReasonListener, fmt.Sprintf("EdgeGateway %s serves %s at port %d, not %d", g.Ref, public.Host, l.PublicPort, public.dialedPort()),
			"correct the URL, or the listener's port or publicPort")
	case !valid:
		v.Decision = *deny(ReasonForm, ambiguousHint(sent), anyPathHint)
	case serves && spec.IsPortalPath(path) && ix.loginProvider(g.Ref) != "" && !g.plain,
		serves && ix.answersChallenges(g, public.Host) && challengePath.MatchString(sent):
		v.Allowed, v.Reason = true, ReasonGateway
	default:
		return v, false
	}
	return v, true
}

// routeRemedy returns the change that would make a gateway route a request for a host.
func (ix *Index) routeRemedy(g *Gateway, host string) string {
	if r := ix.routeOf(g, host); r != nil {
		return "add a rule to " + r.name()
	}
	remedy := fmt.Sprintf("add an EdgeRoute with \"gateways: [%s]\" and \"hosts: [%s]\" to the service's namespace", g.Ref, host)
	if g.plain {
		remedy += ", and give it \"schemes: [http]\""
	}
	for _, entry := range slices.Backward(slices.Collect(hostpattern.Covering(host))) { // the most specific entry comes last
		walk(ix.routesByHost, hostKey(g.Ref, entry), func(r *route) bool {
			why, _ := ix.whyNotServed(g, r, entry, host)
			if remedy = fmt.Sprintf("EdgeRoute %s lists the host but has no effect, because %s", r.ref, why); entry != host {
				remedy = fmt.Sprintf("the wildcard %s of EdgeRoute %s does not serve the host, because %s", entry, r.ref, why)
			}
			return false
		})
	}
	return remedy
}

func (ix *Index) visitBackends(gateway spec.Ref, routed Routed, r Request) (out []BackendVisit) {
	for _, b := range routed.Backends {
		r.Service, r.Port = b.Service, b.Port
		v := BackendVisit{RouteBackend: b, Percent: routed.Percent(b.Weight), Request: r}
		v.Decision = *deny(ReasonDefault, fmt.Sprintf("%s has no HTTP port that fits the backend; correct EdgeRoute %s", b.Service, routed.Route))
		switch _, exists := ix.backendPort(b); {
		case ix.reachesOnlyMembers(gateway, servicePort{b.Service, b.Port}):
			v.Hints = []string{fmt.Sprintf("the grants for %s name only the members of the Service %s; add the Service to to.services of one of them", gateway, b.Service)}
		case exists:
			at := r
			for _, at.Service = range ix.Resolve(b.Service) {
				if v.Decision = ix.Decide(at); !v.Allowed {
					break
				}
			}
		}
		if r.PlainHTTP && v.Reason == ReasonDefault {
			v.Hints = append([]string{plainHint}, v.Hints...)
		}
		out = append(out, v)
	}
	return out
}

// location returns the URL to which a request with the given path and query is redirected.
func (to *Redirect) location(from PublicRequest, sent string) string {
	host, port := to.Host, to.Port
	if host == "" {
		host, port = from.Host, cmp.Or(port, from.Port)
	}
	if port != 0 && port != spec.SchemePort(to.Plain) {
		host += ":" + strconv.Itoa(int(port))
	}
	path, query, hasQuery := strings.Cut(sent, "?")
	if path = cmp.Or(to.Path, path); hasQuery {
		path += "?" + query
	}
	return spec.Scheme(to.Plain) + "://" + host + path
}

// preflight returns the gateway's decision about a CORS preflight.
func (c *CORS) preflight(r *Request) Decision {
	if origin, _ := r.header(originHeader); !slices.Contains(c.Origins, origin) && !slices.Contains(c.Origins, "*") {
		return *deny(ReasonCrossSite, "the route's cors.origins does not list "+origin)
	}
	return Decision{Allowed: true, Reason: ReasonGateway}
}

// isCrossSite reports whether a gateway withholds the login of a request, because a page of another origin sent it.
func isCrossSite(r *Request, cors *CORS) bool {
	safe := r.Upgrade == "" && slices.Contains(safeMethods, r.Method)
	return !safe && r.Token.Login != nil && r.hasOtherOrigin(cors.trustedOrigins())
}

// safeMethods lists the methods that a page of any origin may use with a login.
var safeMethods = []string{"GET", "HEAD", "OPTIONS"}

// trustedOrigins returns the origins that may use a login. c may be nil.
func (c *CORS) trustedOrigins() []string {
	if c == nil || !c.Credentials {
		return nil
	}
	return c.Origins
}

// hasOtherOrigin reports whether r has an Origin header that is neither of its own host nor among the given origins.
func (r *Request) hasOtherOrigin(trusted []string) bool {
	origin, sent := r.header(originHeader)
	return sent && !isOriginOf(origin, r.Authority) && !slices.Contains(trusted, origin)
}

func isOriginOf(origin, host string) bool {
	return strings.HasPrefix(origin, "https://") && hostOfURL(origin) == host
}

// apply returns a copy of the headers with the changes made.
func (c HeaderChanges) apply(headers []Header) []Header {
	out := slices.DeleteFunc(slices.Clone(headers), func(h Header) bool {
		_, replaced := c.Set[h.Name]
		return replaced || slices.Contains(c.Remove, h.Name)
	})
	for _, added := range []map[string]string{c.Set, c.Add} {
		for _, name := range slices.Sorted(maps.Keys(added)) {
			out = append(out, Header{name, added[name]})
		}
	}
	return out
}
