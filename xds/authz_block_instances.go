package xds

import (
	"fmt"
	"slices"
	"strings"

	setstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
	networkstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/set_filter_state/v3"
	sslinputv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/matching/common_inputs/ssl/v3"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// This file enforces the Blocks on single instances (see package instanceblock). A port without such a Block never reads a
// certificate's subject, so its requests cost nothing more.
//
// Unlike a workload, an instance has no entry in the gate, because every enrollment would then update all callees. Envoy thus
// denies a blocked instance's new requests and connections, and the agent terminates the open ones.

// denySubjects returns a matcher that denies the blocked certificates, and passes all others to the next matcher.
func (b *builder) denySubjects(blocks []Block, next *onMatch) *onMatch {
	denials := map[string]*onMatch{}
	for _, k := range slices.Backward(blocks) { // the first Block wins
		for _, subject := range k.Subjects {
			denials[subject] = b.denyByBlock(k.Name)
		}
	}
	if len(denials) == 0 {
		return next
	}
	return b.byExact(b.typedConfig("subject", &sslinputv3.SubjectInput{}), denials, next)
}

func (k Block) hasSubjects() bool { return len(k.Subjects) > 0 }

// listsSubject returns a CEL condition that holds if the Block lists the value of an expression. A subject has no spaces.
func (k Block) listsSubject(expression string) string {
	return "' " + strings.Join(k.Subjects, " ") + " '.contains(' '+" + expression + "+' ')"
}

// A server-first port connects to the application before any RBAC filter has run, and its TLS validator can match only SPIFFE
// IDs. After the handshake, a filter therefore replaces the cluster of a blocked certificate with one that does not exist.

// blockedCluster is the name of a cluster that does not exist. A TCP proxy that selects it closes the connection.
const blockedCluster = "zt/blocked"

// BlockedTarget is the Peer.Target of a blocked instance. Omitting the peer would let calls to its address pass without TLS.
const BlockedTarget = blockedCluster

func handshakeName(workload, port string) string { return "handshake/" + workload + "/" + port }

// checksHandshakes reports whether a port's listener has that filter. It is present even without a Block, because adding it
// would drain the port's connections.
func (b *builder) checksHandshakes(in *Inbound) bool { return in.ServerFirst && b.host.BlocksInstances }

func (b *builder) handshakeFilter(in *Inbound) proto.Message {
	var values []*setstatev3.FilterStateValue
	for _, k := range in.Blocks {
		if k.hasSubjects() {
			values = append(values, forEnvoy(b.computed("envoy.tcp_proxy.cluster", k.listsSubject("connection.subject_peer_certificate")+"?'"+blockedCluster+"':''")))
		}
	}
	return &networkstatev3.Config{OnDownstreamTlsHandshake: values}
}

// blocksHandshakes reports whether a handshake filter has any effect, which requires lateRouteSelection.
func (c *Config) blocksHandshakes() bool {
	for i := range c.Inbound {
		if in := &c.Inbound[i]; in.ServerFirst && slices.ContainsFunc(in.Blocks, Block.hasSubjects) {
			return true
		}
	}
	return false
}

// Isolated returns the configuration for an instance of c that the named Block selects. Its proxy accepts no calls, makes none
// that only it would authorize, and has no public certificates. The listeners of its ports stay, so that no call bypasses them.
func (c *Config) Isolated(block string) *Config {
	all, out := []Block{{Name: block}}, *c
	out.Inbound, out.Egress, out.Permits = slices.Clone(c.Inbound), slices.Clone(c.Egress), nil
	isolate := func(in *Inbound, blocks []Block) {
		if in.Blocks = blocks; in.Protocol == TCP {
			in.TunnelBlocks = all
		}
	}
	for i := range out.Inbound {
		isolate(&out.Inbound[i], []Block{{Name: block, Retriable: true}})
	}
	for i := range out.Egress {
		out.Egress[i].Blocks = all
	}
	if c.Gateway == nil {
		return &out
	}
	g := *c.Gateway
	if out.Gateway = &g; g.Relay != nil {
		g.Relay = &Relay{Port: g.Relay.Port}
	}
	if g.Egress != nil {
		g.Egress = new(*g.Egress)
		g.Egress.Services = slices.Clone(g.Egress.Services)
		for i := range g.Egress.Services {
			g.Egress.Services[i].Blocks = all
		}
	}
	if g.Ingress != nil {
		g.Ingress = new(*g.Ingress)
		g.Ingress.Targets, g.Ingress.Certificates = slices.Clone(g.Ingress.Targets), slices.Clone(g.Ingress.Certificates)
		for i := range g.Ingress.Targets {
			isolate(&g.Ingress.Targets[i].Access, all)
		}
		for i := range g.Ingress.Certificates {
			g.Ingress.Certificates[i].Ready = false
		}
	}
	return &out
}

// retryElsewhere returns the filter that enforces a Block with Retriable.
func (b *builder) retryElsewhere(block string) proto.Message {
	return filterChain(b.filterConfig("isolated", luaFilter(fmt.Sprintf(
		"function envoy_on_request(handle)\n  handle:respond({[\":status\"] = \"503\", [%q] = \"blocked\", [%q] = %s}, \"this instance is blocked\\n\")\nend\n",
		RetryHeader, ReasonHeader, luaString(reason.ByBlock(block))))))
}
