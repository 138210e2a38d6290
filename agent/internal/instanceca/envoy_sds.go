package instanceca

import (
	"context"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	secretv3 "github.com/envoyproxy/go-control-plane/envoy/service/secret/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/xds"
)

const (
	// maxStreams limits the certificates in Envoy's memory, because an application can call any number of hosts under a
	// wildcard. Envoy requests an evicted certificate again when a handshake needs it.
	maxStreams = 256
	// patience is how long a request for an unlisted host waits. Envoy may use a configuration before the agent has it.
	patience = 2 * time.Second
	// checkInterval is how often the age of a certificate is checked. Timers do not advance while the host is suspended.
	checkInterval = time.Minute
)

// plainName matches the names that the proxy routes. Under a wildcard, they may contain underscores.
var plainName = regexp.MustCompile(`^([a-z0-9_-]+[.])*[a-z0-9_-]+$`)

// A stream is Envoy's subscription to the certificate for one SNI.
type stream struct {
	grpc.ServerStream
	sni   string
	nonce int
}

// Intercept is a grpc.StreamServerInterceptor for the agent's socket. It serves the streams that have
// xds.InstanceCAHeader, and leaves all other streams to the next handler.
func (m *Manager) Intercept(server any, ss grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	if metadata.ValueFromIncomingContext(ss.Context(), xds.InstanceCAHeader) == nil {
		return next(server, ss)
	}
	first := &discoveryv3.DeltaDiscoveryRequest{}
	if err := ss.RecvMsg(first); err != nil {
		return err
	}
	if info.FullMethod != secretv3.SecretDiscoveryService_DeltaSecrets_FullMethodName || len(first.GetResourceNamesSubscribe()) != 1 {
		return status.Error(codes.InvalidArgument, "a stream for the instance CA must subscribe to one secret")
	}
	ctx, cancel := context.WithCancel(ss.Context())
	defer cancel()
	go func() {
		defer cancel()
		for ack := new(discoveryv3.DeltaDiscoveryRequest); ss.RecvMsg(ack) == nil; {
			ack.Reset()
		}
	}()
	s := &stream{ServerStream: ss, sni: first.GetResourceNamesSubscribe()[0]}
	if err := m.serve(ctx, s); err != nil || ctx.Err() != nil {
		return err
	}
	// The removal fails the waiting handshakes, and makes Envoy close the stream.
	if err := s.send(&discoveryv3.DeltaDiscoveryResponse{RemovedResources: []string{s.sni}}); err != nil {
		return err
	}
	_ = wait.Sleep(ctx, patience)
	return nil
}

// serve keeps Envoy supplied with a certificate. It returns when the certificate must be removed or ctx is canceled.
func (m *Manager) serve(ctx context.Context, s *stream) error {
	defer m.register(s)()
	host := strings.ToLower(strings.TrimSuffix(s.sni, "."))
	giveUp := time.Now().Add(patience)
	for signed := (time.Time{}); ctx.Err() == nil; {
		changed, pause := m.changed.Next(), checkInterval
		switch ca, now := m.signerOf(s, host), m.cfg.Now().Round(0); {
		case ca == nil:
			if pause = time.Until(giveUp); pause <= 0 || !signed.IsZero() {
				return nil
			}
		case now.Sub(signed).Abs() >= hostRenewal:
			certificate, key, err := ca.sign(host, now)
			if err != nil {
				return err
			}
			r := xds.HostCertificate(s.sni, certificate, key)
			if err := s.send(&discoveryv3.DeltaDiscoveryResponse{Resources: []*discoveryv3.Resource{{Name: r.Name, Version: r.Version, Resource: r.Any()}}}); err != nil {
				return err
			}
			signed = now
		}
		_ = wait.SleepUnless(ctx, pause, changed)
	}
	return nil
}

func (s *stream) send(r *discoveryv3.DeltaDiscoveryResponse) error {
	s.nonce++
	r.TypeUrl, r.Nonce = xds.SecretType, strconv.Itoa(s.nonce)
	return s.SendMsg(r)
}

// register adds a stream until the result is called. It evicts the oldest stream if there are too many.
func (m *Manager) register(s *stream) (remove func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.streams = append(m.streams, s); len(m.streams) > maxStreams {
		m.streams = slices.Delete(m.streams, 0, 1)
		m.changed.Send()
	}
	return func() {
		m.mu.Lock()
		defer m.mu.Unlock()
		m.streams = slices.DeleteFunc(m.streams, func(other *stream) bool { return other == s })
	}
}

// signerOf returns the CA if a stream may have a certificate for a host, and otherwise nil.
func (m *Manager) signerOf(s *stream, host string) *authority {
	m.mu.Lock()
	defer m.mu.Unlock()
	listed := slices.ContainsFunc(m.hosts, func(entry string) bool {
		suffix, wildcard := strings.CutPrefix(entry, "*")
		return entry == host || wildcard && strings.HasSuffix(host, suffix)
	})
	if !listed || !plainName.MatchString(host) || !slices.Contains(m.streams, s) {
		return nil
	}
	return m.ca
}
