package xds

import (
	_ "embed" // the Lua scripts
	"fmt"
	"slices"
	"strings"

	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	networkinputv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/matching/common_inputs/network/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/structpb"

	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

// A gateway brings a valid login token up to date if its host has gained a forwarded claim or an API host:
//
//  1. The virtual host lists the needs of each host, and a token lists the needs that it meets.
//  2. gateway_login_request_csrf.lua notes a difference in renewalMetadata.
//  3. Once the token is verified, gateway_login_request_renewal.lua asks the agent for a new one, and forwards the request with it.
//     Without an answer, the request continues with the old token.
//  4. gateway_login_response_renewal.lua sets the new cookies. It also asks for new cookies after a script's denial.

// renewalMetadata is the namespace in which the scripts leave notes for each other.
const renewalMetadata = "zt.renewal"

var (
	//go:embed gateway_login_renewal.lua
	agentCallScript string
	//go:embed gateway_login_request_renewal.lua
	requestRenewalScript string
	//go:embed gateway_login_response_renewal.lua
	responseRenewalScript string
)

func (b *builder) renewsLogins() bool { return b.c.Ingress().Login != nil && b.host.ServesEdge }

// withAgentCall returns a script that can ask the agent for a new token.
func withAgentCall(script string) string {
	return fmt.Sprintf("local portal, notes = %q, %q\n", PortalCluster, renewalMetadata) + agentCallScript + script
}

func (b *builder) hasRenewalNote(key string) *predicate {
	in := b.typedConfig(key, &networkinputv3.DynamicMetadataInput{Filter: renewalMetadata, Path: []*networkinputv3.DynamicMetadataInput_PathSegment{
		{Segment: &networkinputv3.DynamicMetadataInput_PathSegment_Key{Key: key}},
	}})
	return b.metadataMatch(in, &typematcherv3.ValueMatcher{MatchPattern: &typematcherv3.ValueMatcher_PresentMatch{PresentMatch: true}})
}

// renewalFilter returns the filter that renews a token. It must directly follow the verification of the login token.
func (b *builder) renewalFilter() proto.Message {
	return b.skipIf(not(allOf(b.hasRenewalNote("needs"), b.hasOwnUser())), "renewal", sharedScript(withAgentCall(requestRenewalScript)))
}

// hostNamespaces returns the namespace of each host and wildcard of the HTTPS sites.
func (in *GatewayIngress) hostNamespaces() map[string]string {
	namespaces := map[string]string{}
	for i := range in.Sites {
		for _, h := range in.Sites[i].Hosts {
			if !h.Plain {
				namespaces[h.Host], _, _ = strings.Cut(in.Sites[i].Route, "/")
			}
		}
	}
	return namespaces
}

// listNeeds adds the needs of a site's hosts to its virtual host. A wildcard is listed even without needs, so that its hosts do
// not get those of a wider one. The last parameter is the result of hostNamespaces.
func listNeeds(host *routev3.VirtualHost, s *Site, namespaces map[string]string) {
	var claims []string
	for _, claim := range s.Forwarded {
		claims = append(claims, logintoken.ClaimNeed(claim))
	}
	hosts := slices.DeleteFunc(slices.Clone(s.Hosts), func(h PublicHost) bool { return h.Plain })
	for page := range s.APIHosts { // it may be a host of a wildcard
		hosts = append(hosts, PublicHost{Host: page})
	}
	for _, h := range hosts {
		needs := claims[:len(claims):len(claims)]
		for _, api := range s.APIHosts[h.Host] {
			region := hostpattern.Region(api, func(name string) bool { return namespaces[name] != "" })
			needs = append(needs, logintoken.HostNeed(api, namespaces[region]))
		}
		if len(needs) > 0 || hostpattern.Is(h.Host) {
			setHostMetadata(host, "/"+h.Host, structpb.NewStringValue(strings.Join(needs, ".")))
		}
	}
}
