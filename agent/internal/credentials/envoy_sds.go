package credentials

import (
	"context"
	"strconv"
	"time"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	extensionv3 "github.com/envoyproxy/go-control-plane/envoy/service/extension/v3"
	secretv3 "github.com/envoyproxy/go-control-plane/envoy/service/secret/v3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/xds"
)

// patience is how long a new stream waits for a value that is probably on its way. Envoy starts to use a cluster as
// soon as the stream responds, so an immediate response would fail the first requests under a new grant.
const patience = time.Second

// A subscription is one stream from Envoy. Envoy opens a stream for each resource.
type subscription struct {
	resource string
	secret   string // the key of the entry
	signer   bool   // the resource is a signing filter, not a secret

	// Holder.mu guards these fields.
	nonce    int    // of the last response
	sent     uint64 // the version in the last response
	accepted uint64 // the version in the last response that Envoy has ACKed
	wasSent  bool   // the binding was in an earlier list from a server, or Envoy had the resource before this stream
	problem  string
	delivery delivery
	// The inherited field describes the value that Envoy already had, until that value is replaced. Without a server, the
	// value expires at inheritedUntil.
	inherited      value
	inheritedUntil time.Time
}

// Intercept is a grpc.StreamServerInterceptor for the agent's socket. It serves the SDS and ECDS streams that ask for
// a credential, and leaves all other streams to the registered services.
func (h *Holder) Intercept(server any, stream grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	signer := info.FullMethod == extensionv3.ExtensionConfigDiscoveryService_DeltaExtensionConfigs_FullMethodName
	if !signer && info.FullMethod != secretv3.SecretDiscoveryService_DeltaSecrets_FullMethodName {
		return next(server, stream)
	}
	first := &discoveryv3.DeltaDiscoveryRequest{}
	if err := stream.RecvMsg(first); err != nil {
		return err
	}
	names := first.GetResourceNamesSubscribe()
	if len(names) != 1 || !xds.IsCredentialSecret(names[0]) {
		return next(server, &rewound{stream, first})
	}
	s := &subscription{resource: names[0], secret: xds.CredentialSecretOf(names[0]), signer: signer}
	earlier := first.GetInitialResourceVersions()[s.resource]
	if s.wasSent, s.inherited = earlier != "", inheritedValue(earlier); s.inherited.version > 0 {
		s.accepted, s.inheritedUntil = s.inherited.version, h.cfg.LastContact().Add(h.cfg.Lifetime())
	}
	return h.serve(stream, s)
}

// rewound is a stream whose first message can be received again.
type rewound struct {
	grpc.ServerStream
	first proto.Message
}

func (r *rewound) RecvMsg(into any) error {
	m, ok := into.(proto.Message)
	if r.first == nil || !ok {
		return r.ServerStream.RecvMsg(into)
	}
	proto.Merge(m, r.first)
	r.first = nil
	return nil
}

// serve sends a resource to Envoy, and sends it again whenever it changes.
func (h *Holder) serve(stream grpc.ServerStream, s *subscription) error {
	ctx, cancel := context.WithCancel(stream.Context())
	defer cancel()
	h.update(func() { h.subscriptions[s] = true })
	defer h.update(func() { h.unsubscribe(s) })
	go func() {
		defer cancel()
		for r := new(discoveryv3.DeltaDiscoveryRequest); stream.RecvMsg(r) == nil; {
			h.update(func() { s.acknowledge(r) })
		}
	}()
	if h.cfg.Preferred() != "" {
		waiting, stop := context.WithTimeout(ctx, patience)
		h.await(waiting, func() bool { return h.settled(s.secret) })
		stop()
	}
	if !h.await(ctx, func() bool { return !h.keepsInherited(s) }) {
		return nil
	}
	h.update(func() { s.inherited = value{} })
	h.prepare(ctx, stream, s)
	for last := (*value)(nil); ; {
		var v value
		if !h.await(ctx, func() bool { v = h.current(s.secret); return last == nil || v.revision != last.revision }) {
			return nil
		}
		if err := h.send(stream, s, v); err != nil {
			return err
		}
		last = &v
	}
}

