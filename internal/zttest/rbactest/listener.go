package rbactest

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	networkrbacv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/rbac/v3"
	netsetstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/set_filter_state/v3"
	tcpproxyv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"
	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"
	"google.golang.org/protobuf/proto"
)

// Inbound returns the verdict for a request or connection to a port that the workload serves.
func (p *Proxy) Inbound(port uint32, r Request) (Verdict, error) {
	return p.ask(corev3.TrafficDirection_INBOUND, port, r)
}

// Outbound returns the verdict for a plaintext call by the workload's own application.
func (p *Proxy) Outbound(port uint32, r Request) (Verdict, error) {
	return p.ask(corev3.TrafficDirection_OUTBOUND, port, r)
}

func (p *Proxy) ask(direction corev3.TrafficDirection, port uint32, r Request) (Verdict, error) {
	for _, l := range p.listeners {
		if l.GetTrafficDirection() != direction || l.GetAddress().GetSocketAddress().GetPortValue() != port {
			continue
		}
		if !r.Source.IsValid() {
			r.Source = netip.AddrFrom4([4]byte{127, 0, 0, 1})
		}
		v, err := p.connect(l, &stream{proxy: p, req: r, port: port, state: map[string]string{}, metadata: map[string]map[string]any{}})
		if err != nil {
			return v, fmt.Errorf("%s: %w", l.GetName(), err)
		}
		return v, nil
	}
	return Verdict{}, fmt.Errorf("there is no %s listener on port %d", direction, port)
}

// connect finds the filter chain for a connection and runs its filters.
func (p *Proxy) connect(l *listenerv3.Listener, s *stream) (Verdict, error) {
	chain, err := p.chain(l, s)
	if err != nil || chain == nil {
		return Verdict{Filter: StageTLS}, err
	}
	if ok, err := p.handshake(chain, s); !ok || err != nil {
		return Verdict{Filter: StageTLS}, err
	}
	for _, f := range chain.GetFilters() {
		var m proto.Message
		if d := f.GetConfigDiscovery(); d != nil {
			m, err = p.discovered(f.GetName(), d)
		} else {
			m, err = p.decode(f.GetTypedConfig())
		}
		if err != nil {
			return Verdict{}, fmt.Errorf("filter %s: %w", f.GetName(), err)
		}
		switch m := m.(type) {
		case *networkrbacv3.RBAC:
			ok, policy, err := s.networkRBAC(m)
			if err != nil {
				return Verdict{}, fmt.Errorf("filter %s: %w", f.GetName(), err)
			}
			if !ok {
				return Verdict{Filter: f.GetName(), Policy: policy, Shadow: s.shadow}, nil
			}
			if policy != "" { // a DENY filter names no policy when it does not match
				s.allowed = policy
			}
		case *netsetstatev3.Config:
			if err := s.setState(m.GetOnNewConnection()); err != nil {
				return Verdict{}, err
			}
		case *tcpproxyv3.TcpProxy:
			if p.clusters[m.GetCluster()] == nil {
				return Verdict{}, fmt.Errorf("the cluster %s is missing", m.GetCluster())
			}
			return Verdict{Allowed: true, Filter: f.GetName(), Policy: s.allowed, Shadow: s.shadow, Cluster: m.GetCluster()}, nil
		case *hcmv3.HttpConnectionManager:
			s.http, s.allowed = true, ""
			v, err := s.serveHTTP(m)
			return v, errors.Join(err, s.respond())
		default:
			return Verdict{}, fmt.Errorf("filter %s has unsupported type %T", f.GetName(), m)
		}
	}
	return Verdict{}, errors.New("the filter chain has no terminal filter")
}

func (s *stream) networkRBAC(m *networkrbacv3.RBAC) (bool, string, error) {
	shadow := engine{m.GetShadowRules(), m.GetShadowMatcher()}
	if shadow != (engine{}) {
		_, policy, err := s.evaluate(shadow)
		if err != nil {
			return false, "", fmt.Errorf("shadow: %w", err)
		}
		s.shadow = policy
	}
	return s.evaluate(engine{m.GetRules(), m.GetMatcher()})
}

