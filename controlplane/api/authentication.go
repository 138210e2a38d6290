package api

import (
	"context"
	"crypto/sha256"
	"crypto/tls"
	"encoding/hex"
	"errors"
	"net"
	"strconv"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/admission"
	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/internal/wire/errinfo"
	"github.com/ztmesh/ztmesh/internal/wire/noderelay"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// These metadata keys identify the original caller of a forwarded call. They carry the caller's principal,
// hex-encoded KeyHash and source address. The metadata is trusted only by the gRPC servers that
// Server.Internal creates, which accept calls only from cluster members and from this process.
const (
	metaPrincipal = "zt-principal"
	metaKey       = "zt-key"
	metaAddress   = "zt-address"
	metaNetwork   = "zt-network" // see call.network
	// metaNotAfter carries the expiration time of the caller's certificate, in Unix seconds. Older servers do
	// not send it.
	metaNotAfter = "zt-not-after"
	// metaAnswered is a trailer that marks an error as the leader's own response rather than a transport
	// failure.
	//
	// metaReason is a trailer that explains why the leader rejected attestation data or a login. The
	// forwarding server records this reason.
	metaAnswered = "zt-answered"
	metaReason   = "zt-reason-bin"
)

// call describes one call and its caller.
type call struct {
	principal Principal
	key       []byte       // KeyHash of the caller's certificate; nil if there is none or it was not forwarded
	address   string       // the caller's IP address
	network   string       // the network whose gateway vouches for the address; empty for a direct connection
	method    string       // the full gRPC method name
	admin     *logv1.Admin // the caller's stored admin record; nil if the caller is not an admin
	machine   machine      // the headers in which an agent describes its machine
	forwarded bool         // whether another cluster member forwarded the call
	notAfter  time.Time    // when the caller's certificate expires; zero if unknown
	filtered  *atomic.Bool // set when the handler calls Server.sees; nil until the call is authorized
}

// metadata returns the gRPC metadata that identifies the original caller to another server.
func (c call) metadata() metadata.MD {
	md := metadata.Pairs(metaPrincipal, c.principal.String(), metaKey, hex.EncodeToString(c.key), metaAddress, c.address)
	if c.network != "" {
		md.Set(metaNetwork, c.network)
	}
	if !c.notAfter.IsZero() {
		md.Set(metaNotAfter, strconv.FormatInt(c.notAfter.Unix(), 10))
	}
	return metadata.Join(c.machine.metadata(), md)
}

type callKey struct{}

func callOf(ctx context.Context) call {
	c, _ := ctx.Value(callKey{}).(call)
	return c
}

// identifyCaller identifies the caller from its client certificate.
func (s *Server) identifyCaller(ctx context.Context) (call, error) {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return call{}, apierr.Errorf(codes.Unauthenticated, "the call has no connection information")
	}
	info, ok := p.AuthInfo.(credentials.TLSInfo)
	if !ok {
		return call{}, apierr.Errorf(codes.Unauthenticated, "the connection does not use TLS")
	}
	// The code Unavailable makes gRPC clients retry on a new connection, with their renewed certificate.
	c, err := s.identifyTLS(info.State, hostOf(p.Addr), codes.Unavailable)
	c.machine = machineOf(ctx)
	if relayed, ok := p.Addr.(*noderelay.Addr); ok && err == nil {
		if c.network, err = s.vouchedNetwork(relayed, relayed.AddrPort().Addr().Unmap()); err != nil {
			_ = relayed.Conn.Close() // makes the agent connect in another way
			return call{}, apierr.WithDetail(codes.Unavailable, err.Error(), &ztv1.NothingChanged{})
		}
	}
	return c, err
}

// identifyTLS identifies the client of a TLS connection. If the client's certificate has become invalid since
// the handshake, the error has the given code.
func (s *Server) identifyTLS(cs tls.ConnectionState, address string, outdated codes.Code) (call, error) {
	principal, err := s.cfg.Identify(cs)
	c := call{principal: principal, key: KeyHash(cs), address: address}
	if invalid, ok := errors.AsType[*admission.CertificateError](err); ok {
		a, _ := s.cfg.Log.State().Admin(principal.Name)
		if principal.Role == RoleAdmin && a.GetExpires() != nil && !invalid.Expired.IsZero() {
			return c, errLoginExpired(principal)
		}
		return c, apierr.WithDetail(outdated, invalid.Error()+"; reconnect with a current certificate", &ztv1.NothingChanged{})
	}
	if err != nil {
		return call{}, apierr.Errorf(codes.Unauthenticated, "client certificate rejected")
	}
	if len(cs.PeerCertificates) > 0 {
		c.notAfter = cs.PeerCertificates[0].NotAfter
	}
	return c, nil
}

