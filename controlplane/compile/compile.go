// Package compile translates the policy of one workload into the configuration of its proxies (xds.Config).
//
// The package is only a translation layer. Package policy defines the meaning of a spec, and package xds
// builds the Envoy resources. If a proxy ever decides a request differently than policy.Decide does, the bug
// is in this package or in xds.
//
// Compilation does not depend on instances, addresses, certificates, or the time. It also does not depend on
// the order of the documents, because every list keeps the sorted order in which policy.Index returns it.
//
// The package is used by the reconcile loop, by package apply for dry runs, and by ztctl. It is safe for
// concurrent use.
package compile

import (
	"fmt"
	"net/netip"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/xds"
)

// Workload returns the proxy configuration for ref. It returns an error if ref is not declared or if package
// xds cannot build the result. Building never fails for a spec that spec.Check accepts.
//
// The ix parameter is the enforced spec. It must not contain expired Blocks or Exceptions; see
// policy.Index.WithoutExpired. The proposed parameter is the same spec with all proposed changes applied, or
// nil if there are none. If the proposed changes or any shadow-mode grants would alter a port's rules, the
// port also gets a shadow policy, which proxies evaluate but do not enforce.
//
// For example, given
//
//	Workload shop/web, shop/admin; Workload shop/orders serves http 8080 (http)
//	Grant shop/web-reads: from web to orders, GET /orders/**
//	Grant shop/all-post:  from namespace shop to orders, POST
//
// shop/orders gets
//
//	inbound http 8080 → 127.0.0.1:8080, host orders.shop.mesh
//	  gate   spiffe://td/ns/shop/sa/{admin,orders,web}           who may connect
//	  rules  shop/all-post   spiffe://td/ns/shop/sa/  POST       what they may call
//	         shop/web-reads  spiffe://td/ns/shop/sa/web  GET /orders/**
//
// and shop/web gets the destination shop/orders http, whose certificate must have exactly the SAN
// spiffe://td/ns/shop/sa/orders. A grant from a whole namespace appears in the rules as a single ID prefix,
// but in the connection gate as one ID for each declared workload.
func Workload(ix, proposed *policy.Index, ref spec.Ref) (*xds.Config, error) {
	return (&compiler{ix: ix, proposed: proposed}).workload(ref)
}

func (c *compiler) workload(ref spec.Ref) (*xds.Config, error) {
	ix := c.ix
	w, ok := ix.Workload(ref)
	if !ok {
		return nil, fmt.Errorf("workload %s is not declared", ref)
	}
	c.w, c.trust = w, ix.Trust()
	enforced := ix.Inbound(ref)
	externals := ix.Externals(ref)
	callable, unchecked := c.callable(externals)
	out := &xds.Config{
		TrustDomain:      ix.TrustDomain(),
		Workload:         ref.String(),
		ID:               w.ID,
		MaxConnectionAge: enforced.MaxConnectionAge,
		SamplePercent:    enforced.SamplePercent,
		AccessLog:        xds.AccessLog(enforced.AccessLog),
		BasicStats:       ix.BasicEnvoyStats(),
		Aliases:          c.trust.Aliases,
		Federated:        c.trust.Federated,
		Destinations:     callable,
		TCPCalls:         c.tcpCalls(),
		Egress:           c.egress(externals),
		SPIRE:            ix.Settings(ref).SPIRE,
		Gateway:          c.gateway(enforced),
		ByAddress:        ix.RoutesByAddress(),
		Networks:         c.networks(),
		Interception: xds.Interception{
			Mode: w.Intercept.Mode, RefuseOthers: w.Intercept.RefuseOthers, Virtual: ix.VirtualRange().String(), DNSServers: w.DNSServers,
			RefuseUDP: ix.RefusesUDP(w), UDPDestinations: w.UDPDestinations,
			ListsIPv4: w.ListsFamilyOf(netip.IPv4Unspecified()), ListsIPv6: w.ListsFamilyOf(netip.IPv6Unspecified()),
		},
	}
	out.UngrantedEgress = c.ungrantedEgress(externals)
	if enforced.Ingress != nil {
		callable = nil // the grants of a gateway are for its clients, and not for its spans
		out.Providers = providers(enforced.Providers, nil)
	}
	out.Tracing = tracing(ix.Tracing(), callable, enforced.ReceivesSpans)
	for _, p := range w.Ports {
		out.Interception.Served = append(out.Interception.Served, p.Number)
	}
	if len(enforced.Ports) > 0 {
		c.inbound(out, enforced)
	}
	c.addEgressSettings(out)
	checked := *out
	checked.Destinations = unchecked
	if err := checked.Validate(); err != nil {
		return nil, fmt.Errorf("workload %s: %w", ref, err)
	}
	return out, nil
}

// compiler holds the state of one call to Workload.
type compiler struct {
	ix       *policy.Index
	proposed *policy.Index // nil if there are no proposals
	batch    *Batch        // nil if nothing is shared
	w        *policy.Workload
	trust    policy.Trust
}
