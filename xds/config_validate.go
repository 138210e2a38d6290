package xds

import (
	"errors"
	"fmt"
	"net/netip"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/identity/names"
)

// Validate checks that Build can translate c correctly. The returned error lists every invalid setting. A
// Config compiled from a validated spec is always valid, so an error indicates a bug. For that reason, the
// errors refer to Config fields instead of spec files.
func (c *Config) Validate() error {
	v := newValidation(c)
	v.check(names.TrustDomain(c.TrustDomain), "%q is not a valid trust domain", c.TrustDomain)
	v.check(isRef(c.Workload), "workload %q must have the form namespace/name", c.Workload)
	v.check(v.isID(c.ID), "id %q is not in trust domain %s", c.ID, c.TrustDomain)
	v.check(c.MaxConnectionAge > 0, "max connection age must be positive, got %s", c.MaxConnectionAge)

	v.distinct(len(c.Inbound), func(i int) string { return c.Inbound[i].Name })
	for i := range c.Inbound {
		in := &c.Inbound[i]
		v.location = location{"inbound", in.Name, ""}
		v.check(!slices.ContainsFunc(c.Inbound[:i], func(o Inbound) bool { return o.Port == in.Port }), "port %d appears twice", in.Port)
		v.inbound(in)
	}
	v.location = location{}
	for _, h := range c.StripHeaders {
		v.check(names.Header(h), "header %q must be a valid lowercase header name", h)
	}
	v.providers(c.Providers)
	v.authorizer(c.Authorizer)
	v.destinations(c.Destinations)
	v.egress(c)
	v.egressGateway(c)
	v.edgeGateway(c)
	v.networks(c)
	v.tcpCalls(c)
	v.interception(&c.Interception)
	v.tracing(c.Tracing)
	v.check(c.AccessLog == "" || c.AccessLog == LogErrors || c.AccessLog == LogNothing, "unknown access log mode %q", c.AccessLog)
	return errors.Join(v.errs...)
}

// Validate returns an error if the instance has no ID, an invalid address or an unknown secret source.
func (in Instance) Validate() error {
	v := &validation{location: location{"instance", in.ID, ""}}
	v.check(in.ID != "", "id must not be empty")
	v.check(isAddr(in.Address), "address %q is not an IP address", in.Address)
	v.check(isAddr(in.Egress), "egress address %q is not an IP address", in.Egress)
	v.check(in.Secrets == FromAgent || in.Secrets == FromADS, "secret source %q must be %q or %q", in.Secrets, FromAgent, FromADS)
	return errors.Join(v.errs...)
}

// The validation type collects errors and prefixes each error with its location in the configuration. A mesh
// can have millions of gate entries and destinations, so validating a correct entry must not allocate memory.
type validation struct {
	trustDomain       string
	workloadPrefixes  []string        // such as "spiffe://shop.example/ns/", for the trust domain and each alias
	federatedPrefixes []string        // such as "spiffe://bank.example/", for each federated trust domain
	providerNames     map[string]bool // by name
	usedHosts         map[string]bool // host names of destinations and external services
	location          location
	errs              []error
	seen              map[string]bool // reused by distinct
}

// location identifies the part of the configuration that is being validated.
type location struct{ kind, name, port string }

func (p location) String() string {
	if p.port == "" {
		return p.kind + " " + p.name
	}
	return p.kind + " " + p.name + " " + p.port
}

func newValidation(c *Config) *validation {
	v := &validation{trustDomain: c.TrustDomain, workloadPrefixes: make([]string, 0, 1+len(c.Aliases))}
	v.workloadPrefixes = append(v.workloadPrefixes, namespacesPrefix(c.TrustDomain))
	for _, td := range c.Aliases {
		v.workloadPrefixes = append(v.workloadPrefixes, namespacesPrefix(td))
	}
	for _, td := range c.Federated {
		v.federatedPrefixes = append(v.federatedPrefixes, domainPrefix(td))
	}
	if len(c.Providers) > 0 {
		v.providerNames = map[string]bool{}
		for i := range c.Providers {
			v.providerNames[c.Providers[i].Name] = true
		}
	}
	return v
}

func (v *validation) check(ok bool, format string, args ...any) {
	if ok {
		return
	}
	err := fmt.Errorf(format, args...)
	if v.location != (location{}) {
		err = fmt.Errorf("%s: %w", v.location, err)
	}
	v.errs = append(v.errs, err)
}

