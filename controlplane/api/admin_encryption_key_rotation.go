package api

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/internal/failpoint"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// sourceFile is the value of ServerKeys.Source for keys that are stored in a file. A file is the only kind of
// key source to which a server can add keys.
const sourceFile = "file"

// GetKeys implements AdminService.GetKeys.
func (s *Server) GetKeys(ctx context.Context, _ *ztv1.GetKeysRequest) (*ztv1.GetKeysResponse, error) {
	st, err := s.read(ctx, false)
	if err != nil {
		return nil, err
	}
	return &ztv1.GetKeysResponse{
		Current: s.cfg.Keys.Current(st), Retired: st.RetiredKeys(), Servers: s.cfg.Keys.Servers(ctx, false),
	}, nil
}

// RotateKey implements AdminService.RotateKey, which replaces the key-encryption key. No server can start to
// join or leave during the rotation.
//
// RotateKey fails, without re-encrypting the root key, if a server has started to join but is not running
// yet. Such a server may have received the old key, and RotateKey cannot ask it whether it has the new key.
// Retry the rotation once that server is running or has been removed.
func (s *Server) RotateKey(ctx context.Context, req *ztv1.RotateKeyRequest) (*ztv1.RotateKeyResponse, error) {
	s.membership.Lock()
	defer s.membership.Unlock()
	st, err := s.read(ctx, false)
	if err != nil {
		return nil, err
	}
	w := idempotency{}
	if !req.DryRun {
		w = idempotencyOf(ctx, req, req.IdempotencyKey)
		if done, err := s.replayed(ctx, w); err != nil {
			return nil, err
		} else if done {
			resp := &ztv1.RotateKeyResponse{To: s.cfg.Keys.Current(st)}
			if r := st.RetiredKeys(); len(r) > 0 {
				resp.From = r[len(r)-1]
			}
			return resp, nil
		}
	}
	if err := s.cfg.Cluster.Readable(state.Rotation); err != nil {
		return nil, err
	}
	servers := s.cfg.Keys.Servers(ctx, true)
	to, err := s.nextKey(st, req.To, servers)
	if err != nil {
		return nil, err
	}
	resp := &ztv1.RotateKeyResponse{From: s.cfg.Keys.Current(st), To: to, Servers: servers}
	if req.DryRun {
		return resp, nil
	}
	if to == "" {
		if to, err = s.cfg.Keys.Make(ctx); err != nil {
			return nil, err
		}
		resp.To = to
	}
	if err := s.distributeKey(ctx, to, servers); err != nil {
		return nil, err
	}
	failpoint.Hit("api.key.handed")
	op, err := s.cfg.Keys.Reseal(st, to)
	if err != nil {
		return nil, err
	}
	op.FromKey, op.ToKey = resp.From, to
	if _, err := s.proposeOnce(ctx, w, &logv1.Entry{Op: &logv1.Entry_ReplaceRootKey{ReplaceRootKey: op}}); err != nil {
		return nil, err
	}
	failpoint.Hit("api.key.rotated")
	return resp, nil
}

// nextKey returns the ID of the key-encryption key to rotate to. That is the requested key, if there is one,
// and otherwise the leader's only unused key. nextKey returns "" if the leader must generate a new key.
//
// nextKey fails if any server lacks the chosen key and cannot be sent a copy. The error lists those servers.
func (s *Server) nextKey(st *state.State, asked string, servers []*ztv1.ServerKeys) (string, error) {
	current, here := s.cfg.Keys.Current(st), serverKeys(servers, s.cfg.ServerID)
	switch {
	case here == nil:
		return "", apierr.Errorf(codes.Unavailable, "the leader has not registered its server record with the cluster yet; try again")
	case here.SourceError != "":
		return "", apierr.Errorf(codes.FailedPrecondition, "nothing was changed, because the key source of the leader (%s) failed: %s", here.Server, here.SourceError)
	case asked == current && asked != "":
		return "", apierr.Errorf(codes.FailedPrecondition, "the root key is already sealed with key %s", asked)
	case st.RetiredKey(asked):
		return "", apierr.Errorf(codes.FailedPrecondition, "key %s was retired by an earlier rotation and cannot be reused", asked)
	case asked != "" && !slices.Contains(here.KeyIds, asked):
		return "", apierr.Errorf(codes.FailedPrecondition, "the leader (%s) does not have key %s; its key source (%s) provides %s",
			here.Server, asked, here.Source, strings.Join(here.KeyIds, ", "))
	}
	to := asked
	if to == "" {
		var fresh []string
		for _, id := range here.KeyIds {
			if id != current && !st.RetiredKey(id) {
				fresh = append(fresh, id)
			}
		}
		switch {
		case len(fresh) > 1:
			return "", apierr.Errorf(codes.FailedPrecondition, "the leader (%s) has more than one unused key; select one with --to, or drop the unwanted keys. Unused keys: %s",
				here.Server, strings.Join(fresh, ", "))
		case len(fresh) == 1:
			to = fresh[0]
		case here.Source != sourceFile:
			return "", apierr.Errorf(codes.FailedPrecondition, "the leader (%s) has no unused key and cannot generate one, because its key source is %s. Add a "+
				"new key to every server's key source without removing key %s, then try again", here.Server, here.Source, current)
		}
	}
	if bad := cannotOpen(to, current, servers); len(bad) > 0 {
		return "", apierr.Errorf(codes.FailedPrecondition, "nothing was changed, because these servers would be unable to decrypt data sealed with the new key:\n  %s", strings.Join(bad, "\n  "))
	}
	return to, nil
}

