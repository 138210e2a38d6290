// Package xdscheck is a test helper that checks and prints the resources and configurations that package xds
// generates.
package xdscheck

import (
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strings"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	extauthzv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/ext_authz/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	tcpproxyv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"
	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"
	"go.yaml.in/yaml/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/anypb"

	"github.com/ztmesh/ztmesh/xds"
)

// Consistent checks a set of xDS resources. It returns an error for each of these problems:
//   - a reference to a resource that does not exist
//   - an unreferenced route or extension, which Envoy would never request or ACK
//   - a resource with the wrong type, name or hash
func Consistent(r *xds.Resources) error {
	c := &consistency{r: r, used: map[string]bool{}}
	for typeURL, byName := range *r {
		for name, res := range byName {
			c.name = name
			c.filed(typeURL, name, res)
		}
	}
	for _, res := range r.All() {
		c.name = res.Name
		m, err := res.Any().UnmarshalNew()
		if err != nil {
			c.fault("%w", err)
			continue
		}
		c.checkName(res, m)
		c.walk(m.ProtoReflect())
	}
	for _, res := range r.All() {
		if (res.Type == xds.RouteType || res.Type == xds.ExtensionType) && !c.used[res.Type+res.Name] {
			c.name = res.Name
			c.fault("no listener refers to it")
		}
	}
	return errors.Join(c.errs...)
}

// consistency collects the errors of one call of Consistent.
type consistency struct {
	r    *xds.Resources
	name string          // the name of the resource being checked
	used map[string]bool // the type URL + name of every referenced resource
	errs []error
}

func (c *consistency) fault(format string, args ...any) {
	c.errs = append(c.errs, fmt.Errorf("%s: %w", c.name, fmt.Errorf(format, args...)))
}

func (c *consistency) filed(typeURL, name string, res *xds.Resource) {
	if res.Type != typeURL || res.Body.GetTypeUrl() != typeURL {
		c.fault("a %s is stored as type %s", res.Body.GetTypeUrl(), typeURL)
	}
	if res.Name != name {
		c.fault("the resource %s is stored under this name", res.Name)
	}
	if v := version(res); v != res.Version {
		c.fault("the version is %s, but the hash of the bytes is %s", res.Version, v)
	}
	switch typeURL {
	case xds.ListenerType, xds.ClusterType, xds.RouteType, xds.ExtensionType:
	default:
		c.fault("the type %s is not allowed here", typeURL)
	}
}

// checkName checks that the resource's name matches the name in its body, which Envoy uses to identify the
// resource.
func (c *consistency) checkName(res *xds.Resource, m proto.Message) {
	named, ok := m.(interface{ GetName() string })
	if !ok || named.GetName() != res.Name {
		c.fault("the name in the body differs")
	}
}

func (c *consistency) refer(typeURL, name string) {
	if typeURL == xds.ClusterType && name == "vip/" {
		return // a prefix that is completed with each connection's destination address
	}
	if typeURL == xds.ClusterType && name == "pod/none" {
		return // a deliberately missing cluster, which closes the connection
	}
	if typeURL == xds.ClusterType && (name == xds.AgentCluster || name == xds.PortalCluster || name == xds.LeaseCluster || name == xds.DelayedLeaseCluster) {
		return // defined in the bootstrap
	}
	if c.r.Get(typeURL, name) == nil {
		c.fault("refers to %s, which is missing", name)
		return
	}
	c.used[typeURL+name] = true
}

// walk visits m and all messages in it, including those in an Any.
func (c *consistency) walk(m protoreflect.Message) {
	if a, ok := m.Interface().(*anypb.Any); ok {
		if a.GetTypeUrl() == "" { // a route enables a filter with an empty configuration
			return
		}
		inner, err := a.UnmarshalNew()
		if err != nil {
			c.fault("%w", err)
			return
		}
		c.walk(inner.ProtoReflect())
		return
	}
	c.visit(m.Interface())
	m.Range(func(fd protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		switch {
		case fd.IsMap():
			if fd.MapValue().Message() != nil {
				v.Map().Range(func(_ protoreflect.MapKey, v protoreflect.Value) bool {
					c.walk(v.Message())
					return true
				})
			}
		case fd.Message() == nil:
		case fd.IsList():
			for i := range v.List().Len() {
				c.walk(v.List().Get(i).Message())
			}
		default:
			c.walk(v.Message())
		}
		return true
	})
}