// checkText is a variant of the check method for string arguments. The arguments escape to the heap only if
// the check fails.
func (v *validation) checkText(ok bool, format string, texts ...string) {
	if ok {
		return
	}
	args := make([]any, len(texts))
	for i, t := range texts {
		args[i] = t
	}
	v.check(false, format, args...)
}

func (v *validation) unique(seen map[string]bool, name string) {
	before := len(seen)
	seen[name] = true
	v.checkText(len(seen) > before, "%q appears twice", name)
}

// The distinct method checks a list of n names and records an error for each duplicate. Most lists are
// sorted, and a sorted list is checked without allocating a map.
func (v *validation) distinct(n int, name func(i int) string) {
	sorted := true
	for i := 1; i < n && sorted; i++ {
		sorted = name(i-1) < name(i)
	}
	if sorted {
		return
	}
	if v.seen == nil {
		v.seen = map[string]bool{}
	}
	clear(v.seen)
	for i := range n {
		v.unique(v.seen, name(i))
	}
}

func (v *validation) inbound(in *Inbound) {
	v.check(names.Label(in.Name), "name must be a DNS label")
	v.check(in.Port > 0 && in.Port < 65536, "port %d is out of range", in.Port)
	v.check(in.Protocol.IsHTTP() || in.Protocol == TCP, "unknown protocol %q", in.Protocol)
	v.check(isTarget(in.Target), "target %q must be a loopback address with a port, or unix:/path", in.Target)
	if in.Protocol == TCP {
		v.check(len(in.Hosts)+len(in.ListedHosts) == 0, "a TCP port does not support hosts")
		v.check(!in.PerConnection, "a TCP port does not support the per-connection mode")
	} else {
		v.check(len(in.Hosts) > 0, "at least one host is required")
	}
	v.check(!in.GRPC || in.Protocol == HTTP && !in.PerConnection, "the gRPC option requires an HTTP port that is not in per-connection mode")
	v.distinct(len(in.Hosts), func(i int) string { return in.Hosts[i] })
	for _, h := range in.Hosts {
		v.checkText(names.Host(h), "host %q is not a valid DNS name", h)
	}
	for _, h := range in.ListedHosts {
		v.checkText(names.HostPattern(h), "listed host %q is not a valid host name, wildcard or IP address", h)
	}
	v.distinct(len(in.Gate), func(i int) string { return in.Gate[i].ID })
	v.distinct(len(in.Gate), func(i int) string { return in.Gate[i].Key })
	for i := range in.Gate {
		g := &in.Gate[i]
		v.checkText(v.isKnownID(g.ID), "gate: %q is not in a known trust domain", g.ID)
		v.checkText(strings.HasPrefix(g.Key, "zt."), "gate key %q must start with \"zt.\"", g.Key)
	}
	v.check(in.HealthPath == "" || in.Protocol == HTTP || in.Protocol == HTTP2, "a %s port does not support a health path", in.Protocol)
	v.check(in.HealthPath == "" || strings.HasPrefix(in.HealthPath, "/"), "health path %q must start with \"/\"", in.HealthPath)
	v.policy(in)
	v.plaintext(in)
}

func (v *validation) destinations(ds []Destination) {
	sorted := true
	for i := 1; i < len(ds) && sorted; i++ {
		sorted = ds[i-1].before(&ds[i])
	}
	if !sorted {
		v.distinct(len(ds), func(i int) string { return ds[i].Cluster() })
	}
	hosts := len(ds)
	for i := range ds {
		hosts += len(ds[i].Aliases)
	}
	v.usedHosts = make(map[string]bool, hosts)
	for i := range ds {
		d := &ds[i]
		v.location = location{"destination", d.Service, d.Port}
		v.checkText(isRef(d.Service), "service %q must have the form namespace/name", d.Service)
		v.checkText(names.Label(d.Port), "port name %q must be a DNS label", d.Port)
		v.check((d.ID == "") == (len(d.IDs) > 0), "exactly one of the id and ids fields must be set")
		v.checkText(d.ID == "" || v.isID(d.ID), "id %q is not in trust domain %s", d.ID, v.trustDomain)
		for _, id := range d.IDs {
			v.checkText(v.isID(id), "id %q is not in trust domain %s", id, v.trustDomain)
		}
		v.upgrades(d.Upgrades, d.Protocol)
		v.sessions(d)
		v.serviceRoutes(d)
		v.check(!d.ServerFirst || d.Protocol == TCP, "only a TCP port can be server-first")
		v.checkText(d.Protocol.IsHTTP() || d.Protocol == TCP, "unknown protocol %q", string(d.Protocol))
		v.check(d.PortNumber > 0 && d.PortNumber < 65536, "port number is out of range")
		v.checkText(names.Host(d.Host), "host %q is not a valid DNS name", d.Host)
		if !d.Protocol.IsHTTP() {
			continue // a TCP port's names need not be unique: they resolve to the virtual address, and Host is only the SNI
		}
		v.unique(v.usedHosts, d.Host)
		for _, h := range slices.Concat(d.Aliases, d.ServiceNames) {
			v.unique(v.usedHosts, h)
			v.checkText(names.Host(h), "host %q is not a valid DNS name", h)
		}
	}
	v.location = location{}
}

