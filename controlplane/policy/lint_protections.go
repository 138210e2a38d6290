package policy

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/internal/pathparam"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// maxParameterWarnings keeps a spec with many thousands of such paths from producing a huge response.
const maxParameterWarnings = 1000

// LintProtections warns about the paths and client addresses in docs that may not protect what they appear to protect. Unlike
// Lint, it reads the documents as they are written, including Assertions. The index must contain the documents.
func (ix *Index) LintProtections(docs []*spec.Document) spec.Problems {
	l := &protectionLinter{ix: ix, grants: map[spec.Ref]bool{}, trust: map[spec.Ref]*addressTrust{}}
	for _, d := range docs {
		if l.parameters(d); d.GetKind() == spec.KindGrant {
			l.grants[d.Ref()] = true
		}
	}
	for _, d := range docs {
		if spec.LimitsClients(d.GetGrant()) {
			l.grantClients(d)
		} else if d.GetKind() == spec.KindEdgeGateway {
			l.gatewayClients(d)
		}
	}
	return spec.Join(l.out)
}

type protectionLinter struct {
	ix     *Index
	out    spec.Problems
	grants map[spec.Ref]bool          // the Grants among the documents
	trust  map[spec.Ref]*addressTrust // a cache, by gateway
}

func (l *protectionLinter) add(d *spec.Document, path string, n note) {
	p := spec.Problem{Code: n.code, Path: path, Message: n.message, Hint: n.hint, Document: d.Key()}
	p.File, p.Line, p.Column = d.At(path)
	l.out = append(l.out, p)
}

// A pathUse describes what a parameter such as ":id" does in one kind of field, and how to replace it.
type pathUse struct{ effect, hint string }

const onlyText = "matches only that text"

var (
	inPattern    = pathUse{onlyText, "To match any segment, write {NAME} or *."}
	inProtection = pathUse{"matches any segment here, but only that text in a Grant's paths", "Write {NAME} or *, which match any segment in every list of paths."}
	inUserPath   = pathUse{onlyText, "Write * to match any segment, or a claim's name in braces to match the user's value."}
	inTest       = pathUse{"is sent as that text, so the test says nothing about other values", "Use a real value, or write a \"never\" or \"always\" statement with {NAME}."}
	inNewPath    = pathUse{"is sent as that text, and is not replaced with a part of the request's path", "Use a literal path. A prefix keeps the part of the path that \"**\" matches."}
)

// parameters warns about each path of a document that has a web framework's parameter.
func (l *protectionLinter) parameters(d *spec.Document) {
	one := func(use pathUse, path, field string, args ...any) {
		for segment := range strings.SplitSeq(path, "/") {
			if name := pathparam.Name(segment); name != "" && len(l.out) < maxParameterWarnings {
				hint := strings.Replace(use.hint, "NAME", strings.ReplaceAll(name, "-", "_"), 1)
				l.add(d, fmt.Sprintf(field, args...), note{spec.WarnPathParameter, fmt.Sprintf("%q in %s %s", segment, path, use.effect), hint})
				return
			}
		}
	}
	list := func(use pathUse, paths []string, field string, args ...any) {
		for i, path := range paths {
			one(use, path, field+"[%d]", append(slices.Clip(args), i)...)
		}
	}
	to := d.GetGrant().GetTo()
	list(inPattern, to.GetPaths(), "spec.to.paths")
	list(inUserPath, to.GetUserPaths(), "spec.to.userPaths")
	for i, x := range to.GetExcept() {
		list(inProtection, x.GetPaths(), "spec.to.except[%d].paths", i)
	}
	for i, r := range d.GetEdgeRoute().GetRules() {
		list(inPattern, r.GetPaths(), "spec.rules[%d].paths", i)
		one(inNewPath, r.GetRewrite().GetPath(), "spec.rules[%d].rewrite.path", i)
		one(inNewPath, r.GetRewrite().GetPrefix(), "spec.rules[%d].rewrite.prefix", i)
		one(inNewPath, r.GetRedirect().GetPath(), "spec.rules[%d].redirect.path", i)
		one(inNewPath, r.GetRedirect().GetPrefix(), "spec.rules[%d].redirect.prefix", i)
	}
	for i, r := range d.GetServiceRoute().GetRules() {
		list(inPattern, r.GetPaths(), "spec.rules[%d].paths", i)
	}
	for i, st := range d.GetAssertion().GetNever() {
		list(inProtection, st.GetTo().GetPaths(), "spec.never[%d].to.paths", i)
	}
	for i, st := range d.GetAssertion().GetAlways() {
		list(inPattern, st.GetTo().GetPaths(), "spec.always[%d].to.paths", i)
	}
	for i, t := range d.GetAssertion().GetTests() {
		one(inTest, testedPath(t), "spec.tests[%d].request", i)
	}
}

