package xds

import (
	"encoding/json"
	"slices"
	"strings"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	setstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
	compositev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/composite/v3"
	extprocv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/ext_proc/v3"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/internal/wire/leasecall"
	"github.com/ztmesh/ztmesh/internal/wire/opencalls"
)

// With Features.LeasesRequests, each request to an external service holds a delayed lease (see authz_stream_revocation.go),
// both at the caller and at an egress gateway. A server evaluates its Grants. The agent itself compares the requests and
// the connections in OpenCallsLog with a list of destinations, which is in the metadata of the routes.

const (
	openDestinations = "destinations"   // the field of openMetadata that holds opencalls.Services
	allowedRouteKey  = "zt.lease.route" // the filter state key that holds the route of an allowed request
	reservedKey      = "zt.reserved"    // the filter state key that holds the reserved ranges that a connection may use

	// externalGrace replaces leaseGrace, because nobody has opted in to these leases. It cannot be unlimited, because each
	// call reserves 16 bytes for every retry.
	externalGrace = 5 * time.Minute
)

// leaseExternalRequests returns the filters that start those leases. The role is a value of leasecall.ExternalHeader. The
// filters must follow the RBAC filter, so that they cannot match a denied request late (see ownedByRequest).
func (b *builder) leaseExternalRequests(role string) []*corev3.TypedExtensionConfig {
	attributes := []string{leasecall.ExternalRoute, leasecall.ExternalPort, leasecall.ExternalReserved}
	if role == leasecall.Forwarded {
		attributes = append(attributes, leasecall.Caller)
	}
	call := b.requestLease("", attributes, "authorization", "proxy-authorization")
	call.GrpcService.InitialMetadata = []*corev3.HeaderValue{{Key: leasecall.ExternalHeader, Value: role}}
	call.ProcessingMode.ResponseHeaderMode, call.MetadataOptions = extprocv3.ProcessingMode_SKIP, nil
	call.GrpcService.RetryPolicy.NumRetries = wrapperspb.UInt32(uint32(2 * externalGrace / leaseDelay))
	return []*corev3.TypedExtensionConfig{
		b.filterConfig("allowed", setFilterState(allowedRouteKey, "%ROUTE_NAME%")),
		b.filterConfig("lease", b.leaseFilter(&fieldMatch{
			Predicate: b.matches(b.filterStateInput(allowedRouteKey), beginsWith(leasecall.ExternalRoutePrefix)),
			OnMatch:   b.execute(&compositev3.ExecuteFilterAction{TypedConfig: b.filterConfig("call", call)}),
		})),
	}
}

// describeServer gives the routes of an external service the metadata for the attributes of their leases, and returns them.
func (b *builder) describeServer(routes []*routev3.Route, e *Egress, port uint32) []*routev3.Route {
	for _, r := range routes {
		if b.leasesRequests() && r.GetRoute() != nil {
			r.Metadata = &corev3.Metadata{FilterMetadata: map[string]*structpb.Struct{
				openMetadata: {Fields: map[string]*structpb.Value{
					"port": structpb.NewStringValue(portText(port)), "reserved": structpb.NewStringValue(strings.Join(e.AllowedAddresses, " ")),
				}},
			}}
		}
	}
	return routes
}

// connectionDestination returns the value of destinationTag for the connections whose host is in a filter state key.
func connectionDestination(hostKey string) string {
	return stateFormat(hostKey) + " %DOWNSTREAM_LOCAL_PORT% " + stateFormat(reservedKey)
}

// noteReserved returns the filter state values that set reservedKey, given the CEL expression for a connection's service.
// The agent cannot look these addresses up, because they may change before the log entry arrives.
func (b *builder) noteReserved(service string, services []Egress) (values []*setstatev3.FilterStateValue) {
	var entries []lookupEntry
	for i := range services {
		if e := &services[i]; b.leasesRequests() && len(e.AllowedAddresses) > 0 {
			entries = append(entries, lookupEntry{e.Service, strings.Join(e.AllowedAddresses, " ")})
		}
	}
	for _, expression := range lookupExpressions(service, entries, 64) {
		values = append(values, b.computed(reservedKey, expression))
	}
	return values
}

// destinationsField returns the value of openDestinations for the services that a proxy may call.
func (b *builder) destinationsField(services []Egress) *structpb.Value {
	all := opencalls.Services{}
	for i := range services {
		e := &services[i]
		s := opencalls.Service{
			Hosts: e.Hosts, Addresses: prefixesOf(e.Addresses), Ports: names.NewPortSet(e.ports(), slices.Clone(e.PortRanges)...),
			Reserved: prefixesOf(e.AllowedAddresses), Connections: e.allowsConnections(),
		}
		if e.ClientCertificate != nil {
			s.Certificate = e.ClientCertificate.Name
		}
		all[e.Service] = s
	}
	text, err := json.Marshal(all)
	if err != nil {
		b.errs = append(b.errs, err)
	}
	return structpb.NewStringValue(string(text))
}

// listForwardedServices is like listOpenServices for the routes of an egress gateway, whose gates enforce the Blocks.
func (b *builder) listForwardedServices(rc *routev3.RouteConfiguration) {
	if b.leasesRequests() {
		setAgentMetadata(rc, openMetadata, map[string]*structpb.Value{openDestinations: b.destinationsField(b.c.forwardedDestinations())})
	}
}

func (c *Config) forwardedDestinations() (out []Egress) {
	for _, s := range c.Forwarded() {
		out = append(out, s.destination())
	}
	return out
}

// ReadOpenDestinations returns the description of the external servers to which a proxy may keep calls open, given its
// OutboundHTTP routes or the routes of EgressGatewayPort. The result is empty if the routes have none.
func ReadOpenDestinations(routes *anypb.Any) string {
	metadata, _ := metadataOf(routes.GetValue()) // nil has no fields
	return metadata.GetFilterMetadata()[openMetadata].GetFields()[openDestinations].GetStringValue()
}
