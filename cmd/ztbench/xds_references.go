package main

import (
	"slices"
	"strings"
	"sync"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/anypb"

	"github.com/ztmesh/ztmesh/xds"
)

// The references type lists the resource names that Envoy subscribes to after it receives a resource. The
// names are keyed by type URL.
type references map[string][]string

// referenceCache finds the other xDS resources that a resource refers to. It caches the results by resource
// version. Many simulated proxies receive the same resources, and parsing each copy would use too much CPU
// time.
type referenceCache struct {
	mu    sync.Mutex // guards known
	known map[string]references
}

func (n *referenceCache) get(version string, body *anypb.Any) (references, error) {
	key := body.GetTypeUrl() + " " + version
	n.mu.Lock()
	found, ok := n.known[key]
	n.mu.Unlock()
	if ok {
		return found, nil
	}
	found = references{}
	if err := found.walk(body.ProtoReflect()); err != nil {
		return nil, err
	}
	for _, names := range found {
		slices.Sort(names)
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.known[key] = found
	return found, nil
}

// mayRefer reports whether a message of the given type can refer to another resource. The access logs and protocol
// options in a benchmark do not, and they are a large share of its listeners and clusters.
func mayRefer(typeURL string) bool {
	return !strings.Contains(typeURL, ".access_loggers.") && !strings.HasSuffix(typeURL, ".HttpProtocolOptions")
}

// walk visits m and all messages nested in it, including the contents of Any fields.
func (n references) walk(m protoreflect.Message) error {
	if a, ok := m.Interface().(*anypb.Any); ok {
		if !mayRefer(a.GetTypeUrl()) {
			return nil
		}
		inner, err := a.UnmarshalNew()
		if err != nil {
			return err
		}
		return n.walk(inner.ProtoReflect())
	}
	n.visit(m.Interface())
	var failed error
	m.Range(func(fd protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		switch {
		case fd.Message() == nil, fd.IsMap():
		case fd.IsList():
			for i := range v.List().Len() {
				if failed = n.walk(v.List().Get(i).Message()); failed != nil {
					break
				}
			}
		default:
			failed = n.walk(v.Message())
		}
		return failed == nil
	})
	return failed
}

func (n references) visit(m proto.Message) {
	add := func(typeURL, name string) {
		if !slices.Contains(n[typeURL], name) {
			n[typeURL] = append(n[typeURL], name)
		}
	}
	switch m := m.(type) {
	case *clusterv3.Cluster:
		if m.GetType() == clusterv3.Cluster_EDS {
			add(xds.EndpointType, m.GetName())
		}
	case *hcmv3.Rds:
		add(xds.RouteType, m.GetRouteConfigName())
	case *hcmv3.HttpFilter:
		if m.GetConfigDiscovery() != nil {
			add(xds.ExtensionType, m.GetName())
		}
	case *listenerv3.Filter:
		if m.GetConfigDiscovery() != nil {
			add(xds.ExtensionType, m.GetName())
		}
	case *tlsv3.SdsSecretConfig:
		if m.GetSdsConfig().GetAds() != nil {
			add(xds.SecretType, m.GetName())
		}
	}
}
