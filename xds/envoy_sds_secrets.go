package xds

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"slices"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"
)

// SVID returns the secret that contains a workload's certificate chain and private key. Both are PEM-encoded,
// and the chain starts with the leaf. Do not share the secret between proxies, because it contains the
// private key.
func SVID(chainPEM, keyPEM []byte) *Resource { return certificateSecret(SVIDSecret, chainPEM, keyPEM) }

// Bundle returns the SPIFFE validator secret for the given trust domains. The map holds each trust domain's
// root certificates as PEM. The validator requires a certificate to have exactly one SPIFFE ID and to chain
// to a root of that ID's trust domain. Only the control plane serves this secret.
func Bundle(domains map[string][]byte) *Resource {
	return mustResource(BundleSecret, validatorSecret(BundleSecret, domains))
}

// Peers returns the validator secret for a server-first port of c. On such a port the application sends data
// first, so the TLS handshake is the only opportunity to authorize the client. The secret therefore accepts
// only the identities that the port's gate allows, minus any identity whose calls are all denied by a Block.
// It contains the same roots as the result of Bundle.
func Peers(c *Config, port string, domains map[string][]byte) *Resource {
	var admitted []string
	for i := range c.Inbound {
		if in := &c.Inbound[i]; in.Name == port {
			admitted = in.admitted(c)
		}
	}
	return peersSecret(validatorSecret(PeersSecret(port), domains), admitted)
}

// peersSecret returns the resource for a validator that accepts only the given identities. It modifies the validator.
func peersSecret(s *tlsv3.Secret, admitted []string) *Resource {
	if admitted == nil {
		admitted = []string{"nobody"} // matches no SPIFFE ID; an empty list would match every client
	}
	sans := s.GetValidationContext()
	sans.MatchTypedSubjectAltNames = nil
	for _, id := range admitted {
		sans.MatchTypedSubjectAltNames = append(sans.MatchTypedSubjectAltNames, &tlsv3.SubjectAltNameMatcher{
			SanType: tlsv3.SubjectAltNameMatcher_URI,
			Matcher: &typematcherv3.StringMatcher{MatchPattern: &typematcherv3.StringMatcher_Exact{Exact: id}},
		})
	}
	return mustResource(s.Name, s)
}

// The admitted method returns the identities that the port's connection gate allows, minus gateways and blocked
// callers. It returns nil if no identity remains.
func (in *Inbound) admitted(c *Config) []string {
	var ids []string
	all := Inbound{Gate: c.GateEntries(in), Entrances: in.Entrances}
	workloads, _ := all.splitGate()
	for _, g := range workloads {
		if !c.blocksCaller(in.Blocks, g.ID) {
			ids = append(ids, g.ID)
		}
	}
	return sortedSet(ids)
}

// blocksCaller reports whether one of the Blocks denies all calls from an identity.
func (c *Config) blocksCaller(blocks []Block, id string) bool {
	return slices.ContainsFunc(blocks, func(b Block) bool { return b.Users == nil && (b.Callers == nil || b.Callers.includes(c, id)) })
}

// Node returns the secret that contains the instance's node certificate. The proxy uses that certificate to
// authenticate its ADS stream.
func Node(chainPEM, keyPEM []byte) *Resource { return certificateSecret(NodeSecret, chainPEM, keyPEM) }

// ControlBundle returns the validator secret for the control plane of trust domain td. It accepts only
// certificates in the control plane's own trust domain.
func ControlBundle(td string, rootsPEM []byte) *Resource {
	return mustResource(ControlBundleSecret, validatorSecret(ControlBundleSecret, map[string][]byte{"control." + td: rootsPEM}))
}

func certificateSecret(name string, chainPEM, keyPEM []byte) *Resource {
	return mustResource(name, &tlsv3.Secret{
		Name: name,
		Type: &tlsv3.Secret_TlsCertificate{TlsCertificate: &tlsv3.TlsCertificate{
			CertificateChain: inlineBytes(chainPEM),
			PrivateKey:       inlineBytes(keyPEM),
		}},
	})
}

// maxAdvertisedRoots is the total size of the PEM-encoded roots above which Envoy does not send the roots' names
// to TLS clients. The list of names must fit in 64 KiB, or else every handshake fails even though Envoy accepted
// the secret. Other trust domains control the length of their names.
// Without the names, a client that has several certificates must be configured to choose its workload certificate.
const maxAdvertisedRoots = 16 << 10

func validatorSecret(name string, domains map[string][]byte) *tlsv3.Secret {
	conf, size := &tlsv3.SPIFFECertValidatorConfig{}, 0
	for _, td := range slices.Sorted(maps.Keys(domains)) {
		size += len(domains[td])
		conf.TrustDomains = append(conf.TrustDomains, &tlsv3.SPIFFECertValidatorConfig_TrustDomain{
			Name: td, TrustBundle: inlineBytes(domains[td]),
		})
	}
	validator, err := pack(conf)
	if err != nil {
		panic("xds: " + err.Error()) // domains is empty or contains an empty name
	}
	return &tlsv3.Secret{
		Name: name,
		Type: &tlsv3.Secret_ValidationContext{ValidationContext: &tlsv3.CertificateValidationContext{
			CustomValidatorConfig: &corev3.TypedExtensionConfig{
				Name:        "envoy.tls.cert_validator.spiffe",
				TypedConfig: validator,
			},
			SuppressClientCaList: size > maxAdvertisedRoots,
		}},
	}
}

func inlineBytes(b []byte) *corev3.DataSource {
	return &corev3.DataSource{Specifier: &corev3.DataSource_InlineBytes{InlineBytes: b}}
}

// File renders resources of one type as the content of a file for Envoy to watch (path_config_source). Use it
// for the node and control bundle secrets of a proxy that has no agent. Replace the file with an atomic
// rename, so that Envoy never reads a partial file. If a resource contains a private key, the file must have
// mode 0600.
func File(resources ...*Resource) ([]byte, error) {
	resp := &discoveryv3.DiscoveryResponse{}
	versions := ""
	for _, r := range resources {
		if resp.TypeUrl != "" && resp.TypeUrl != r.Type {
			return nil, fmt.Errorf("cannot render %s and %s in the same file", r.Type, resp.GetTypeUrl())
		}
		resp.TypeUrl = r.Type
		resp.Resources = append(resp.Resources, &anypb.Any{TypeUrl: r.Body.GetTypeUrl(), Value: r.Body.GetValue()})
		versions += r.Version
	}
	resp.VersionInfo = version([]byte(versions))
	return renderJSON(resp)
}

// renderJSON marshals m to JSON with stable formatting. Plain protojson output is not stable, because
// protojson deliberately varies its whitespace between builds.
func renderJSON(m proto.Message) ([]byte, error) {
	b, err := protojson.MarshalOptions{UseProtoNames: true}.Marshal(m)
	if err != nil {
		return nil, fmt.Errorf("render %s: %w", m.ProtoReflect().Descriptor().FullName(), err)
	}
	var out bytes.Buffer
	if err := json.Indent(&out, b, "", "  "); err != nil {
		return nil, fmt.Errorf("render %s: %w", m.ProtoReflect().Descriptor().FullName(), err)
	}
	out.WriteByte('\n')
	return out.Bytes(), nil
}