// distinctHosts reports whether the HTTP ports in a list have no name in common, as validation.destinations requires.
func distinctHosts(list []Destination) bool {
	used, count := make(map[string]struct{}, 3*len(list)), 0
	for i := range list {
		if d := &list[i]; d.Protocol.IsHTTP() {
			for _, names := range [...][]string{{d.Host}, d.Aliases, d.ServiceNames} {
				for _, name := range names {
					used[name], count = struct{}{}, count+1
				}
			}
		}
	}
	return len(used) == count
}

// referencedDestinations returns the destinations that a TCPCall names, or that share a name with an external service.
// Validating the rest of c needs no others.
func (c *Config) referencedDestinations() (out []Destination) {
	if len(c.TCPCalls)+len(c.Egress)+len(c.UngrantedEgress) == 0 {
		return nil
	}
	external := map[string]bool{}
	for _, services := range [][]Egress{c.Egress, c.UngrantedEgress} {
		for i := range services {
			for _, host := range services[i].Hosts {
				external[host] = true
			}
		}
	}
	isExternal := func(host string) bool { return external[host] }
	for i := range c.Destinations {
		d := &c.Destinations[i]
		if c.hasTCPCall(d) || external[d.Host] || slices.ContainsFunc(d.Aliases, isExternal) || slices.ContainsFunc(d.ServiceNames, isExternal) {
			out = append(out, *d)
		}
	}
	return out
}

// hasTCPCall reports whether Config.TCPCalls lists a destination.
func (c *Config) hasTCPCall(d *Destination) bool {
	return slices.ContainsFunc(c.TCPCalls, func(t TCPCall) bool { return t.Service == d.Service && t.Port == d.Port })
}

// sessions checks a destination's affinity and per-connection mode.
func (v *validation) sessions(d *Destination) {
	a := d.Affinity
	byRequest := a.Cookie != "" || a.Header != ""
	v.check((a.Cookie == "" || a.Header == "") && !(byRequest && a.Caller), "at most one kind of affinity may be set")
	v.check(!byRequest || d.Protocol.IsHTTP() && !d.PerConnection, "cookie and header affinity require an HTTP port that is not in per-connection mode")
	v.check(!d.PerConnection || d.Protocol.IsHTTP(), "a TCP port does not support the per-connection mode")
	v.checkText(a.Cookie == "" || names.Token(a.Cookie), "affinity cookie %q is not a valid cookie name", a.Cookie)
	v.checkText(a.Header == "" || names.Token(a.Header), "affinity header %q is not a valid header name", a.Header)
}

// before reports whether d sorts before o, ordered by service and then by port.
func (d *Destination) before(o *Destination) bool {
	return d.Service < o.Service || d.Service == o.Service && d.Port < o.Port
}

func (v *validation) upgrades(list []string, p Protocol) {
	for _, u := range list {
		v.check(u == "websocket", "unknown upgrade %q", u)
		v.check(p == HTTP, "a %s port does not support upgrades", p)
	}
}

