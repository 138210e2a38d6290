package spec

import (
	"github.com/ztmesh/ztmesh/internal/net/http01"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// checkChallenge checks a rule that answers an ACME challenge. No Grant applies to it, so it can do nothing else.
func (r *documentChecker) checkChallenge(path string, rule *ztv1.RouteRule) {
	if !r.document.IsDerived() || http01.Response(rule.GetPaths(), rule.GetAcmeThumbprint()) == "" || len(rule.GetTo()) > 0 || rule.GetRedirect() != nil {
		r.report(codeBadValue, path+".acmeThumbprint", "Remove the field. To get certificates by ACME, set acme in the gateway's listener.",
			"acmeThumbprint is only for the rules that the servers derive for cert-manager's challenges")
	}
}