// checkConnection returns an error if a call arrived on a TLS connection whose client certificate is no longer
// valid.
func (s *Server) checkConnection(ctx context.Context) error {
	if !overTLS(ctx) {
		return nil
	}
	_, err := s.identifyCaller(ctx)
	return err
}

// admitProxy is like checkConnection, but a follower also catches up with the leader if the caller is an instance
// that it does not know. The services in Config.Passthrough can then rely on the local state.
func (s *Server) admitProxy(ctx context.Context) error {
	if !overTLS(ctx) {
		return nil
	}
	c, err := s.identifyCaller(ctx)
	if err != nil || c.principal.Role != RoleNode {
		return err
	}
	return s.follower.Check(ctx, func() bool { return s.isEnrolled(c) })
}

// isEnrolled reports whether the calling instance is enrolled with the key that authenticated the call.
func (s *Server) isEnrolled(c call) bool {
	i, ok := s.cfg.Log.State().Instance(c.principal.Name)
	return ok && state.AcceptsInstanceKey(i, c.key)
}

// identifyForwarded identifies the original caller of a forwarded call. It reads the metadata that another
// server or this process has set. If the metadata has no principal, the caller is the server that opened the
// connection.
func (s *Server) identifyForwarded(ctx context.Context) (call, error) {
	md, _ := metadata.FromIncomingContext(ctx)
	named := md.Get(metaPrincipal)
	if len(named) == 0 {
		return s.identifyCaller(ctx)
	}
	if err := s.checkConnection(ctx); err != nil {
		return call{}, err
	}
	c := call{principal: principalOf(named[0]), forwarded: overTLS(ctx), machine: machineOf(ctx)}
	if t := md.Get(metaNotAfter); len(t) == 1 {
		if seconds, err := strconv.ParseInt(t[0], 10, 64); err == nil {
			c.notAfter = time.Unix(seconds, 0)
		}
	}
	if a := md.Get(metaAddress); len(a) == 1 {
		c.address = a[0]
	}
	if n := md.Get(metaNetwork); len(n) == 1 {
		c.network = n[0]
	}
	if k := md.Get(metaKey); len(k) == 1 && k[0] != "" {
		var err error
		if c.key, err = hex.DecodeString(k[0]); err != nil {
			return call{}, apierr.Errorf(codes.Unauthenticated, "metadata %s is not valid hexadecimal", metaKey)
		}
	}
	return c, nil
}

// overTLS reports whether a call arrived on a TLS connection rather than from within this process.
func overTLS(ctx context.Context) bool {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return false
	}
	_, ok = p.AuthInfo.(credentials.TLSInfo)
	return ok
}

func hostOf(a net.Addr) string {
	host, _, err := net.SplitHostPort(a.String())
	if err != nil {
		return ""
	}
	return host
}

// KeyHash returns the SHA-256 hash of the client's public key (SubjectPublicKeyInfo), or nil if the client
// presented no certificate.
func KeyHash(cs tls.ConnectionState) []byte {
	if len(cs.PeerCertificates) == 0 {
		return nil
	}
	h := sha256.Sum256(cs.PeerCertificates[0].RawSubjectPublicKeyInfo)
	return h[:]
}

// checkKey rejects a client certificate if the certificate's name is registered with a different key. For
// example, the certificate may belong to a previous owner of the name.
func (s *Server) checkKey(c call) error {
	st := s.cfg.Log.State()
	switch c.principal.Role {
	case RoleAdmin:
		if !state.AcceptsKey(c.admin, c.key) {
			return rejectKey(c.principal)
		}
	case RoleNode:
		i, ok := st.Instance(c.principal.Name)
		// A forwarding server that supports only log formats below 4 omits the caller's key hash. While the
		// cluster has such a server, skip the key check for forwarded calls that have no hash.
		unsaid := c.forwarded && c.key == nil && s.cfg.Cluster.Readable(state.InstanceKeys) != nil
		if ok && !unsaid && !state.AcceptsInstanceKey(i, c.key) {
			return apierr.Errorf(codes.PermissionDenied, "not enrolled with this key")
		}
	case RoleServer, RoleNobody:
	}
	return nil
}

