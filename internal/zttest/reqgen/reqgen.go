// Package reqgen generates random requests for a random spec. It takes callers, methods, paths, headers,
// users, addresses and times from the spec's own documents, and combines them into a request that matches a
// grant or a Block. It then replaces some parts of the request with other values from the spec, or with
// unusual spellings that some servers misinterpret.
//
// The package does not compute the expected decision for a request.
package reqgen

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/script"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Random returns a random number from 0 to n-1, for n > 0, like rand.IntN. When a caller uses the number to
// choose among cases, 0 should select the ordinary case, because the "rapid" property-testing library
// generates small numbers most often.
type Random func(n int) int

// Start is the timestamp of every generated request, unless a document in the spec depends on time.
var Start = time.Date(2026, time.March, 4, 12, 30, 0, 0, time.UTC)

// Request extends the evaluator's policy.Request with the fields that are represented differently on the
// wire.
type Request struct {
	policy.Request
	// Target is an absolute URL that replaces Path in an HTTP/1.1 request line. If it is empty, Path is used.
	Target string
	// Authorization holds the Authorization header values that correspond to the Token field. The values
	// contain placeholders instead of real JWTs. GoodToken represents a JWT with the content of the Token
	// field, and BadToken represents a JWT that fails verification. If the Token field is not valid, neither
	// placeholder represents a blocked user.
	Authorization []string
	// Login is set if the request has a login token. Authorization is then unrelated to the Token field.
	Login *Login
}

// These constants are the placeholders for JWTs in Request.Authorization. Both are syntactically JWTs.
const (
	GoodToken = "good.token.x"
	BadToken  = "bad.token.x"
)

// Of converts a policy.Request to a Request that is sent without any mutation. The request's
// token goes in an ordinary Authorization header, unless it is a login token.
func Of(r policy.Request) Request {
	out := Request{Request: r}
	if r.Token.Login != nil {
		if out.Login = (&Login{Provider: r.Token.Provider, Claims: r.Token.Claims}); r.Token.State != policy.TokenValid {
			out.Login.Defect = script.TokenInvalid
		}
		return out
	}
	switch r.Token.State {
	case policy.TokenNone:
		if r.Token.Unverified != "" {
			out.Authorization = []string{"Token " + r.Token.Unverified}
		}
	case policy.TokenInvalid:
		out.Authorization = []string{"Bearer " + cmp.Or(r.Token.Unverified, BadToken)}
	case policy.TokenValid:
		out.Authorization = []string{"Bearer " + GoodToken}
	}
	return out
}

// Generator generates requests for one spec.
type Generator struct {
	trustDomain string
	workloads   []spec.Ref // the declared workloads
	services    []target
	externals   []target // external services; used only when requested by name, because the caller's proxy authorizes these requests
	callers     []string // SPIFFE IDs
	grants      []*spec.Document
	blocks      []*spec.Document
	routes      []*spec.Document
	gateways    []gateway
	providers   map[string]*ztv1.IdentityProvider
	names       []string // the names of the providers
	paths       []string
	headers     []policy.Header
	addresses   []netip.Addr
	moments     []time.Time
	plaintext   map[string]bool // the ports that an Exception opens to plaintext, keyed by namespace and subject
	preflights  bool            // whether a Segment allows CORS preflights
}

// target is a port that requests can be sent to.
type target struct {
	service spec.Ref
	port    *ztv1.Port
	hosts   []string
	aliases []spec.Ref // the Services that the workload belongs to
}

// New returns a generator for a spec. Each document must be well-formed, but the spec as a whole need not be
// valid.
func New(trustDomain string, docs []*spec.Document) *Generator {
	members := map[spec.Ref][]string{}
	g := &Generator{
		trustDomain: trustDomain, providers: map[string]*ztv1.IdentityProvider{}, moments: []time.Time{Start},
		plaintext: map[string]bool{},
	}
	for _, d := range docs {
		ref := spec.Ref{Namespace: d.GetMetadata().GetNamespace(), Name: d.GetMetadata().GetName()}
		switch {
		case d.GetWorkload() != nil:
			g.workload(ref, d.GetWorkload())
		case d.GetEdgeGateway() != nil:
			g.addGateway(ref, d.GetEdgeGateway())
		case d.GetEdgeRoute() != nil:
			g.routes = append(g.routes, d)
		case d.GetGrant() != nil:
			g.grants = append(g.grants, d)
			g.grant(d.GetGrant())
		case d.GetBlock() != nil:
			g.blocks = append(g.blocks, d)
			g.addTimesAround(d.GetBlock().GetUntil().AsTime(), d.GetBlock().GetUntil() != nil)
			g.callers = append(g.callers, d.GetBlock().GetSpiffeIds()...)
		case d.GetIdentityProvider() != nil:
			g.providers[ref.Name] = d.GetIdentityProvider()
			g.names = append(g.names, ref.Name)
		case d.GetException() != nil:
			g.addTimesAround(d.GetException().GetUntil().AsTime(), d.GetException().GetUntil() != nil)
			g.addAddresses(d.GetException().GetPeers())
			if d.GetException().GetFinding() == spec.FindingPlaintext {
				g.plaintext[ref.Namespace+"/"+d.GetException().GetSubject()] = true
			}
		case d.GetSegment().GetAllowPreflight():
			g.preflights = true
		case d.GetService().GetExternal() != nil:
			g.external(ref, d.GetService().GetExternal())
		case d.GetService() != nil:
			members[ref] = d.GetService().GetWorkloads()
		}
	}
	for i := range g.services {
		g.services[i].join(members)
	}
	g.callers = append(g.callers, policy.ID(trustDomain, spec.Ref{Namespace: "nowhere", Name: "nobody"}))
	g.addresses = append(g.addresses, netip.MustParseAddr("127.0.0.1"), netip.MustParseAddr("10.0.0.1"), netip.MustParseAddr("::1"))
	slices.Sort(g.names)
	return g
}

