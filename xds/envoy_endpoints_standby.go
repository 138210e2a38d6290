package xds

import (
	"bytes"
	"cmp"
	"math"
	"slices"

	endpointv3 "github.com/envoyproxy/go-control-plane/envoy/config/endpoint/v3"
	"google.golang.org/protobuf/types/known/anypb"
)

// A standby endpoint receives calls only while no preferred endpoint is healthy. It joins the last Envoy priority, with a weight
// that is negligible beside those of the preferred endpoints.
//
// An Envoy priority of its own would not do, because standby endpoints are often dead machines. When no endpoint is healthy, as
// after an ejection or just after a new grant, Envoy divides the calls among the priorities by their number of endpoints. Within
// a priority, it keeps following the weights.

// standbyMetadata is the metadata key that marks a standby endpoint.
const standbyMetadata = "ztmesh.standby"

// demoteStandby prefers the endpoints with the lowest value of Endpoint.Standby, and turns the others into standby endpoints. It
// drops a standby endpoint at the address of a preferred one, because Envoy would keep only one of the two.
func demoteStandby(eps []Endpoint) []Endpoint {
	if !slices.ContainsFunc(eps, func(e Endpoint) bool { return e.Standby != eps[0].Standby }) {
		return eps
	}
	lowest := slices.MinFunc(eps, func(a, b Endpoint) int { return cmp.Compare(a.Standby, b.Standby) }).Standby
	place := func(e Endpoint) [2]string { return [2]string{e.Network, joinPort(e.Address, e.Port)} }
	taken, total := map[[2]string]bool{}, uint32(0)
	for _, e := range eps {
		taken[place(e)] = taken[place(e)] || e.Standby == lowest
		total += e.weight()
	}
	for i, e := range eps {
		if eps[i].demoted = e.Standby > lowest; !eps[i].demoted {
			eps[i].Weight = e.weight() * (math.MaxUint32 / total) // Envoy limits the sum of the weights
		}
	}
	return slices.DeleteFunc(eps, func(e Endpoint) bool { return e.demoted && taken[place(e)] })
}

func isStandby(e *endpointv3.LbEndpoint) bool {
	_, marked := e.GetMetadata().GetFilterMetadata()[standbyMetadata]
	return marked
}

// WithoutStandby returns an encoded endpoints resource without its standby endpoints, or nil if it has none.
func WithoutStandby(resource *anypb.Any) *anypb.Any {
	cla := &endpointv3.ClusterLoadAssignment{}
	if !bytes.Contains(resource.GetValue(), []byte(standbyMetadata)) || resource.UnmarshalTo(cla) != nil {
		return nil
	}
	for _, group := range cla.Endpoints {
		group.LbEndpoints = slices.DeleteFunc(group.LbEndpoints, isStandby)
	}
	return mustResource(cla.ClusterName, cla).Body
}