func (v *validation) tcpCalls(c *Config) {
	if len(c.TCPCalls) == 0 {
		return
	}
	ports := map[uint32]bool{EgressPort: true}
	for _, t := range c.TCPCalls {
		v.location = location{"TCP call", TCPListener(t.LocalPort), ""}
		v.check(t.LocalPort > 0 && t.LocalPort < 65536, "local port is out of range")
		v.check(!ports[t.LocalPort], "local port is already in use")
		ports[t.LocalPort] = true
		i := slices.IndexFunc(c.Destinations, func(d Destination) bool { return d.Service == t.Service && d.Port == t.Port })
		v.check(i < 0 || c.Destinations[i].Protocol == TCP, "%s %s is not a TCP port", t.Service, t.Port)
	}
	v.location = location{}
}

// isID reports whether id is a workload identity in the mesh's own trust domain.
func (v *validation) isID(id string) bool { return isWorkloadID(v.workloadPrefixes[0], id) }

// isWorkloadID reports whether id consists of the given prefix followed by exactly "<namespace>/sa/<name>".
// In particular, id must not contain a comma. Envoy joins multiple URI SANs with commas, so an ID with a
// comma could match a certificate that has several identities.
func isWorkloadID(prefix, id string) bool {
	rest, ok := strings.CutPrefix(id, prefix)
	ns, name, ok2 := strings.Cut(rest, "/sa/")
	return ok && ok2 && names.Label(ns) && names.Label(name)
}

// canonicalPath reports whether p is an absolute path (RFC 3986) that has no percent-encoding, no ";", and no
// empty or dot segments.
func canonicalPath(p string) bool {
	if !strings.HasPrefix(p, "/") || strings.Contains(p, "//") {
		return false
	}
	for _, r := range []byte(p) {
		if !alnum(r) && !strings.ContainsRune(pathPunctuation, rune(r)) {
			return false
		}
	}
	for seg := range strings.SplitSeq(p, "/") {
		if seg == "." || seg == ".." {
			return false
		}
	}
	return true
}

// isMethod reports whether m is an HTTP method that a grant can allow. The method must be an uppercase token
// (RFC 9110). CONNECT and TRACE are always denied, so a rule that lists either method is invalid.
func isMethod(m string) bool {
	if m == "" || m == "CONNECT" || m == "TRACE" {
		return false
	}
	for _, r := range []byte(m) {
		if (r < 'A' || r > 'Z') && r != '-' {
			return false
		}
	}
	return true
}

func isTarget(t string) bool {
	if path, ok := strings.CutPrefix(t, "unix:"); ok {
		return strings.HasPrefix(path, "/") && len(path) < 108
	}
	ap, err := netip.ParseAddrPort(t)
	return err == nil && ap.Addr().IsLoopback() && ap.Port() > 0
}

func isAddr(a string) bool {
	ip, err := netip.ParseAddr(a)
	return err == nil && ip.Zone() == ""
}

// isRef reports whether s has the form "namespace/name".
func isRef(s string) bool {
	ns, name, ok := strings.Cut(s, "/")
	return ok && names.Label(ns) && names.Label(name)
}

func alnum(r byte) bool {
	return r >= 'a' && r <= 'z' || r >= 'A' && r <= 'Z' || r >= '0' && r <= '9'
}

func (v *validation) authorizer(a *Authorizer) {
	if a == nil {
		return
	}
	v.location = location{"the", "authorizer", ""}
	v.check(isTarget(a.Target), "target %q must be a loopback address with a port, or unix:/path", a.Target)
	v.check(a.Timeout > 0 && a.Timeout <= 10*time.Second, "timeout %s must be greater than 0s and at most 10s", a.Timeout)
	for _, h := range a.Headers {
		v.check(names.Header(h), "header %q must be a valid lowercase header name", h)
		v.check(!slices.Contains(overrideHeaders(), h), "header %q is not allowed because it could override the request's method or path", h)
	}
	v.location = location{}
}

