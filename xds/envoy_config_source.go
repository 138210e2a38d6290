package xds

import (
	"strings"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"
	"google.golang.org/protobuf/types/known/durationpb"
)

// This file tells Envoy where its resources come from: the ADS and SDS config sources.

// adsSource returns the config source for the ADS stream. It has no initial fetch timeout, so that Envoy
// never starts with a partial configuration.
func adsSource() *corev3.ConfigSource {
	return &corev3.ConfigSource{
		ConfigSourceSpecifier: &corev3.ConfigSource_Ads{Ads: &corev3.AggregatedConfigSource{}},
		InitialFetchTimeout:   durationpb.New(0),
		ResourceApiVersion:    corev3.ApiVersion_V3,
	}
}

// agentSource returns the config source that fetches secrets from the agent's socket over delta SDS.
func agentSource() *corev3.ConfigSource {
	return &corev3.ConfigSource{
		ConfigSourceSpecifier: &corev3.ConfigSource_ApiConfigSource{ApiConfigSource: &corev3.ApiConfigSource{
			ApiType:                   corev3.ApiConfigSource_DELTA_GRPC,
			TransportApiVersion:       corev3.ApiVersion_V3,
			GrpcServices:              []*corev3.GrpcService{grpcService(AgentCluster)},
			SetNodeOnFirstMessageOnly: true,
		}},
		InitialFetchTimeout: durationpb.New(0),
		ResourceApiVersion:  corev3.ApiVersion_V3,
	}
}

// svid returns the SDS reference to the workload's certificate. If SPIRE issues the certificate, the
// reference uses state-of-the-world SDS, because the SPIRE agent does not support delta SDS. In that case,
// the secret's name is the workload's SPIFFE ID. SPIRE's secret name "default" is not used, because SPIRE
// could return any of the process's identities for that name.
func (b *builder) svid() *tlsv3.SdsSecretConfig {
	if !b.c.SPIRE || !b.host.SPIRE {
		return sdsSecret(SVIDSecret, b.host.Secrets.source())
	}
	return sdsSecret(b.c.ID, &corev3.ConfigSource{
		ConfigSourceSpecifier: &corev3.ConfigSource_ApiConfigSource{ApiConfigSource: &corev3.ApiConfigSource{
			ApiType:             corev3.ApiConfigSource_GRPC,
			TransportApiVersion: corev3.ApiVersion_V3,
			GrpcServices:        []*corev3.GrpcService{grpcService(SPIRECluster)},
		}},
		InitialFetchTimeout: durationpb.New(0),
		ResourceApiVersion:  corev3.ApiVersion_V3,
	})
}

func (s SecretSource) source() *corev3.ConfigSource {
	if s == FromAgent {
		return agentSource()
	}
	return adsSource()
}

func sdsSecret(name string, from *corev3.ConfigSource) *tlsv3.SdsSecretConfig {
	return &tlsv3.SdsSecretConfig{Name: name, SdsConfig: from}
}

// grpcService returns a gRPC service configuration for the given cluster. The configuration shortens the
// reconnection backoff to at most RetryMax. With Envoy's default backoff, a proxy could stay disconnected for
// up to 30 s and would not receive revocations during that time.
func grpcService(cluster string) *corev3.GrpcService {
	return &corev3.GrpcService{TargetSpecifier: &corev3.GrpcService_EnvoyGrpc_{EnvoyGrpc: &corev3.GrpcService_EnvoyGrpc{
		ClusterName: cluster,
		RetryPolicy: &corev3.RetryPolicy{RetryBackOff: &corev3.BackoffStrategy{
			BaseInterval: durationpb.New(RetryBase),
			MaxInterval:  durationpb.New(RetryMax),
		}},
	}}}
}

// fileSource returns a config source that reads a file in NodeDir. The secrets that protect the ADS stream
// come from files, because they cannot be delivered over that stream.
func (c *BootstrapConfig) fileSource(file string) *corev3.ConfigSource {
	dir := strings.TrimSuffix(c.NodeDir, "/")
	return &corev3.ConfigSource{
		ConfigSourceSpecifier: &corev3.ConfigSource_PathConfigSource{PathConfigSource: &corev3.PathConfigSource{
			Path:             dir + "/" + file,
			WatchedDirectory: &corev3.WatchedDirectory{Path: dir},
		}},
		ResourceApiVersion: corev3.ApiVersion_V3,
	}
}
