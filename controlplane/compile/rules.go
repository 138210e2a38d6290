package compile

import (
	"cmp"
	"net/netip"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/internal/wire/instanceblock"
	"github.com/ztmesh/ztmesh/xds"
)

var pathKinds = map[policy.PathKind]xds.PathKind{
	policy.Exact:   xds.Exact,
	policy.Rest:    xds.Rest,
	policy.Pattern: xds.Pattern,
	policy.OfUser:  xds.UserPattern,
}

func (c *compiler) rules(list []policy.Rule) []xds.Rule {
	if len(list) == 0 {
		return nil
	}
	out := make([]xds.Rule, 0, len(list))
	for i := range list {
		if r, ok := c.rule(&list[i]); ok {
			out = append(out, r)
		}
	}
	return out
}

// rule compiles one rule. It returns false if no request can match, which happens when an upgrade rule does
// not allow GET.
func (c *compiler) rule(r *policy.Rule) (xds.Rule, bool) {
	out := xds.Rule{Grant: r.Grant.String(), Callers: c.callers(r.Callers), Methods: r.Methods, Upgrades: r.Upgrades}
	if r.Upgrades != nil {
		// An upgrade is a GET request (RFC 6455, section 4.1). Envoy converts an extended CONNECT to a GET
		// before it evaluates the rules.
		if r.Methods != nil && !slices.Contains(r.Methods, "GET") {
			return xds.Rule{}, false
		}
		out.Methods = []string{"GET"}
	}
	out.Paths, out.Headers = paths(r.Paths), headers(r.Headers)
	out.PathClaims, out.Except = pathClaims(r.PathClaims), excepts(r.Except)
	out.Windows = windows(r.Windows)
	out.Until, out.Sources, out.Preflight = r.Until, prefixes(r.Sources), r.Preflight
	if r.Callers.Gateways != nil {
		out.Sources, out.Clients = nil, out.Sources
	}
	if r.CEL != nil {
		out.CEL = r.CEL.String()
	}
	if r.Users != nil {
		out.Users = &xds.Users{Provider: r.Users.Provider, MaxAge: r.Users.MaxAge}
		for _, claim := range r.Users.Claims {
			out.Users.Claims = append(out.Users.Claims, xds.Claim{Path: claim.Path, Kind: xds.ClaimKind(claim.Kind), Values: claim.Values})
		}
	}
	return out, true
}

func paths(list []policy.Path) []xds.Path {
	if len(list) == 0 {
		return nil
	}
	out := make([]xds.Path, len(list))
	for i, p := range list {
		out[i] = xds.Path{Value: p.Pattern, Kind: pathKinds[p.Kind]}
	}
	return out
}

func headers(list []policy.HeaderValues) []xds.Header {
	var out []xds.Header
	for _, h := range list {
		out = append(out, xds.Header{Name: h.Name, Values: h.Values})
	}
	return out
}

// The callers method converts a set of callers to SPIFFE IDs and ID prefixes. It generates them for the
// mesh's trust domain and for each trust domain alias.
func (c *compiler) callers(from policy.Callers) xds.Callers {
	out := xds.Callers{Any: from.Any, Domains: from.Domains}
	domains := 1 + len(c.trust.Aliases)
	out.IDs = slices.Grow(out.IDs, len(from.Workloads)*domains+len(from.IDs))
	for i := range domains {
		td := c.ix.TrustDomain()
		if i > 0 {
			td = c.trust.Aliases[i-1]
		}
		for _, w := range from.Workloads {
			out.IDs = append(out.IDs, policy.ID(td, w))
		}
		for _, g := range from.Gateways {
			out.IDs = append(out.IDs, policy.ID(td, g))
		}
		for _, ns := range from.Namespaces {
			out.Prefixes = append(out.Prefixes, policy.IDPrefix(td, ns))
		}
	}
	out.IDs = append(out.IDs, from.IDs...)
	return out
}

func (c *compiler) blocks(list []policy.Block) []xds.Block {
	var out []xds.Block
	for _, b := range list {
		to := xds.Block{Name: b.Name.String()}
		if b.Callers != nil {
			callers := c.callers(*b.Callers)
			to.Callers = &callers
		}
		for _, i := range b.Instances {
			to.Subjects = append(to.Subjects, instanceblock.Subject(i.Workload.String(), i.ID))
		}
		if b.Users != nil {
			to.Issuer = b.Users.Issuer
			to.Users = &xds.Users{Provider: b.Users.Provider, Claims: []xds.Claim{
				{Path: b.Users.Claim().Path, Kind: xds.StringClaim, Values: b.Users.Subjects},
			}}
		}
		out = append(out, to)
	}
	return out
}

func pathClaims(list []policy.Claim) map[string][]string {
	if len(list) == 0 {
		return nil
	}
	out := make(map[string][]string, len(list))
	for _, c := range list {
		out[c.Name] = c.Path
	}
	return out
}

func excepts(list []policy.Except) []xds.Except {
	var out []xds.Except
	for _, e := range list {
		to := xds.Except{Methods: e.Methods}
		for _, p := range e.Paths {
			to.Paths = append(to.Paths, cmp.Or(strings.TrimSuffix(p.String(), "/**"), "/"))
		}
		out = append(out, to)
	}
	return out
}

func windows(list []policy.Window) []xds.Window {
	var out []xds.Window
	for _, w := range list {
		out = append(out, xds.Window{Zone: w.Zone, Days: w.Days, Start: w.Start, End: w.End})
	}
	return out
}

func prefixes(list []netip.Prefix) []string {
	var out []string
	for _, p := range list {
		out = append(out, p.String())
	}
	return out
}
