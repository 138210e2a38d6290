package main

import (
	"encoding/json"
	"fmt"
	"sync"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/types/known/structpb"

	"github.com/ztmesh/ztmesh/internal/wire/capability"
	"github.com/ztmesh/ztmesh/xds"
)

// A proxyKind is the kind of a simulated proxy, or of all proxies of a fleet.
type proxyKind string

const (
	bare     proxyKind = ""         // an Envoy that declares no features and has a loopback address
	agents   proxyKind = "agents"   // an Envoy behind an agent that intercepts the connections of a VM
	sidecars proxyKind = "sidecars" // an Envoy behind an agent in a pod, which has a Service with a ClusterIP
	mixed    proxyKind = "mixed"    // a fleet whose workloads alternate between agents and sidecars
)

// String implements pflag.Value.
func (k *proxyKind) String() string {
	if *k == bare {
		return "bare"
	}
	return string(*k)
}

// Set implements pflag.Value.
func (k *proxyKind) Set(text string) error {
	for _, known := range []proxyKind{bare, agents, sidecars, mixed} {
		if known.String() == text {
			*k = known
			return nil
		}
	}
	return fmt.Errorf("unknown kind of proxies %q; use agents, sidecars, mixed or bare", text)
}

// Type implements pflag.Value.
func (*proxyKind) Type() string { return "string" }

// The of method returns the kind of the proxies of service i.
func (k proxyKind) of(i int) proxyKind {
	if k == mixed {
		return []proxyKind{agents, sidecars}[i%2]
	}
	return k
}

// instanceNetwork is the first byte of the addresses of agents and sidecars. The servers leave loopback addresses out of
// the lists of peers.
const instanceNetwork = 10

// address returns the address of instance i.
func (k proxyKind) address(i int) string {
	network := instanceNetwork
	if k == bare {
		network = 127
	}
	return fmt.Sprintf("%d.%d.%d.%d", network, 100+i>>16, i>>8&0xff, i&0xff)
}

// features returns what an agent of this version declares with its default settings.
func (k proxyKind) features() xds.Features {
	if k != sidecars {
		return xds.Features(capability.Of(capability.Current, capability.Intercepting, capability.ByDefault))
	}
	f := capability.Of(capability.Current, capability.Sidecar, capability.ByDefault)
	f.TerminatesTLS = false // a pod gets its trust directory only if the Workload sets instanceCA
	return xds.Features(f)
}

// nodeMetadata holds the node metadata from the bootstrap configuration of each kind of proxy.
var nodeMetadata = sync.OnceValues(func() (map[proxyKind]*structpb.Struct, error) {
	out := map[proxyKind]*structpb.Struct{}
	for _, k := range []proxyKind{agents, sidecars} {
		const dir = "/var/lib/ztagent/"
		text, err := xds.Bootstrap(xds.BootstrapConfig{
			TrustDomain: trustDomain, Workload: namespace + "/any",
			Instance:    xds.Instance{ID: "any", Address: k.address(0), Egress: "127.0.0.1", Secrets: xds.FromAgent, Features: k.features()},
			AdminSocket: dir + "admin.sock", AgentSocket: dir + "sds.sock", RelaySocket: dir + "xds.sock",
			ChecksSocket: dir + "checks.sock", RenamedChecksSocket: dir + "checks.sock",
		})
		if err != nil {
			return nil, err
		}
		node, err := nodeOf(text)
		if err != nil {
			return nil, err
		}
		out[k] = node.Metadata
	}
	return out, nil
})

// nodeOf returns the node information in a bootstrap configuration.
func nodeOf(bootstrap []byte) (*corev3.Node, error) {
	var fields struct{ Node json.RawMessage }
	if err := json.Unmarshal(bootstrap, &fields); err != nil {
		return nil, err
	}
	node := &corev3.Node{}
	return node, protojson.Unmarshal(fields.Node, node)
}

// envoyExtensions stands for the list of the extensions that Envoy was built with.
var envoyExtensions = sync.OnceValue(func() (out []*corev3.Extension) {
	for i := range 60 {
		out = append(out, &corev3.Extension{
			Name: fmt.Sprintf("envoy.filters.http.extension_%02d", i), Category: "envoy.filters.http", TypeUrls: []string{"envoy.extensions.filters.http.v3.Extension"},
		})
	}
	return out
})

// The node method returns the information with which the instance's proxy starts a stream.
func (i instance) node() (*corev3.Node, error) {
	metadata, err := nodeMetadata()
	return &corev3.Node{
		Id: i.ID, Cluster: "ztmesh", Metadata: metadata[i.Kind], Extensions: envoyExtensions(), UserAgentName: "envoy",
		UserAgentVersionType: &corev3.Node_UserAgentBuildVersion{UserAgentBuildVersion: &corev3.BuildVersion{}},
	}, err
}
