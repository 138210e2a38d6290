package trafficread

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/resolve"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
)

// addNames configures a resolver from the --log-caller, --log-service and --log-trust-domain flags.
func addNames(a *app.App, r *traffic.Resolver, o Options) error {
	r.TrustDomains = append(r.TrustDomains, o.trustDomains...)
	names := func(kind string) (all []string, _ error) {
		for _, ix := range r.Specs {
			some, _ := resolve.IndexedNames(ix)(kind)
			all = append(all, some...)
		}
		return all, nil
	}
	for _, text := range o.callers {
		c, err := parseCallerName(a, text, names, r.Specs)
		if err != nil {
			return app.DefaultHint(fmt.Errorf("--log-caller %s: %w", text, err), "use a value such as shop/web or 10.1.0.0/16=shop/web")
		}
		r.Callers = append(r.Callers, c)
	}
	r.Services = map[string]traffic.ServiceName{}
	for _, text := range o.services {
		host, name := cutAssignment(text)
		s, err := parseServiceName(a, name, names, r.Specs)
		if err != nil {
			return app.DefaultHint(fmt.Errorf("--log-service %s: %w", text, err), "use a value such as shop/orders or orders.example.com=shop/orders:http")
		}
		r.Services[strings.ToLower(host)] = s
	}
	return nil
}

// cutAssignment splits text of the form "[KEY=]VALUE" into its key and value.
func cutAssignment(text string) (key, value string) {
	i := strings.LastIndexByte(text, '=')
	return text[:max(i, 0)], text[i+1:]
}

func parseCallerName(a *app.App, text string, names resolve.NameLister, specs []*policy.Index) (c traffic.CallerName, err error) {
	from, name := cutAssignment(text)
	switch address, notAddress := netip.ParseAddr(from); {
	case from == "" || resolve.IsSPIFFEID(from):
		c.ID = from
	case notAddress == nil:
		c.Addresses = netip.PrefixFrom(address, address.BitLen())
	default:
		if c.Addresses, err = spec.ParseCIDR(from); err != nil {
			return c, err
		}
	}
	if c.Caller, err = resolve.Caller(a, name, names); err != nil || resolve.IsSPIFFEID(c.Caller) {
		return c, err
	}
	ref, err := spec.ParseRef(c.Caller, "")
	if err == nil && !slices.ContainsFunc(specs, func(ix *policy.Index) bool { _, ok := ix.Workload(ref); return ok }) {
		err = fmt.Errorf("the spec has no workload %s", ref)
	}
	return c, err
}

func parseServiceName(a *app.App, text string, names resolve.NameLister, specs []*policy.Index) (s traffic.ServiceName, err error) {
	name, _, _ := strings.Cut(text, ":")
	namespace, err := resolve.ServiceNamespace(a, name, names)
	if err != nil {
		return s, err
	}
	s.Service, s.Port, err = spec.ParseServicePort(text, namespace)
	if err == nil && !slices.ContainsFunc(specs, func(ix *policy.Index) bool { return ix.Resolve(s.Service) != nil }) {
		err = fmt.Errorf("the spec has no service %s", s.Service)
	}
	return s, err
}
