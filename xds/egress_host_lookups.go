package xds

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"net/netip"
	"strings"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	endpointv3 "github.com/envoyproxy/go-control-plane/envoy/config/endpoint/v3"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/structpb"
)

// The endpoints of an external service's exact host hold the servers' addresses, and a HostLookup in metadata that Envoy
// ignores. An agent that reads the HostLookup resolves the host itself, and replaces the addresses.
//
// The HostLookup is not part of the cluster, because Envoy would rebuild the cluster for every new server or Exception.
// Envoy's own DNS clusters cannot fall back to the servers' addresses.

// hostLookupMetadata is the metadata key of a HostLookup.
const hostLookupMetadata = "ztmesh.host_lookup"

// HostLookupsReading returns the name that selects the lookups of a service's hosts in a query for an agent's clusters.
func HostLookupsReading(service string) string { return "zt/lookups/" + service }

// A HostLookup asks an agent to resolve the host behind a cluster.
type HostLookup struct {
	Service string `json:"service"` // namespace/name
	Host    string `json:"host"`
	Port    uint32 `json:"port"`
	// Servers lists the addresses of the control plane. Like reserved addresses, they are forbidden unless Allowed
	// contains them.
	Servers []netip.Prefix `json:"servers,omitempty"`
	Allowed []netip.Prefix `json:"allowed,omitempty"`
	// Virtual is the range of the mesh's virtual addresses, which never lead to an external server.
	Virtual netip.Prefix `json:"virtual,omitzero"`
	// Addresses is the servers' result, without the forbidden addresses.
	Addresses []netip.Addr `json:"-"`
	// Unresolved is true if the servers' last lookup failed or found only forbidden addresses.
	Unresolved bool `json:"unresolved,omitempty"`
}

// Assignment is like NewHostAssignment for l.Addresses, but includes l.
func (l *HostLookup) Assignment(cluster string) *Assignment {
	encoded, _ := json.Marshal(l) // the fields can always be encoded
	group := hostEndpoints(cluster, l.Addresses, l.Port)
	group.Metadata = &corev3.Metadata{FilterMetadata: map[string]*structpb.Struct{
		hostLookupMetadata: {Fields: map[string]*structpb.Value{"json": structpb.NewStringValue(string(encoded))}},
	}}
	return UniformAssignment(mustResource(cluster, &endpointv3.ClusterLoadAssignment{ClusterName: cluster, Endpoints: []*endpointv3.LocalityLbEndpoints{group}}))
}

// ReadHostLookup returns the HostLookup in encoded endpoints, or nil if they have none.
func ReadHostLookup(endpoints *anypb.Any) *HostLookup {
	var cla endpointv3.ClusterLoadAssignment
	if !bytes.Contains(endpoints.GetValue(), []byte(hostLookupMetadata)) || endpoints.UnmarshalTo(&cla) != nil || len(cla.Endpoints) != 1 {
		return nil
	}
	group, l := cla.Endpoints[0], &HostLookup{}
	if json.Unmarshal([]byte(group.GetMetadata().GetFilterMetadata()[hostLookupMetadata].GetFields()["json"].GetStringValue()), l) != nil {
		return nil
	}
	for _, e := range group.LbEndpoints {
		// The result of firstAddressEndpoint has no socket address.
		list := cmp.Or(e.GetEndpoint().GetAddress().GetSocketAddress().GetAddress(), e.GetEndpoint().GetHostname())
		for text := range strings.SplitSeq(list, ",") {
			if a, err := netip.ParseAddr(text); err == nil {
				l.Addresses = append(l.Addresses, a)
			}
		}
	}
	return l
}

// The sources of the addresses that an agent chooses for a HostLookup.
const (
	SourceDNS           = "dns"
	SourceHostsFile     = "hosts-file"
	SourceServers       = "servers"
	SourceEarlierLookup = "earlier-lookup"
)

// DescribeHostAddresses returns a phrase such as "192.0.2.1 from the machine's DNS servers". The problem is the reason why
// the agent's latest lookup is unusable, or "".
func DescribeHostAddresses(addresses []string, source, problem string) string {
	const shown = 8
	text := cmp.Or(strings.Join(addresses[:min(len(addresses), shown)], ", "), "no address")
	if len(addresses) > shown {
		text += fmt.Sprintf(" and %d more", len(addresses)-shown)
	}
	text += map[string]string{
		SourceDNS: " from the machine's DNS servers", SourceHostsFile: " from the machine's hosts file",
		SourceServers: " from the control plane", SourceEarlierLookup: " from an earlier lookup",
	}[source]
	if problem != "" {
		text += " (local lookup: " + problem + ")"
	}
	return text
}