// prepare calls Config.Prepare until it succeeds or ctx is canceled. Meanwhile, Envoy gets an empty value.
func (h *Holder) prepare(ctx context.Context, stream grpc.ServerStream, s *subscription) {
	for ; ctx.Err() == nil; _ = wait.Sleep(ctx, patience) {
		err := h.cfg.Prepare(ctx)
		if err == nil {
			h.update(func() { s.problem = "" })
			return
		}
		h.update(func() { s.problem = err.Error() })
		_ = h.send(stream, s, value{}) // an error ends the stream, which cancels ctx
	}
}

// settled reports whether waiting is unlikely to change a secret. The caller must hold h.mu.
func (h *Holder) settled(secret string) bool {
	e := h.entries[secret]
	if e == nil {
		return h.problem != ""
	}
	s := h.sources[e.credential]
	return s == nil || s.tried || e.value.version > 0
}

// current returns the value to serve for a secret. The caller must hold h.mu.
func (h *Holder) current(secret string) value {
	if e := h.entries[secret]; e != nil && (e.value.expires.IsZero() || remaining(e.value.expires) > 0) {
		return e.value
	}
	return value{}
}

// subscribed reports whether Envoy uses a secret. The caller must hold h.mu.
func (h *Holder) subscribed(secret string) bool {
	for s := range h.subscriptions {
		if s.secret == secret {
			return true
		}
	}
	return false
}

// unsubscribe removes a subscription, and the value that was kept only for it. The caller must hold h.mu.
func (h *Holder) unsubscribe(s *subscription) {
	delete(h.subscriptions, s)
	if e := h.entries[s.secret]; e != nil && !e.listed && !h.subscribed(s.secret) {
		delete(h.entries, s.secret)
	}
}

func (h *Holder) send(stream grpc.ServerStream, s *subscription, v value) error {
	r, err := s.render(v)
	if err != nil {
		return err
	}
	h.mu.Lock()
	s.nonce, s.sent, s.delivery = s.nonce+1, v.version, delivery{revision: v.revision}
	nonce := strconv.Itoa(s.nonce)
	h.mu.Unlock()
	return stream.SendMsg(&discoveryv3.DeltaDiscoveryResponse{
		TypeUrl: r.Type, Nonce: nonce, SystemVersionInfo: r.Version,
		Resources: []*discoveryv3.Resource{{Name: r.Name, Version: resourceVersion(r.Version, v), Resource: r.Any()}},
	})
}

// render returns the subscription's resource for a value.
func (s *subscription) render(v value) (*xds.Resource, error) {
	if s.signer {
		return xds.CredentialSigner(s.resource, v.revision, v.key)
	}
	wantsCertificate := xds.IsClientCertificateSecret(s.resource)
	if !wantsCertificate && v.keyPair == nil {
		return xds.CredentialSecret(s.resource, v.revision, v.header), nil
	}
	certificate, presence := xds.ClientCertificateSecrets(s.secret, v.revision, v.keyPair)
	if wantsCertificate {
		return certificate, nil
	}
	return presence, nil
}

// acknowledge records Envoy's ACK or NACK. It drops the text of a NACK, which may quote the resource. The caller must
// hold Holder.mu.
func (s *subscription) acknowledge(r *discoveryv3.DeltaDiscoveryRequest) {
	switch {
	case r.GetResponseNonce() != strconv.Itoa(s.nonce):
	case r.GetErrorDetail() != nil:
		s.problem = "Envoy has rejected the value; see Envoy's log"
	case s.sent > 0:
		s.accepted, s.problem, s.delivery.acked = s.sent, "", time.Now()
	default:
		s.accepted = 0
	}
}