// cannotOpen returns a description of each server that prevents a rotation of the key-encryption key. A
// server prevents the rotation if its keys cannot be queried, if it lacks the current key, or if it lacks the
// new key and cannot be sent a copy.
func cannotOpen(to, current string, servers []*ztv1.ServerKeys) (bad []string) {
	for _, r := range servers {
		switch has := slices.Contains(r.KeyIds, to); {
		case r.Error != "":
			bad = append(bad, fmt.Sprintf("%s: %s; start the server, or remove it with \"ztctl members remove\"", r.Server, r.Error))
		case r.SourceError != "":
			bad = append(bad, fmt.Sprintf("%s: %s", r.Server, r.SourceError))
		case !slices.Contains(r.KeyIds, current):
			bad = append(bad, fmt.Sprintf("%s: the server does not have the current key %s", r.Server, current))
		case has || r.Source == sourceFile:
		case to == "":
			bad = append(bad, fmt.Sprintf("%s: a generated key cannot be added to this server's key source (%s); add a "+
				"new key to every server's key source, then select it with --to", r.Server, r.Source))
		default:
			bad = append(bad, fmt.Sprintf("%s: the key source (%s) provides %s but not %s; add the missing key to the source. "+
				"If the source is an environment variable, also restart the server",
				r.Server, r.Source, strings.Join(r.KeyIds, ", "), to))
		}
	}
	return bad
}

// distributeKey sends a key to every server that does not have it.
func (s *Server) distributeKey(ctx context.Context, id string, servers []*ztv1.ServerKeys) error {
	var bad []string
	for _, r := range servers {
		if r.Server == s.cfg.ServerID || slices.Contains(r.KeyIds, id) {
			continue
		}
		now, err := s.cfg.Keys.Hand(ctx, r.Server, id)
		if status.Code(err) == codes.PermissionDenied { // the peer's fromLeader check failed, because an election is in progress or the peer has just started
			return fmt.Errorf("server %s does not recognize this server as the leader: %w", r.Server, apierr.ErrNoLeader)
		}
		if err != nil || !slices.Contains(now.GetKeyIds(), id) {
			s.cfg.Logger.Warn("key-encryption key not handed over", "server", r.Server, "key", id, "error", err)
			bad = append(bad, r.Server+": "+status.Convert(err).Message())
		}
	}
	if len(bad) > 0 {
		return apierr.Errorf(codes.FailedPrecondition, "the root key is still sealed with the previous key, because key %s could not be sent to these servers:\n  %s", id, strings.Join(bad, "\n  "))
	}
	return nil
}

func serverKeys(servers []*ztv1.ServerKeys, id string) *ztv1.ServerKeys {
	for _, r := range servers {
		if r.Server == id {
			return r
		}
	}
	return nil
}