// visit checks the messages that can refer to other resources.
func (c *consistency) visit(m proto.Message) {
	switch m := m.(type) {
	case *hcmv3.Rds:
		c.fromADS(m.GetConfigSource())
		c.refer(xds.RouteType, m.GetRouteConfigName())
	case *hcmv3.HttpFilter:
		c.discovery(m.GetName(), m.GetConfigDiscovery())
	case *listenerv3.Filter:
		c.discovery(m.GetName(), m.GetConfigDiscovery())
	case *listenerv3.ListenerFilter:
		c.discovery(m.GetName(), m.GetConfigDiscovery())
	case *corev3.HttpUri: // the JWKS URI of an identity provider
		c.refer(xds.ClusterType, m.GetCluster())
	case *extauthzv3.ExtAuthz:
		c.refer(xds.ClusterType, m.GetGrpcService().GetEnvoyGrpc().GetClusterName())
	case *routev3.RouteAction:
		for _, weighted := range m.GetWeightedClusters().GetClusters() {
			c.refer(xds.ClusterType, weighted.GetName())
		}
		if m.GetClusterSpecifierPlugin() != "" || m.GetWeightedClusters() != nil { // a script or a weight selects the cluster
			return
		}
		if m.GetCluster() == "" {
			c.fault("a route has no cluster")
			return
		}
		c.refer(xds.ClusterType, m.GetCluster())
	case *tcpproxyv3.TcpProxy:
		if m.GetCluster() == "" {
			c.fault("a TCP proxy has no cluster")
			return
		}
		c.refer(xds.ClusterType, m.GetCluster())
	case *clusterv3.Cluster:
		if eds := m.GetEdsClusterConfig(); m.GetType() == clusterv3.Cluster_EDS && !fromAgent(eds.GetServiceName(), eds.GetEdsConfig()) {
			c.fromADS(m.GetEdsClusterConfig().GetEdsConfig())
			if !hasEndpoints(m.GetName()) || m.GetEdsClusterConfig().GetServiceName() != "" {
				c.fault("the endpoints are not found under the cluster's own name")
			}
		}
	case *tlsv3.SdsSecretConfig:
		c.sds(m)
	}
}

func (c *consistency) discovery(name string, d *corev3.ExtensionConfigSource) {
	if d == nil || fromAgent(name, d.GetConfigSource()) {
		return
	}
	c.fromADS(d.GetConfigSource())
	// A filter must have a default configuration that denies traffic until the filter's own xDS resource
	// arrives. Shared connection managers and filters that only set filter state are exempt, because the listener
	// does not start until their resources have arrived.
	lookups := []string{"pod/others", "pod/services", "out/targets", xds.PeersName, "out/intake", "out/verdict", "gateway/inspections", "gateway/verdict"}
	waits := slices.Contains(lookups, name) || xds.IsSharedManager(name) || strings.HasPrefix(name, "handshake/")
	if !waits && (d.GetDefaultConfig() == nil || !d.GetApplyDefaultConfigWithoutWarming()) {
		c.fault("filter %s does not deny while its resource is missing", name)
	}
	c.refer(xds.ExtensionType, name)
	res := c.r.Get(xds.ExtensionType, name)
	if res == nil {
		return
	}
	ext := &corev3.TypedExtensionConfig{}
	if err := res.Body.UnmarshalTo(ext); err != nil {
		c.fault("%s: %w", name, err)
		return
	}
	for _, t := range d.GetTypeUrls() {
		if t == ext.GetTypedConfig().GetTypeUrl() {
			return
		}
	}
	c.fault("%s is a %s, which the filter does not accept", name, ext.GetTypedConfig().GetTypeUrl())
}