// The chain method returns the most specific filter chain that matches a connection. It considers only the
// transport protocol, the application protocol and the source address.
func (p *Proxy) chain(l *listenerv3.Listener, s *stream) (*listenerv3.FilterChain, error) {
	sniffs := false
	for _, f := range l.GetListenerFilters() {
		sniffs = sniffs || strings.HasSuffix(f.GetTypedConfig().GetTypeUrl(), ".tls_inspector.v3.TlsInspector")
	}
	transport := "raw_buffer" // Envoy's value without a TLS inspector
	if s.req.TLS && sniffs {
		transport = "tls"
	}
	var best *listenerv3.FilterChain
	bits := -1
	for _, c := range l.GetFilterChains() {
		m := c.GetFilterChainMatch()
		protocols := m.GetApplicationProtocols()
		if len(protocols) > 0 && (!sniffs || !slices.Contains(protocols, s.req.ALPN)) {
			continue
		}
		if t := m.GetTransportProtocol(); t != "" && t != transport {
			continue
		}
		ranges := append(m.GetDirectSourcePrefixRanges(), m.GetSourcePrefixRanges()...)
		longest := -1
		for _, r := range ranges {
			if containsIP([]*corev3.CidrRange{r}, s.req.Source.String()) {
				longest = max(longest, int(r.GetPrefixLen().GetValue()))
			}
		}
		if len(ranges) > 0 && longest < 0 {
			continue
		}
		// Envoy gives the transport protocol precedence over the application protocol, and that over source ranges.
		rank := longest + 1
		if len(protocols) > 0 {
			rank += 500
		}
		if m.GetTransportProtocol() != "" {
			rank += 1000
		}
		if rank == bits {
			return nil, fmt.Errorf("filter chains %s and %s match equally well", best.GetName(), c.GetName())
		}
		if rank > bits {
			best, bits = c, rank
		}
	}
	return best, nil
}

// handshake reports whether the chain's transport socket accepts the client.
func (p *Proxy) handshake(c *listenerv3.FilterChain, s *stream) (bool, error) {
	if c.GetTransportSocket() == nil {
		if s.req.TLS {
			return false, nil // a plaintext listener cannot parse a TLS handshake
		}
		return true, nil
	}
	if !s.req.TLS {
		return false, nil
	}
	m, err := p.decode(c.GetTransportSocket().GetTypedConfig())
	if err != nil {
		return false, err
	}
	tls, ok := m.(*tlsv3.DownstreamTlsContext)
	if !ok {
		return false, fmt.Errorf("unsupported transport socket %T", m)
	}
	if !tls.GetRequireClientCertificate().GetValue() {
		return false, errors.New("the transport socket does not require a client certificate")
	}
	if s.req.Peer == "" {
		return false, nil
	}
	common := tls.GetCommonTlsContext()
	var contexts []*tlsv3.CertificateValidationContext
	var sds []*tlsv3.SdsSecretConfig
	if v := common.GetValidationContextSdsSecretConfig(); v != nil {
		sds = append(sds, v)
	}
	if v := common.GetCombinedValidationContext(); v != nil {
		contexts = append(contexts, v.GetDefaultValidationContext())
		sds = append(sds, v.GetValidationContextSdsSecretConfig())
	}
	for _, name := range sds {
		secret := p.secrets[name.GetName()]
		if secret == nil {
			return false, nil // Envoy closes the connection if a secret is missing
		}
		contexts = append(contexts, secret.GetValidationContext())
	}
	return p.verified(contexts, s.req.Peer)
}

// The verified method reports whether the proxy accepts the peer's certificate, given the TLS validation
// contexts. At least one context must have a validator that trusts the peer's trust domain. In addition,
// every context that lists allowed SANs must allow the peer's SAN.
func (p *Proxy) verified(contexts []*tlsv3.CertificateValidationContext, peer string) (bool, error) {
	validated := false
	for _, c := range contexts {
		if sans := c.GetMatchTypedSubjectAltNames(); len(sans) > 0 {
			ok, err := anyOf(sans, func(m *tlsv3.SubjectAltNameMatcher) (bool, error) {
				if m.GetSanType() != tlsv3.SubjectAltNameMatcher_URI {
					return false, fmt.Errorf("unsupported SAN type %s", m.GetSanType())
				}
				return p.matchEnvoyString(m.GetMatcher(), peer)
			})
			if !ok || err != nil {
				return false, err
			}
		}
		custom := c.GetCustomValidatorConfig()
		if custom == nil {
			continue
		}
		m, err := p.decode(custom.GetTypedConfig())
		if err != nil {
			return false, err
		}
		spiffe, ok := m.(*tlsv3.SPIFFECertValidatorConfig)
		if !ok {
			return false, fmt.Errorf("unsupported certificate validator %T", m)
		}
		domain, _, _ := strings.Cut(strings.TrimPrefix(peer, "spiffe://"), "/")
		known := false
		for _, td := range spiffe.GetTrustDomains() {
			known = known || strings.HasPrefix(peer, "spiffe://") && td.GetName() == domain
		}
		if !known {
			return false, nil
		}
		validated = true
	}
	if !validated {
		return false, errors.New("no validator verifies the client certificate")
	}
	return true, nil
}