// DropKey implements AdminService.DropKey.
func (s *Server) DropKey(ctx context.Context, req *ztv1.DropKeyRequest) (*ztv1.DropKeyResponse, error) {
	s.membership.Lock()
	defer s.membership.Unlock()
	st, err := s.read(ctx, false)
	if err != nil {
		return nil, err
	}
	current := s.cfg.Keys.Current(st)
	if req.KeyId == current {
		return nil, apierr.Errorf(codes.FailedPrecondition, "key %s currently seals the root key; run \"ztctl key rotate\" before dropping it", current)
	}
	servers := s.cfg.Keys.Servers(ctx, true)
	if bad := wouldBreak(req.KeyId, current, servers); len(bad) > 0 {
		return nil, apierr.Errorf(codes.FailedPrecondition, "nothing was dropped, because these servers may still need key %s to decrypt their data:\n  %s",
			req.KeyId, strings.Join(bad, "\n  "))
	}
	if !slices.ContainsFunc(servers, func(r *ztv1.ServerKeys) bool { return slices.Contains(r.KeyIds, req.KeyId) }) && !st.RetiredKey(req.KeyId) {
		return nil, apierr.Errorf(codes.NotFound, "no server has key %q", req.KeyId)
	}
	if req.DryRun {
		return &ztv1.DropKeyResponse{Servers: servers}, nil
	}
	if _, err := s.proposeOnce(ctx, idempotencyOf(ctx, req, req.IdempotencyKey), &logv1.Entry{Op: &logv1.Entry_Access{
		Access: &logv1.Access{Kind: "Key", Name: req.KeyId},
	}}); err != nil {
		return nil, err
	}
	resp := &ztv1.DropKeyResponse{}
	for _, r := range servers {
		now, err := s.cfg.Keys.ForgetAt(ctx, r.Server, req.KeyId)
		if err != nil {
			return nil, apierr.Errorf(codes.Unavailable, "key %s may still be present on some servers; run the command again. Server %s failed: %s", req.KeyId, r.Server, status.Convert(err).Message())
		}
		resp.Servers = append(resp.Servers, now)
	}
	return resp, nil
}

// wouldBreak returns a description of each server that may still need the key-encryption key with the given
// ID, and that could therefore fail if the key were removed.
func wouldBreak(id, current string, servers []*ztv1.ServerKeys) (bad []string) {
	for _, r := range servers {
		switch {
		case r.Error != "":
			bad = append(bad, fmt.Sprintf("%s: %s; start the server, or remove it with \"ztctl members remove\"", r.Server, r.Error))
		case r.SourceError != "":
			bad = append(bad, fmt.Sprintf("%s: %s", r.Server, r.SourceError))
		case !slices.Contains(r.KeyIds, current):
			bad = append(bad, fmt.Sprintf("%s: the server does not have the current key %s", r.Server, current))
		case r.DataKeysSealedBy == id:
			bad = append(bad, fmt.Sprintf("%s: the server's data keys are still sealed with this key", r.Server))
		case r.RootCopySealedBy == id:
			bad = append(bad, fmt.Sprintf("%s: the server's copy of the root key is still sealed with this key", r.Server))
		}
	}
	return bad
}

// GetKeyReport implements PeerService.GetKeyReport.
func (s *Server) GetKeyReport(ctx context.Context, req *ztv1.GetKeyReportRequest) (*ztv1.GetKeyReportResponse, error) {
	return &ztv1.GetKeyReportResponse{Keys: s.cfg.Keys.Local(ctx, req.Reload)}, nil
}

// TakeKey implements PeerService.TakeKey.
func (s *Server) TakeKey(ctx context.Context, req *ztv1.TakeKeyRequest) (*ztv1.TakeKeyResponse, error) {
	if err := s.fromLeader(ctx); err != nil {
		return nil, err
	}
	if err := s.cfg.Keys.Take(ctx, req.KeyId, req.Key); err != nil {
		return nil, apierr.Errorf(codes.FailedPrecondition, "cannot store key %s: %s", req.KeyId, err)
	}
	return &ztv1.TakeKeyResponse{Keys: s.cfg.Keys.Local(ctx, false)}, nil
}

// ForgetKey implements PeerService.ForgetKey.
func (s *Server) ForgetKey(ctx context.Context, req *ztv1.ForgetKeyRequest) (*ztv1.ForgetKeyResponse, error) {
	if err := s.fromLeader(ctx); err != nil {
		return nil, err
	}
	if err := s.cfg.Keys.Forget(ctx, req.KeyId); err != nil {
		return nil, apierr.Errorf(codes.FailedPrecondition, "cannot remove key %s: %s", req.KeyId, err)
	}
	return &ztv1.ForgetKeyResponse{Keys: s.cfg.Keys.Local(ctx, false)}, nil
}

// fromLeader checks that the call comes from the leader, as known to the local server. It returns an error if
// not.
func (s *Server) fromLeader(ctx context.Context) error {
	if c := callOf(ctx); c.forwarded || c.principal.Name != s.cfg.Cluster.Report().Leader {
		return apierr.Errorf(codes.PermissionDenied, "only the leader may add or remove another server's keys")
	}
	return nil
}