func errNoRole(p Principal) error { return errinfo.NoRole.Errorf("%s has no role here", p) }

func rejectKey(p Principal) error {
	return errinfo.NoRole.Errorf("%s has no role here with this certificate, because the certificate's key is not registered (see "+
		"\"ztctl admin list\"); an admin can issue a new credential with \"ztctl admin add\"", p)
}

// upToDate rejects an admin's call if this server has been out of contact with the leader for too long,
// because the admin may have been removed in the meantime. ListMembers and GetServerInfo are exempt, because
// admins need these methods to repair a cluster that has no leader.
func (s *Server) upToDate(c call, fullMethod string) error {
	if c.principal.Role != RoleAdmin || fullMethod == ztv1.AdminService_ListMembers_FullMethodName || fullMethod == ztv1.AdminService_GetServerInfo_FullMethodName {
		return nil
	}
	heard := s.cfg.Log.LastContact()
	if heard.Before(s.started) {
		heard = s.started
	}
	if silence := s.cfg.Now().Sub(heard); silence > s.cfg.StaleReads {
		return apierr.Errorf(codes.Unavailable, "this server has had no contact with a leader for %v and cannot verify that %s still "+
			"has access. Only \"ztctl members list --stale\" is available. To allow other reads, "+
			"restart the server with a longer --stale-reads (currently %v)", silence.Round(time.Second), c.principal, s.cfg.StaleReads)
	}
	return nil
}

// bind restricts the calling admin to specific keys. Older versions of ztd wrote admin records that accept
// any key. For such a record, bind proposes a log entry that adds the key that authenticated this call to the
// keys in the record. Afterward, the admin can use only the keys in the record.
//
// bind does nothing if the record already contains the call's key, or if any member runs a version that
// cannot read admin keys. If the entry cannot be committed, the admin's next call tries again.
func (s *Server) bind(ctx context.Context) error {
	c := callOf(ctx)
	if c.admin == nil || c.admin.GetBound() || c.key == nil || state.KnowsKey(c.admin, c.key) || s.cfg.Cluster.Readable(state.AdminKeys) != nil {
		return nil
	}
	a := proto.CloneOf(c.admin)
	a.Bound, a.KeyHashes = true, [][]byte{c.key}
	_, err := s.propose(ctx, &logv1.Entry{Op: &logv1.Entry_PutAdmin{PutAdmin: &logv1.PutAdmin{Admin: a}}})
	if errors.Is(err, state.ErrRevalidate) {
		return err
	}
	return nil
}

// withRights calls f on behalf of an authorized caller. The state machine may reject a log entry that f
// proposes because the caller's permissions have changed. In that case, withRights reauthorizes the caller
// and calls f again with the caller's remaining permissions.
func (s *Server) withRights(ctx context.Context, authorized call, f func(context.Context) error) error {
	for {
		err := f(context.WithValue(ctx, callKey{}, authorized))
		if !errors.Is(err, state.ErrRevalidate) {
			return err
		}
		if authorized, _, err = s.authorize(authorized, authorized.method); err != nil {
			return err
		}
	}
}

// otherRootsUntil returns the time until which an instance's agent may hold a workload certificate from a
// root other than the signing root. It returns nil if the agent cannot hold such a certificate.
//
// Set the svid parameter if the current API call issues a new workload certificate to the agent. The result
// is then nil, provided that this server's intermediate, which signs the new certificate, already comes from
// the signing root.
func (s *Server) otherRootsUntil(ctx context.Context, i *logv1.Instance, root []byte, svid bool) (*timestamppb.Timestamp, error) {
	if root == nil || !i.Agent {
		return nil, nil
	}
	if own, err := s.cfg.CA.Intermediate(ctx, false); err == nil && svid && own.Intermediate.Root == hex.EncodeToString(root) {
		return nil, nil
	}
	return s.certificateEnd(s.cfg.Log.State(), i)
}

// notEnrolled returns the error for a call from an instance that is not enrolled. If the instance is
// suspended, the error explains why.
func (s *Server) notEnrolled(c call) error {
	i, ok := s.cfg.Log.State().Suspended(c.principal.Name)
	if !ok || !state.AcceptsInstanceKey(i, c.key) {
		return apierr.Errorf(codes.PermissionDenied, "not enrolled")
	}
	return apierr.Errorf(codes.PermissionDenied, "workload %s was removed; this instance will resume if the workload is restored before %s",
		i.Workload, i.SuspendedUntil.AsTime().UTC().Format(time.RFC3339))
}
