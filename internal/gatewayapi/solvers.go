package gatewayapi

import (
	"cmp"
	"fmt"
	"strings"

	gwv1 "sigs.k8s.io/gateway-api/apis/v1"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	"github.com/ztmesh/ztmesh/internal/net/http01"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// For each HTTP-01 challenge, cert-manager creates a route to a pod that returns one fixed text. The gateway returns that
// text itself. The pod therefore needs no sidecar, and its service account, which other pods share, needs no identity or Grant.

// SolversAnnotation on the chart's GatewayClass lets gateways answer for solver pods.
const SolversAnnotation = "ztmesh.dev/cert-manager"

// hidesWildcard explains why a route with only challenges must not list a host, or returns "". The host's other requests
// would no longer reach an ordinary EdgeRoute for a wildcard, because only derived routes have fallbacks.
func (t *translator) hidesWildcard(r *route, a attachment) (why string) {
	if !onlyChallenges(r.rules) {
		return ""
	}
	for _, d := range t.Documents {
		for _, at := range claimsOf(d) {
			switch {
			case at.gateway != a.gateway.Ref() || !spec.RouteHasScheme(d.GetEdgeRoute(), spec.IsPlainListener(a.listener)):
			case at.host == a.host:
				return ""
			case !d.IsDerived() && hostpattern.Covers(at.host, a.host):
				why = fmt.Sprintf("the challenge would take %s from the wildcard in %s; add the host to that route", a.host, d.Key())
			}
		}
	}
	return why
}

// answerChallenge returns the rule with which a gateway answers in place of a solver pod, or nil if the rule of a route
// does not lead to one. Such a rule has only the path of the pod's challenge, and the pod is in the route's namespace.
func (t *translator) answerChallenge(r *route, name string, rule gwv1.HTTPRouteRule) *ztv1.RouteRule {
	if len(rule.Matches) != 1 || len(rule.BackendRefs) != 1 || len(rule.Filters) > 0 {
		return nil
	}
	m, ref := rule.Matches[0], rule.BackendRefs[0]
	if m.Path == nil || text(m.Path.Type, "") != exact || m.Method != nil || len(m.Headers)+len(m.QueryParams) > 0 ||
		text(ref.Kind, kindService) != kindService || text(ref.Namespace, r.key.Namespace) != r.key.Namespace {
		return nil
	}
	service := t.Service(spec.Ref{Namespace: r.key.Namespace, Name: string(ref.Name)})
	token, thumbprint, _ := strings.Cut(cmp.Or(service, &Service{}).Challenge, ".")
	switch path := http01.Prefix + token; {
	case token == "" || path != text(m.Path.Value, ""):
	case !t.answersChallenges:
		r.unresolved = cmp.Or(r.unresolved, faultf(gwv1.RouteReasonBackendNotFound,
			"the Service %s leads to cert-manager's solver, which is not in the mesh; set the Helm value gatewayAPI.certManager to true", ref.Name))
	default:
		return &ztv1.RouteRule{Name: name, Paths: []string{path}, AcmeThumbprint: thumbprint}
	}
	return nil
}
