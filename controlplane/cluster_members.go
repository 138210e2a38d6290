package controlplane

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/controlplane/admission"
	"github.com/ztmesh/ztmesh/controlplane/api"
	"github.com/ztmesh/ztmesh/controlplane/cluster"
	"github.com/ztmesh/ztmesh/controlplane/datadir"
	"github.com/ztmesh/ztmesh/controlplane/internal/ca"
	"github.com/ztmesh/ztmesh/controlplane/internal/locate"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/failpoint"
	"github.com/ztmesh/ztmesh/internal/version"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store"
	"github.com/ztmesh/ztmesh/store/state"
)

// announce reports this server's addresses to the cluster. It runs at startup and whenever the server's
// record in the Raft log is out of date. A newly joined server is added to the Raft group on its first
// announcement. The leader decides when to promote the server to a voter; see Autopilot.
func (s *Server) announce(ctx context.Context, apiServer *api.Server, peers *cluster.Cluster, raft *store.Store) error {
	self := &ztv1.Server{
		Id: s.self.ID, AdminAddress: s.addresses.Admin, NodeAddress: s.addresses.Node,
		ClusterAddress: s.addresses.Cluster, Version: version.Of(Version), Format: raft.Format(), Zone: s.cfg.Zone,
	}
	tick := time.NewTicker(500 * time.Millisecond)
	defer tick.Stop()
	rejections := rate.Sometimes{Interval: time.Minute}
	for announced := false; ; {
		// Announce this server again while it has no leader, because the cause may be that it was removed
		// from the cluster. A removed server receives no Raft updates, so the response to an announcement is
		// the only way for it to learn of the removal.
		if _, leader := raft.Leader(); !announced || leader == "" || !s.isAnnounced(raft, self) {
			failpoint.Hit("controlplane.announce.asked")
			err := s.announceOnce(ctx, self, apiServer, peers, raft)
			if errors.Is(err, store.ErrRemoved) {
				return err
			}
			switch announced = err == nil; {
			case announced:
				failpoint.Hit("controlplane.announce.done")
			case status.Code(err) == codes.FailedPrecondition:
				rejections.Do(func() {
					s.cfg.Logger.Error("the cluster rejects this server's address", "error", status.Convert(err).Message())
				})
			default:
				s.cfg.Logger.Debug("not announced yet", "error", err)
			}
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-tick.C:
		}
	}
}

// isAnnounced reports whether this server's record and its entry in the Raft configuration are both up to
// date.
func (s *Server) isAnnounced(raft *store.Store, self *ztv1.Server) bool {
	e, ok := raft.State().Server(s.self.ID)
	return ok && e.AdminAddress == self.AdminAddress && e.NodeAddress == self.NodeAddress &&
		e.ClusterAddress == self.ClusterAddress && e.Version == self.Version && e.Format == self.Format && e.Zone == self.Zone &&
		slices.ContainsFunc(raft.Members(), func(m store.Member) bool {
			return m.ID == s.self.ID && m.Address == self.ClusterAddress
		})
}

// announceOnce sends one announcement. The leader handles its own announcement locally. Any other server
// tries its peers in turn, and the first peer that responds forwards the request to the leader.
func (s *Server) announceOnce(ctx context.Context, self *ztv1.Server, apiServer *api.Server, peers *cluster.Cluster, raft *store.Store) error {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	if raft.IsLeader() {
		return apiServer.AnnounceSelf(ctx, self)
	}
	ask := slices.Concat(s.locator.Responding(), s.self.Peers)
	for e := range raft.State().Servers() {
		if e.Id != s.self.ID && e.ClusterAddress != "" && !slices.Contains(ask, e.ClusterAddress) {
			ask = append(ask, e.ClusterAddress)
		}
	}
	for _, m := range raft.Members() { // the state may not be loaded yet
		if m.ID != s.self.ID && !slices.Contains(ask, m.Address) {
			ask = append(ask, m.Address)
		}
	}
	if _, leader := raft.Leader(); leader != "" && leader != self.ClusterAddress {
		ask = append([]string{leader}, ask...)
	}
	err := errors.New("no other server is known")
	for _, address := range ask {
		conn, cerr := peers.Conn(address)
		if cerr != nil {
			return cerr
		}
		var resp *ztv1.AnnounceResponse
		if resp, err = ztv1.NewPeerServiceClient(conn).Announce(ctx, &ztv1.AnnounceRequest{Server: self, MarksSince: s.marks.Time()}); err == nil {
			s.marks.Learn(resp.MarksSince)
			return nil
		}
		if api.IsRemoved(err) {
			return store.ErrRemoved
		}
		if status.Code(err) == codes.FailedPrecondition { // the leader has responded, so other servers would only repeat this
			break
		}
	}
	return err
}

// isMember reports whether a server is a cluster member according to this server's state. It also accepts an unknown
// server if a known peer reports that server as the leader. Otherwise, this server could never catch up with a leader
// that joined while this server was down.
func (s *Server) isMember(id string) bool {
	raft, peers := s.raft.Load(), s.peers.Load()
	if raft == nil {
		return true
	}
	st := raft.State()
	return acceptsMember(st, s.self.ID, id) || peers != nil && peers.PeerReportsLeader(id, st.Index())
}

// awaitMember catches up with the leader if this server's state lacks a server that is connecting. If that
// fails, the server's calls fail with the code Unavailable until its record arrives.
func (s *Server) awaitMember(ctx context.Context, id string) {
	if follower := s.follower.Load(); follower != nil {
		_ = follower.Check(ctx, func() bool { return s.isMember(id) })
	}
}

