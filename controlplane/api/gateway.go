package api

import (
	"fmt"
	"slices"

	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The codes of the warnings about gateways.
const (
	warnGatewayUnusable = "gateway-unusable"
	warnGatewayDown     = "gateway-down"
	warnNoConsent       = "consent-missing"
)

// checkGatewayInstance returns an error if an instance of an EdgeGateway has no agent or no proxy.
func (s *Server) checkGatewayInstance(i *logv1.Instance) error {
	v, err := s.cfg.Views.At(s.cfg.Log.State())
	if err != nil {
		return err
	}
	ref, _ := spec.ParseRef(i.Workload, "") // an invalid name is not a gateway
	if v.Index.IsGateway(ref) && (!i.Agent || i.Proxyless) {
		return apierr.Errorf(codes.FailedPrecondition, "%s is an EdgeGateway, whose instances need both an agent and a proxy; start this instance with \"ztagent run\"", ref)
	}
	return nil
}

// gatewayWarnings returns a warning for each external service that cannot use its gateway, and for each gateway that
// has callers or routes but no instance to serve them.
func gatewayWarnings(v *view.View, proxies []*ztv1.Proxy) (out []*ztv1.Warning) {
	v.Index.Services(func(service spec.Ref) bool {
		if problem, hint := v.Index.ViaProblem(service); problem != "" {
			out = append(out, &ztv1.Warning{
				Code: warnGatewayUnusable, Subject: service.String(), Message: fmt.Sprintf("all calls to %s are denied, because %s", service, problem), Hint: hint,
			})
		}
		return true
	})
	v.Index.Gateways(func(g *policy.Gateway) bool {
		name := g.Ref.String()
		if slices.ContainsFunc(proxies, func(p *ztv1.Proxy) bool { return p.Workload == name && p.Connected && !p.Withdrawn }) {
			return true
		}
		var services []string
		for _, f := range v.Index.GatewayServices(g.Ref) {
			services = append(services, f.Service.String())
		}
		if services = append(services, v.Index.PublicHosts(g.Ref)...); services != nil {
			out = append(out, &ztv1.Warning{
				Code: warnGatewayDown, Subject: name,
				Message: fmt.Sprintf("EdgeGateway %s has no connected instance in service, so the calls to %s may fail", name, phrase.List(services, 3)),
				Hint:    fmt.Sprintf("start an agent for the gateway; \"ztctl token create %s\" creates its join token", name),
			})
		}
		return true
	})
	return out
}

// consentWarnings returns a warning for each document that depends on another namespace's consent and lacks it.
func (s *Server) consentWarnings(v *view.View) (out []*ztv1.Warning) {
	for _, w := range v.ConsentWarnings(s.cfg.Now()) {
		out = append(out, &ztv1.Warning{Code: warnNoConsent, Subject: w.Key.Namespace + "/" + w.Key.Name, Message: w.Key.String() + ": " + w.Message, Hint: w.Hint})
	}
	return out
}