// testedPath returns the path of a test's request, without the query. It is empty if the request is invalid.
func testedPath(t *ztv1.Test) string {
	var target string
	if spec.IsURLRequest(t.GetRequest()) {
		r, _ := spec.ParseURLRequest(t.GetRequest())
		target = r.Path
	} else {
		r, _ := spec.ParseRequest(t.GetRequest(), spec.MeshNamespace) // the path does not depend on the namespace
		target = r.Path
	}
	path, _, _ := strings.Cut(target, "?")
	return path
}

// addressTrust describes the peers that may report a client's address to a gateway.
type addressTrust struct {
	gateway   spec.Ref
	open      *ztv1.GatewayListener // the first listener that believes every peer without saying so, or nil
	balancers []netip.Prefix        // sorted and disjoint
}

// trustOf returns the addressTrust of a gateway. A range that covers every address states that the owners accept the risk.
func (l *protectionLinter) trustOf(gateway spec.Ref) *addressTrust {
	if t := l.trust[gateway]; t != nil {
		return t
	}
	t := &addressTrust{gateway: gateway}
	l.trust[gateway] = t
	g, ok := l.ix.Gateway(gateway)
	if !ok {
		return t
	}
	var all []netip.Prefix
	for _, listener := range g.document.GetListeners() {
		if t.open == nil && len(listener.GetLoadBalancerCidrs()) == 0 && (listener.GetTrustedHops() > 0 || listener.GetProxyProtocol()) {
			t.open = listener
		}
		for _, text := range listener.GetLoadBalancerCidrs() {
			if p, err := spec.ParseCIDR(text); err == nil && p.Bits() > 0 {
				all = append(all, p)
			}
		}
	}
	slices.SortFunc(all, comparePrefix)
	for _, p := range all {
		if n := len(t.balancers); n == 0 || !t.balancers[n-1].Overlaps(p) {
			t.balancers = append(t.balancers, p)
		}
	}
	return t
}

// risks returns the reasons why a client of the gateway may get past a grant's sourceCIDRs.
func (t *addressTrust) risks(g *grant) (out []note) {
	sources := slices.DeleteFunc(slices.Clone(g.conditions.Sources), func(p netip.Prefix) bool { return p.Bits() == 0 })
	if t.open != nil && len(sources) > 0 {
		setting := "trustedHops"
		if t.open.GetTrustedHops() == 0 {
			setting = "proxyProtocol"
		}
		out = append(out, note{
			spec.WarnForgeableClient,
			fmt.Sprintf("anyone who connects directly to port %d of EdgeGateway %s can claim an address in the sourceCIDRs of Grant %s, because the port has %s but no loadBalancerCIDRs",
				spec.ListenerPort(t.open), t.gateway, g.ref, setting),
			"Set loadBalancerCIDRs on the gateway's listeners. If a firewall already admits only the load balancer, list 0.0.0.0/0 and ::/0.",
		})
	}
	for _, source := range sources {
		i, _ := slices.BinarySearchFunc(t.balancers, source, comparePrefix)
		for _, balancer := range t.balancers[max(i-1, 0):min(i+1, len(t.balancers))] {
			if balancer.Overlaps(source) {
				return append(out, note{
					spec.WarnBalancerClient,
					fmt.Sprintf("%s in the sourceCIDRs of Grant %s overlaps %s in the loadBalancerCIDRs of EdgeGateway %s, so the Grant matches any client for which a load balancer's address is reported",
						source, g.ref, balancer, t.gateway),
					"Leave the load balancers' addresses out of sourceCIDRs, or narrow loadBalancerCIDRs.",
				})
			}
		}
	}
	return out
}

// grantClients warns about the risks of a Grant's sourceCIDRs.
func (l *protectionLinter) grantClients(d *spec.Document) {
	if g, ok := l.ix.grants.Get(key(d.Ref())); ok && !g.isApproval() {
		var all []note
		for _, gateway := range g.callers.Gateways {
			all = withNewCodes(all, l.trustOf(gateway).risks(g))
		}
		for _, n := range all {
			l.add(d, "spec.when.sourceCIDRs", n)
		}
	}
}

// gatewayClients is like grantClients for the owners of a gateway. It omits the Grants that get their own warning.
func (l *protectionLinter) gatewayClients(d *spec.Document) {
	var all []note
	walk(l.ix.byCaller, []byte(gatewayTerm(d.Ref())), func(g *grant) bool {
		if !l.grants[g.ref] && !g.isApproval() && slices.Contains(g.callers.Gateways, d.Ref()) {
			all = withNewCodes(all, l.trustOf(d.Ref()).risks(g))
		}
		return true
	})
	for _, n := range all {
		l.add(d, "spec.listeners", n)
	}
}

// withNewCodes appends the notes whose codes are not in the list yet.
func withNewCodes(list, more []note) []note {
	return append(list, slices.DeleteFunc(more, func(n note) bool {
		return slices.ContainsFunc(list, func(earlier note) bool { return earlier.code == n.code })
	})...)
}