// acceptsMember reports whether the local server should communicate with the peer that has the given ID. If
// the state does not contain the local server's own record yet, the state is too old to show who is a member.
// In that case, a valid peer certificate is sufficient.
func acceptsMember(st *state.State, self, id string) bool {
	if _, knowsItself := st.Server(self); !knowsItself {
		return true
	}
	_, ok := st.Server(id)
	return ok
}

// peerTLS returns the TLS configuration for connections to other servers' cluster ports. It rejects peers
// that are not cluster members.
func (s *Server) peerTLS(protocol string) (*tls.Config, error) {
	c, err := identity.ClusterClientConfig(s.self.Trust(), protocol)
	if err != nil {
		return nil, err
	}
	verify := c.VerifyConnection
	c.VerifyConnection = func(cs tls.ConnectionState) error {
		if err := verify(cs); err != nil {
			return err
		}
		id, err := locate.ServerOf(cs, s.self.TrustDomain)
		if err == nil && !s.isMember(id) {
			err = fmt.Errorf("%s is not a member of this cluster", identity.Principal{Role: identity.Server, Name: id})
		}
		return err
	}
	return c, nil
}

// watchMembers returns a state watcher that closes the connections of removed servers. If the local server is
// removed, the watcher shuts it down, because a removed server receives no further updates.
func (s *Server) watchMembers(port *admission.ClusterPort) func(*state.State, state.Changes) error {
	wasMember := false
	return func(st *state.State, changed state.Changes) error {
		if !changed.Servers {
			return nil
		}
		_, isMember := st.Server(s.self.ID)
		if wasMember && !isMember {
			return store.ErrRemoved
		}
		wasMember = isMember
		port.CloseRemoved()
		return nil
	}
}

// keepPeers saves the other servers' addresses outside the Raft log, so that Reseed can use them if the log
// is lost.
func (s *Server) keepPeers(st *state.State, changed state.Changes) error {
	if !changed.Servers {
		return nil
	}
	peers := []string{}
	for e := range st.Servers() {
		if e.Id != s.self.ID && e.ClusterAddress != "" {
			peers = append(peers, e.ClusterAddress)
		}
	}
	if err := datadir.WriteJSON(s.self.Dir.Peers(), peers); err != nil {
		s.cfg.Logger.Warn("the addresses of the other servers are not kept", "error", err)
	}
	return nil
}

// keepAdminContext updates the admin addresses and root certificates in the credential file that Init
// created. It does nothing if the file has been moved.
func (s *Server) keepAdminContext(st *state.State, changed state.Changes, by *ca.Issuer) error {
	if !changed.Servers && !changed.Trust {
		return nil
	}
	s.adminFileMu.Lock()
	defer s.adminFileMu.Unlock()
	contexts, err := identity.LoadContexts(s.cfg.AdminFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		s.cfg.Logger.Warn("admin context not kept up to date", "error", err)
		return nil
	}
	servers := []string{s.addresses.Admin}
	for e := range st.Servers() {
		if e.Id != s.self.ID && e.AdminAddress != "" {
			servers = append(servers, e.AdminAddress)
		}
	}
	roots, err := identity.ParseDER(st.Roots())
	if err != nil {
		return err
	}
	for i := range contexts.Contexts {
		x := &contexts.Contexts[i]
		if old, err := identity.ParsePEM([]byte(x.Roots)); err == nil && haveCommon(old, roots) { // the file may also contain contexts for other clusters
			x.Servers, x.Roots = servers, string(identity.EncodePEM(roots))
			if err := renewContext(x, st, roots[0], by); err != nil {
				s.cfg.Logger.Warn("admin context not renewed", "error", err)
			}
		}
	}
	if err := identity.SaveContexts(s.cfg.AdminFile, contexts); err != nil {
		s.cfg.Logger.Warn("admin context not kept up to date", "error", err)
	}
	return nil
}

// renewContext reissues the certificate in an admin credential file if the certificate is not signed by the
// active root. ztctl renews a credential only when the credential is used, so it would never renew one that
// is reserved for emergencies. Without renewContext, such a credential would stop working when the old root
// is revoked.
func renewContext(x *identity.Context, st *state.State, root *x509.Certificate, by *ca.Issuer) error {
	pair, err := identity.ParseKeyPair([]byte(string(x.Key) + x.Certificate))
	if err != nil || pair.Leaf().CheckSignatureFrom(root) == nil {
		return err
	}
	uri, err := identity.URI(pair.Leaf())
	if err != nil {
		return err
	}
	p, err := identity.ParseControlID(uri, x.TrustDomain)
	if err != nil {
		return err
	}
	key, err := ca.KeyHash(pair.Key.Public())
	if err != nil {
		return err
	}
	if a, ok := st.Admin(p.Name); !ok || p.Role != identity.Admin || !state.AcceptsKey(a, key) || a.Expires != nil {
		return nil // the admin's access has been revoked, or the credential is a login, which is never renewed
	}
	csr, err := identity.NewCSR(pair.Key)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	chain, _, err := by.Admin(ctx, csr, p.Name, 0)
	if err != nil {
		return err
	}
	x.Certificate = string(identity.EncodeDER(chain))
	return nil
}

// haveCommon reports whether two lists have a certificate in common.
func haveCommon(a, b []*x509.Certificate) bool {
	return slices.ContainsFunc(a, func(c *x509.Certificate) bool { return slices.ContainsFunc(b, c.Equal) })
}
