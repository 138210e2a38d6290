package controlplane

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	grpcpeer "google.golang.org/grpc/peer"

	"github.com/ztmesh/ztmesh/controlplane/api"
	"github.com/ztmesh/ztmesh/controlplane/decisions"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/reconcile"
	"github.com/ztmesh/ztmesh/controlplane/refusals"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/benchport"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store"
	"github.com/ztmesh/ztmesh/store/state"
)

// authorizeProxy returns the instance ID of the proxy that opened a stream. It returns an error unless the
// instance is enrolled with the key in the proxy's certificate.
func (s *Server) authorizeProxy(ctx context.Context, raft *store.Store) (string, error) {
	p, ok := grpcpeer.FromContext(ctx)
	if !ok {
		return "", errors.New("the request has no connection information")
	}
	info, ok := p.AuthInfo.(credentials.TLSInfo)
	if !ok {
		return s.benchmarkProxy(ctx, raft)
	}
	principal, ok, err := identity.PeerPrincipal(info.State, s.self.TrustDomain)
	if err != nil {
		return "", err
	}
	if !ok || principal.Role != identity.Node {
		return "", errors.New("the client did not present a node certificate")
	}
	switch i, enrolled := raft.State().Instance(principal.Name); {
	case !enrolled:
		return "", fmt.Errorf("instance %s is not enrolled", principal.Name)
	case !state.AcceptsInstanceKey(i, api.KeyHash(info.State)):
		return "", fmt.Errorf("instance %s is not enrolled with this key", principal.Name)
	}
	return principal.Name, nil
}

// benchmarkProxy returns the instance ID that a proxy without TLS sends in a request header. The server
// trusts this header only on the plaintext benchmark port.
func (s *Server) benchmarkProxy(ctx context.Context, raft *store.Store) (string, error) {
	names := metadata.ValueFromIncomingContext(ctx, benchport.Header)
	if !s.benchmark || len(names) != 1 {
		return "", errors.New("the connection does not use TLS")
	}
	if _, enrolled := raft.State().Instance(names[0]); !enrolled {
		return "", fmt.Errorf("instance %s is not enrolled", names[0])
	}
	return names[0], nil
}

// identifyReporter returns the identity of the proxy that sends an access log stream.
func (s *Server) identifyReporter(ctx context.Context, raft *store.Store) (decisions.Reporter, error) {
	id, err := s.authorizeProxy(ctx, raft)
	if err != nil {
		return decisions.Reporter{}, err
	}
	i, ok := raft.State().Instance(id)
	if !ok {
		return decisions.Reporter{}, reconcile.ErrNotEnrolled
	}
	ref, err := spec.ParseRef(i.Workload, "")
	return decisions.Reporter{Instance: id, Workload: i.Workload, ID: policy.ID(s.self.TrustDomain, ref)}, err
}

// identify returns the API principal that the client's certificate identifies. If the certificate is no
// longer valid, identify returns the principal together with an *admission.CertificateError.
func (s *Server) identify(cs tls.ConnectionState) (api.Principal, error) {
	principal, ok, err := identity.PeerPrincipal(cs, s.self.TrustDomain)
	if err != nil || !ok {
		return api.Principal{}, err
	}
	return api.Principal{Role: api.Role(principal.Role), Name: principal.Name}, s.connections.Check(cs)
}

// recordConnection logs a connection that was rejected before it sent a request. The entry goes to the log of
// rejected calls.
func (s *Server) recordConnection(principal, port string, from net.Addr, code codes.Code, reason string) {
	host, _, err := net.SplitHostPort(from.String())
	if err != nil {
		host = ""
	}
	s.refusals.Add(refusals.Refusal{Who: principal, What: port, From: host, Code: code.String(), Reason: reason})
}

// recordForeignName adds a refusal log entry for a proxy that requested another proxy's resource.
func (s *Server) recordForeignName(ctx context.Context, instance, typeURL, name string) {
	r := refusals.Refusal{
		Who: identity.NodeID(s.self.TrustDomain, instance), What: "ADS " + typeURL[strings.LastIndexByte(typeURL, '.')+1:],
		Code: codes.PermissionDenied.String(), Reason: "asked for " + name + ", which is not its own",
	}
	if p, ok := grpcpeer.FromContext(ctx); ok {
		r.From, _, _ = net.SplitHostPort(p.Addr.String())
	}
	s.refusals.Add(r)
}

// isRevoked reports whether the cluster has stopped trusting a root. It reads the replicated state instead of
// this server's copy of the roots, so that a revocation applies as soon as it is committed.
//
// A server that is still replaying the entries from before it joined, or from before its last restart, sees
// roots that have since been replaced. It must not act on those roots, because it would close the connections
// that it needs in order to catch up.
func (s *Server) isRevoked(root *x509.Certificate) bool {
	raft := s.raft.Load()
	if raft == nil {
		return false
	}
	st := raft.State()
	if slices.ContainsFunc(st.RootList(), func(r *logv1.Root) bool { return bytes.Equal(r.GetCertificate(), root.Raw) }) {
		return false
	}
	_, knowsItself := st.Server(s.self.ID)
	_, withheld := raft.Withheld()
	return knowsItself && !withheld
}

// credentialsVersion returns a value that changes whenever this server's certificate or the cluster's roots
// change.
func (s *Server) credentialsVersion() string {
	version := ""
	if raft := s.raft.Load(); raft != nil {
		version = string(raft.State().RootsHash())
	}
	if own, err := s.self.Current.Certificate(); err == nil {
		version += string(own.Certificate[0])
	}
	return version
}

// reconnectTime is how long agents may take to reconnect after a root was revoked.
const reconnectTime = 10 * time.Minute

// revocation asks the agents that reconnect after a root was revoked to renew their certificates. An agent
// stops trusting the root only when it renews. The servers ask all connected agents to renew, but the
// revocation also closes the connections that were opened under the old root, so most agents miss that
// request.
type revocation struct {
	mu    sync.Mutex // guards the fields below
	roots int        // the number of roots in the last state
	at    time.Time
	asked map[string]bool // keyed by instance ID; nil if no root was revoked recently
}

// closeRevoked is a state watcher that closes the connections that depend on a revoked root.
func (s *Server) closeRevoked(st *state.State, changed state.Changes) error {
	if !changed.Trust {
		return nil
	}
	r := &s.revocation
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(st.RootList()) < r.roots {
		r.at, r.asked = time.Now(), map[string]bool{}
	}
	r.roots = len(st.RootList())
	s.connections.Wake()
	return nil
}

// mustRenew reports whether to ask an agent that has just connected to renew its certificates. It returns
// true at most once for each instance and revocation.
func (r *revocation) mustRenew(instance string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if time.Since(r.at) > reconnectTime {
		r.asked = nil
	}
	if r.asked == nil || r.asked[instance] {
		return false
	}
	r.asked[instance] = true
	return true
}
