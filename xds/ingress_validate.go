package xds

import (
	"maps"
	"net/netip"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/identity/names"
)

func (v *validation) ingress(c *Config) {
	in := c.Ingress()
	if in == nil {
		return
	}
	v.location = location{"gateway", c.Workload, ""}
	v.check(len(in.Ports) > 0, "at least one public port is required")
	v.check(len(c.Inbound)+len(c.Egress)+len(c.TCPCalls) == 0, "a gateway must not serve ports or make calls of its own")
	v.check(in.HTTPPort < 65536, "HTTP port %d is out of range", in.HTTPPort)
	v.check(isBase64URL(in.ACMEThumbprint), "ACME thumbprint %q must be in base64url", in.ACMEThumbprint)
	ports := map[uint32]bool{}
	for _, p := range in.Ports {
		v.check(p.Port > 0 && p.Port < 65536, "port %d is out of range", p.Port)
		v.check(!ports[p.Port] && p.Port != in.HTTPPort, "port %d appears twice", p.Port)
		ports[p.Port] = true
		for _, s := range in.LoadBalancers[p.Port] {
			_, err := netip.ParsePrefix(s)
			v.checkText(err == nil, "load balancer range %q is not a CIDR range", s)
		}
	}
	certified := map[string]bool{}
	v.distinct(len(in.Certificates), func(i int) string { return in.Certificates[i].chain() })
	for _, cert := range in.Certificates {
		v.check(cert.Name != "" && ports[cert.Port], "certificate %q needs a name and a public port", cert.Name)
		for _, h := range cert.Hosts {
			v.checkText(names.Host(strings.TrimPrefix(h, "*.")), "host %q is not a valid DNS name or wildcard", h)
			v.unique(certified, PublicRoutes(cert.Port)+"/"+h)
		}
	}
	host := func(h PublicHost) {
		v.checkText(names.Host(h.Host) && ports[h.Port] && h.PublicPort > 0 && h.PublicPort < 65536, "host %q needs a DNS name and valid ports", h.Host)
	}
	if in.Login != nil {
		host(in.Login.PublicHost)
		v.check(names.Label(in.Login.Provider), "login provider %q must be a DNS label", in.Login.Provider)
	}
	for _, t := range in.Tunnels {
		v.checkText(isRef(t.Service) && names.Label(t.Port), "tunnel to %q has an invalid service or port", t.Service)
	}
	served := map[string]bool{}
	v.distinct(len(in.Sites), func(i int) string { return in.Sites[i].Route })
	for i := range in.Sites {
		s := &in.Sites[i]
		v.location = location{"route", s.Route, ""}
		v.checkText(isRef(s.Route), "the name must have the form namespace/name")
		for _, h := range s.Hosts {
			host(h)
			v.unique(served, h.Host)
		}
		for j := range s.Rules {
			v.siteRule(&s.Rules[j])
		}
	}
	v.location = location{}
}

func (v *validation) siteRule(r *SiteRule) {
	v.check((len(r.Backends) > 0) != (r.Redirect != nil), "a rule must have either backends or a redirect")
	for _, p := range r.Paths {
		v.checkText(p.valid(), "path %q is not a canonical path of kind %q", p.Value, string(p.Kind))
	}
	for _, m := range r.Methods {
		v.checkText(names.Token(m), "%q is not a method", m)
	}
	for _, h := range r.Headers {
		v.checkText(names.Token(h.Name) && len(h.Values) > 0, "header %q needs a valid name and a value", h.Name)
	}
	for _, to := range r.Backends {
		v.checkText(isRef(to.Service) && names.Label(to.Port) && to.Weight > 0, "backend %q needs a valid service, port and weight", to.Service)
	}
	if r.Redirect != nil {
		_, known := redirectCodes[r.Redirect.Status]
		v.check(known, "%d is not the status of a redirect", r.Redirect.Status)
	}
	for _, c := range [...]HeaderChanges{r.RequestHeaders, r.ResponseHeaders} {
		for _, name := range c.names() {
			v.checkText(names.Token(name) && !strings.EqualFold(name, "host"), "header %q cannot be changed", name)
		}
	}
}

// The names method returns the sorted names of the changed headers.
func (c HeaderChanges) names() []string {
	return sortedSet(slices.Concat(slices.Collect(maps.Keys(c.Set)), slices.Collect(maps.Keys(c.Add)), c.Remove))
}

// isBase64URL reports whether s has only characters of the URL-safe base64 alphabet.
func isBase64URL(s string) bool {
	for i := range len(s) {
		if !alnum(s[i]) && s[i] != '-' && s[i] != '_' {
			return false
		}
	}
	return true
}