// external adds the requests to an external service, and the connections that it passes through.
func (g *Generator) external(ref spec.Ref, e *ztv1.External) {
	var hosts []string
	for _, h := range e.GetHosts() {
		if suffix, wild := strings.CutPrefix(h, "*"); wild {
			hosts = append(hosts, "any"+suffix, "api"+suffix, "v1.api"+suffix) // other services may declare these names
		} else {
			hosts = append(hosts, h)
		}
	}
	protocols := []string{spec.ExternalProtocol(e)}
	if e.GetTls().GetPassthrough() && protocols[0] != policy.TCP {
		protocols = append(protocols, policy.TCP)
	}
	for _, protocol := range protocols {
		port := &ztv1.Port{Name: spec.ExternalPort, Port: spec.DefaultExternalPort(spec.ExternalPorts(e)), Protocol: protocol}
		g.externals = append(g.externals, target{service: ref, port: port, hosts: hosts})
	}
}

// join adds the hosts of the Services that the workload belongs to.
func (t *target) join(members map[spec.Ref][]string) {
	for ref, names := range members {
		if ref.Namespace == t.service.Namespace && slices.Contains(names, t.service.Name) {
			t.aliases = append(t.aliases, ref)
		}
	}
	slices.SortFunc(t.aliases, spec.Ref.Compare)
	for _, ref := range t.aliases {
		host := ref.Name + "." + ref.Namespace + ".mesh"
		t.hosts = append(t.hosts, host, t.port.GetName()+"."+host)
	}
}

func (g *Generator) workload(ref spec.Ref, w *ztv1.Workload) {
	g.workloads = append(g.workloads, ref)
	g.callers = append(g.callers, policy.ID(g.trustDomain, ref))
	host := ref.Name + "." + ref.Namespace + ".mesh"
	for _, p := range w.GetServes() {
		g.services = append(g.services, target{service: ref, port: p, hosts: []string{host, p.GetName() + "." + host}})
	}
}

func (g *Generator) grant(grant *ztv1.Grant) {
	g.callers = append(g.callers, grant.GetFrom().GetSpiffeIds()...)
	g.paths = append(g.paths, grant.GetTo().GetPaths()...)
	for _, m := range grant.GetTo().GetMethods() {
		if strings.Contains(m, "/") {
			g.paths = append(g.paths, "/"+m)
		}
	}
	g.addTimesAround(grant.GetUntil().AsTime(), grant.GetUntil() != nil)
	when := grant.GetWhen()
	for name, values := range when.GetHeaders() {
		for _, v := range values.GetValues() {
			g.headers = append(g.headers, policy.Header{Name: name, Value: v})
		}
	}
	slices.SortFunc(g.headers, func(a, b policy.Header) int { return strings.Compare(a.Name+"\x00"+a.Value, b.Name+"\x00"+b.Value) })
	g.addAddresses(when.GetSourceCidrs())
	for _, w := range when.GetWindows() {
		g.addWindow(w)
	}
}

// addTimesAround adds times just before, at and after an expiration time.
func (g *Generator) addTimesAround(t time.Time, set bool) {
	if set {
		g.moments = append(g.moments, t.Add(-time.Second), t.Add(-time.Nanosecond), t, t.Add(time.Second), t.Add(time.Hour))
	}
}

// addWindow adds request times that are close to the start and the end of a time window. It covers several
// days, including the days on which daylight saving time changes in Europe and America.
func (g *Generator) addWindow(w *ztv1.Window) {
	zone, err := time.LoadLocation(w.GetZone())
	if err != nil {
		return
	}
	for _, day := range []time.Time{
		Start, Start.AddDate(0, 0, 1), Start.AddDate(0, 0, 3),
		time.Date(2026, time.March, 8, 0, 0, 0, 0, time.UTC), time.Date(2026, time.March, 29, 0, 0, 0, 0, time.UTC),
		time.Date(2026, time.October, 25, 0, 0, 0, 0, time.UTC), time.Date(2026, time.November, 1, 0, 0, 0, 0, time.UTC),
	} {
		for _, clock := range []string{w.GetStart(), w.GetEnd()} {
			var hour, minute int
			if _, err := fmt.Sscanf(clock, "%d:%d", &hour, &minute); err != nil {
				continue
			}
			at := time.Date(day.Year(), day.Month(), day.Day(), hour, minute, 0, 0, zone)
			g.moments = append(g.moments, at.Add(-time.Second), at, at.Add(time.Minute), at.Add(time.Hour))
		}
	}
}

