package plan

import (
	"bytes"
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// matchedHeaders returns the value of Plan.RepeatedHeaders. The sets give each header one value, but a request that repeats a
// header can match several rules that no single value matches together. Reordering those rules then changes its verdict.
func matchedHeaders(before, after version, changed []spec.Key) []string {
	names := map[string]bool{}
	for _, k := range changed {
		was, is := before.docs[k], after.docs[k]
		if k.Kind != spec.KindEdgeRoute && k.Kind != spec.KindServiceRoute || was != nil && is != nil && bytes.Equal(withoutPositiveWeights(was), withoutPositiveWeights(is)) {
			continue
		}
		for _, rule := range slices.Concat(rulesOf(was), rulesOf(is)) {
			for name := range rule.GetHeaders() {
				names[name] = true
			}
		}
	}
	return slices.Sorted(maps.Keys(names))
}

// rulesOf returns the rules of an EdgeRoute or a ServiceRoute, which may be nil.
func rulesOf(d *spec.Document) []*ztv1.RouteRule {
	if d == nil {
		return nil
	}
	return slices.Concat(d.GetEdgeRoute().GetRules(), d.GetServiceRoute().GetRules())
}

// withoutPositiveWeights returns the canonical form of a route without its positive weights.
func withoutPositiveWeights(d *spec.Document) []byte {
	d = &spec.Document{Document: proto.CloneOf(d.Document)}
	for _, rule := range rulesOf(d) {
		for _, b := range rule.GetTo() {
			if spec.BackendWeight(b) > 0 {
				b.Weight = nil
			}
		}
	}
	return spec.Canonical(d)
}

// OmittedLines describes the requests whose verdict may change although they are in neither Allowed nor Denied. The quote
// parameter formats text from the spec.
func (p *Plan) OmittedLines(quote func(string) string) (out []string) {
	if slices.ContainsFunc(p.RouteWarnings, func(w RouteWarning) bool { return w.Code == spec.WarnRoutePaths }) {
		out = append(out, "Requests with ambiguous paths change their verdict; see the warnings about routes.")
	}
	if len(p.RepeatedHeaders) > 0 {
		out = append(out, "Requests that repeat a matched header were not compared, and may change their verdict: "+quote(phrase.List(p.RepeatedHeaders, 10))+".")
	}
	return out
}