// sds checks the source of a secret. The workload certificate may come from ADS, the agent or SPIRE. All
// other dynamic secrets must come from ADS.
func (c *consistency) sds(s *tlsv3.SdsSecretConfig) {
	switch name := s.GetName(); {
	case name == xds.SVIDSecret && isSocket(s.GetSdsConfig(), xds.AgentCluster, corev3.ApiConfigSource_DELTA_GRPC):
		return
	case strings.HasPrefix(name, "spiffe://") && isSocket(s.GetSdsConfig(), xds.SPIRECluster, corev3.ApiConfigSource_GRPC):
		return
	case xds.IsCredentialSecret(name) && (s.GetSdsConfig().GetAds() != nil || fromAgent(name, s.GetSdsConfig())):
		return
	case name == xds.PublicRootsSecret && s.GetSdsConfig() == nil: // defined statically in the bootstrap
		return
	case name == xds.SVIDSecret, name == xds.BundleSecret, strings.HasPrefix(name, xds.PeersSecret("")), strings.HasPrefix(name, xds.PublicSecretPrefix):
	default:
		c.fault("refers to secret %s, which no server provides", name)
	}
	c.fromADS(s.GetSdsConfig())
}

// fromAgent reports whether the named resource is one that the agent serves, and is requested from the agent.
func fromAgent(name string, s *corev3.ConfigSource) bool {
	if xds.IsCredentialSecret(name) { // a missing credential must not make Envoy wait indefinitely
		api := s.GetApiConfigSource()
		return api.GetApiType() == corev3.ApiConfigSource_DELTA_GRPC && api.GetGrpcServices()[0].GetEnvoyGrpc().GetClusterName() == xds.AgentCluster
	}
	_, ok := xds.ParseDial(name)
	return ok && isSocket(s, xds.AgentCluster, corev3.ApiConfigSource_GRPC) ||
		name == xds.DialedNamesName && isSocket(s, xds.AgentCluster, corev3.ApiConfigSource_DELTA_GRPC)
}

func (c *consistency) fromADS(s *corev3.ConfigSource) {
	if s.GetAds() == nil || !waits(s) {
		c.fault("gets configuration from a source other than ADS")
	}
}

// The waits function reports whether Envoy waits indefinitely for the first response from a configuration
// source.
func waits(s *corev3.ConfigSource) bool {
	return s.GetInitialFetchTimeout() != nil && s.GetInitialFetchTimeout().AsDuration() == 0 &&
		s.GetResourceApiVersion() == corev3.ApiVersion_V3
}

// isSocket reports whether a configuration source uses the given cluster and API type. The cluster represents
// a socket on the proxy's host.
func isSocket(s *corev3.ConfigSource, cluster string, kind corev3.ApiConfigSource_ApiType) bool {
	api := s.GetApiConfigSource()
	return waits(s) && api.GetApiType() == kind && len(api.GetGrpcServices()) == 1 &&
		api.GetGrpcServices()[0].GetEnvoyGrpc().GetClusterName() == cluster
}

// hasEndpoints reports whether a cluster with this name gets its endpoints by EDS.
func hasEndpoints(cluster string) bool {
	return strings.HasPrefix(cluster, "svc/") || strings.HasPrefix(cluster, "ext/") || strings.HasPrefix(cluster, "jwks/") || strings.HasPrefix(cluster, "kubernetes/") ||
		strings.HasPrefix(cluster, xds.CollectorCluster("")) || strings.HasPrefix(cluster, xds.ForwardProxyPrefix) || strings.HasPrefix(cluster, xds.BackendPrefix)
}

// version returns the version that a resource should have.
func version(r *xds.Resource) string {
	sum := sha256.Sum256(r.Any().GetValue())
	return hex.EncodeToString(sum[:16])
}

// YAML formats a configuration for golden files and failed tests.
func YAML(c *xds.Config) string {
	var b strings.Builder
	enc := yaml.NewEncoder(&b)
	enc.SetIndent(2)
	if err := enc.Encode(c); err != nil {
		panic(err)
	}
	return b.String()
}