func (v *validation) providers(ps []Provider) {
	v.distinct(len(ps), func(i int) string { return ps[i].Name })
	v.distinct(len(ps), func(i int) string { return ps[i].Issuer })
	for i := range ps {
		p := &ps[i]
		v.location = location{"provider", p.Name, ""}
		v.check(names.Label(p.Name), "name must be a DNS label")
		v.check(p.Issuer != "", "an issuer is required")
		v.check(len(p.Audiences) > 0 && !slices.Contains(p.Audiences, ""), "at least one audience is required, and audiences must not be empty")
		v.check((p.InlineKeys == "") != (p.KeysURI == ""), "exactly one of inline keys and uri must be set")
		v.check(p.KeysURI == "" || isKeysURI(p.KeysURI), "uri %q must have the form https://host/path", p.KeysURI)
		// A clock skew of 0 is not allowed, because Envoy would replace it with its default of one minute.
		v.check(p.ClockSkew >= time.Second && p.ClockSkew <= 5*time.Minute && p.ClockSkew%time.Second == 0,
			"clock skew %s must be a whole number of seconds between 1s and 5m", p.ClockSkew)
		v.check(strings.Trim(p.SubjectClaim, claimBytes+":") == "", "subject claim %q has unsupported characters", p.SubjectClaim)
		for _, h := range slices.Concat(p.Headers, p.Lists) {
			v.check(names.Header(h.Header), "header %q must be a valid lowercase header name", h.Header)
			v.check(len(h.Path) > 0, "header %s: a claim is required", h.Header)
			v.check(!slices.Contains(h.Path, ""), "header %s: the claim name must not be empty", h.Header)
		}
	}
	v.location = location{}
}

// isKeysURI reports whether s is a valid URI for a key set. The URI must be an absolute HTTP or HTTPS URI,
// and its host must be a DNS name or IP address. User information and fragments are not allowed.
func isKeysURI(s string) bool {
	u, err := url.Parse(s)
	if err != nil || u.Scheme != "https" && u.Scheme != "http" || u.User != nil || u.Fragment != "" || u.Opaque != "" {
		return false
	}
	_, err = netip.ParseAddr(u.Hostname())
	return err == nil || names.Host(u.Hostname())
}

func (v *validation) tracing(t *Tracing) {
	if t == nil {
		return
	}
	v.location = location{"tracing to", t.Host, ""}
	v.check(t.Protocol == GRPC || t.Protocol == HTTP, "unknown protocol %q", t.Protocol)
	v.check(t.SamplePercent >= 0 && t.SamplePercent <= 100, "sample percentage %v must be between 0 and 100", t.SamplePercent)
	v.check(t.Protocol != HTTP || strings.HasPrefix(t.Path, "/"), "path %q must start with a slash", t.Path)
	v.check(t.Cluster == "" || strings.HasPrefix(t.Cluster, CollectorCluster("")), "cluster %q must start with %q", t.Cluster, CollectorCluster(""))
	v.check(t.To == nil || len(t.To.identities()) > 0, "a collector in the mesh must have an identity")
	for _, text := range []string{t.Host, t.Path, t.authority()} { // these are copied into a Lua script
		v.check(strconv.QuoteToASCII(text) == `"`+text+`"`, "%q contains characters that are not allowed in a URL", text)
	}
	v.location = location{}
}

func (v *validation) plaintext(in *Inbound) {
	v.distinct(len(in.Plaintext), func(i int) string { return in.Plaintext[i].Exception })
	for _, p := range in.Plaintext {
		v.check(isRef(p.Exception), "exception %q must have the form namespace/name", p.Exception)
		v.check(len(p.CIDRs) > 0, "exception %s: at least one address range is required", p.Exception)
		for _, c := range p.CIDRs {
			prefix, err := netip.ParsePrefix(c)
			v.check(err == nil && prefix == prefix.Masked(), "exception %s: %q is not a canonical CIDR range", p.Exception, c)
		}
		v.check(!p.Until.IsZero(), "exception %s: an expiration time is required", p.Exception)
	}
	v.distinct(len(in.Refusals), func(i int) string { // interception has one Refusal for each ToleratedAt
		return in.Refusals[i].Block + strings.Join(in.Refusals[i].ToleratedAt, " ")
	})
	for _, r := range in.Refusals {
		v.check(r.Block == "" || isRef(r.Block), "block %q must have the form namespace/name", r.Block)
		v.check(len(r.Addresses) > 0, "refusal for block %q: at least one address is required", r.Block)
		for _, a := range slices.Concat(r.Addresses, r.Tolerated, r.ToleratedAt) {
			prefix, err := netip.ParsePrefix(a)
			v.check(err == nil && prefix.IsSingleIP(), "refusal for block %q: %q must be a single IP address in CIDR form", r.Block, a)
		}
	}
	for _, a := range in.Proxyless {
		prefix, err := netip.ParsePrefix(a)
		v.check(err == nil && prefix.IsSingleIP(), "proxyless caller %q must be a single IP address in CIDR form", a)
	}
}

const claimBytes = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_-./@"
