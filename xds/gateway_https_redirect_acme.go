package xds

import (
	"slices"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"

	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	"github.com/ztmesh/ztmesh/internal/net/http01"
)

// publicHTTP is the name of the listener and the routes of GatewayIngress.HTTPPort, unless a plain listener shares it.
const publicHTTP = publicPrefix + "http"

// answersChallenges reports whether the ACME challenges for a host take precedence over its plain route. On other hosts, an
// application can answer challenges of its own.
func (in *GatewayIngress) answersChallenges(h PublicHost) bool {
	return h.Plain && h.Port == in.HTTPPort && slices.ContainsFunc(in.Certificates, func(c PublicCertificate) bool { return c.Name == "acme/"+h.Host })
}

// challengeRoutes returns the routes that answer ACME challenges.
func (b *builder) challengeRoutes() (challenges []*routev3.Route) {
	in := b.c.Ingress()
	if in.ACMEThumbprint != "" {
		r := respond("acme", &routev3.RouteMatch{PathSpecifier: &routev3.RouteMatch_SafeRegex{SafeRegex: &typematcherv3.RegexMatcher{Regex: http01.PathExpr}}}, 200, "")
		r.GetDirectResponse().Body, r.GetDirectResponse().BodyFormat = nil, &corev3.SubstitutionFormatString{
			Format: &corev3.SubstitutionFormatString_TextFormatSource{
				TextFormatSource: inlineText("%CEL(re.capture(request.url_path, '^/[^/]+/[^/]+/([A-Za-z0-9_-]+)$'))%." + in.ACMEThumbprint),
			},
		}
		challenges = append(challenges, r)
	}
	return challenges
}

// plainHTTPRoutes returns the routes that answer ACME challenges and redirect the gateway's hosts to HTTPS. They never
// forward a request.
func (b *builder) plainHTTPRoutes() *routev3.RouteConfiguration {
	hosts := b.plainVirtualHosts(PublicPort{Port: b.c.Ingress().HTTPPort}, &hostTable{}, map[string]bool{})
	return ignorePort(&routev3.RouteConfiguration{Name: publicHTTP, VirtualHosts: hosts})
}

// plainVirtualHosts returns the virtual hosts of a port without TLS, given the table of its sites and their hosts. The HTTPPort
// also redirects all other hosts of the gateway to HTTPS.
func (b *builder) plainVirtualHosts(p PublicPort, t *hostTable, added map[string]bool) []*routev3.VirtualHost {
	in, unknown := b.c.Ingress(), []*routev3.Route{notFound()}
	if !p.Plain {
		unknown = []*routev3.Route{pageNotFound(), notFound()}
	}
	if p.Port != in.HTTPPort {
		return b.virtualHostsOf(t, unknown...)
	}
	challenges := b.challengeRoutes()
	redirect := func(h PublicHost) {
		if added[h.Host] || h.Plain {
			return
		}
		added[h.Host] = true
		to := Redirect{Host: h.Host, Port: h.PublicPort, Status: 308}
		routes := []*routev3.Route{{Name: "https", Match: everyPath(), Action: &routev3.Route_Redirect{Redirect: to.action()}}}
		if hostpattern.Is(h.Host) {
			routes[0].GetRedirect().HostRedirect = ""
			routes = setRedirectPorts(routes, true, h.PublicPort)
		}
		t.add(&routev3.VirtualHost{Name: h.Host, Routes: slices.Concat(challenges, routes)}, h)
	}
	if in.Login != nil {
		redirect(in.Login.PublicHost)
	}
	for _, s := range in.Sites {
		for _, h := range s.Hosts {
			redirect(h)
		}
	}
	return b.virtualHostsOf(t, slices.Concat(challenges, unknown)...)
}