// addAddresses adds source addresses at the boundaries of each IP range: the first and last address in the
// range, and the addresses just outside it.
func (g *Generator) addAddresses(list []string) {
	for _, s := range list {
		p, err := netip.ParsePrefix(s)
		if err != nil {
			continue
		}
		first := p.Masked().Addr()
		bytes := first.AsSlice()
		for bit := p.Bits(); bit < len(bytes)*8; bit++ {
			bytes[bit/8] |= 1 << (7 - bit%8)
		}
		last, _ := netip.AddrFromSlice(bytes)
		for _, a := range []netip.Addr{first, first.Prev(), last, last.Next()} {
			if a.IsValid() {
				g.addresses = append(g.addresses, a)
			}
		}
	}
}

// Instances returns instances for a random subset of the workloads. The generator also uses the addresses of
// these instances as source addresses in requests.
func (g *Generator) Instances(random Random) []policy.Instance {
	var out []policy.Instance
	for _, w := range g.workloads {
		if rarely(random, 4) {
			out = append(out, policy.Instance{Workload: w, Addresses: []netip.Addr{pick(random, g.addresses)}, Intercepts: rarely(random, 2)})
		}
	}
	return out
}

// Services returns the workloads to which requests can be sent.
func (g *Generator) Services() []spec.Ref {
	var out []spec.Ref
	for _, t := range g.services {
		out = append(out, t.service)
	}
	slices.SortFunc(out, spec.Ref.Compare)
	return slices.Compact(out)
}

// To returns a random request to a port of the given workload or external service. If the service parameter
// is the zero Ref, the request may go to any workload. The method returns false if it finds no port to send
// the request to.
func (g *Generator) To(random Random, service spec.Ref) (Request, bool) {
	var ports []target
	for _, t := range g.services {
		if service == (spec.Ref{}) || t.service == service {
			ports = append(ports, t)
		}
	}
	for _, t := range g.externals {
		if t.service == service {
			ports = append(ports, t)
		}
	}
	if len(ports) == 0 {
		return Request{}, false
	}
	at := pick(random, g.preferGranted(random, ports))
	r := Request{Request: policy.Request{Service: at.service, Port: at.port.GetName(), TCP: at.port.GetProtocol() == policy.TCP}}
	r.CallerID, r.Source, r.Time = pick(random, g.callers), pick(random, g.addresses), pick(random, g.moments)
	var grants []*spec.Document
	for _, d := range g.grants {
		if at.grantedBy(d) {
			grants = append(grants, d)
		}
	}
	if !r.TCP {
		r.Method, r.Path = pick(random, methods), g.somePath(random)
	}
	if len(grants) > 0 && !rarely(random, 8) {
		g.satisfyGrant(random, &r, at, pick(random, grants))
	}
	if len(g.blocks) > 0 && rarely(random, 4) {
		g.matchBlock(random, &r, pick(random, g.blocks).GetBlock())
	}
	g.mutate(random, &r, at)
	g.throughGateway(random, &r, at)
	if g.plaintext[at.service.String()+":"+r.Port] && rarely(random, 3) {
		r.Plaintext, r.CallerID = true, ""
	}
	if _, isTunnel := g.gatewayOf(r.CallerID); r.TCP && !isTunnel {
		r.Token, r.Authorization = policy.Token{}, nil
	}
	return r, true
}

// preferGranted usually returns only the ports that a grant covers, and occasionally all ports.
func (g *Generator) preferGranted(random Random, ports []target) []target {
	var some []target
	for _, t := range ports {
		if slices.ContainsFunc(g.grants, t.grantedBy) {
			some = append(some, t)
		}
	}
	if len(some) == 0 || rarely(random, 8) {
		return ports
	}
	return some
}

// grantedBy reports whether a grant covers the port. The result is an approximation.
func (t target) grantedBy(d *spec.Document) bool {
	to := d.GetGrant().GetTo()
	if len(to.GetPorts()) > 0 && !slices.Contains(to.GetPorts(), t.port.GetName()) {
		return false
	}
	if to.GetAllServices() || slices.Contains(to.GetNamespaces(), t.service.Namespace) {
		return true
	}
	if d.GetMetadata().GetNamespace() != t.service.Namespace {
		return false
	}
	return slices.ContainsFunc(to.GetServices(), func(name string) bool {
		ref, err := spec.ParseRef(name, t.service.Namespace)
		return err == nil && (ref == t.service || slices.Contains(t.aliases, ref))
	})
}

// The rarely function returns true if a random number below n has the largest possible value, which happens
// with a probability of about 1/n. The probability is lower with the "rapid" property-testing library, which
// favors small numbers.
func rarely(random Random, n int) bool { return random(n) == n-1 }

func pick[T any](random Random, list []T) T { return list[random(len(list))] }
