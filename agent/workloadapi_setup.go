package agent

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"

	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/agent/internal/parent"
	"github.com/ztmesh/ztmesh/agent/workloadapi"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/preflight"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// workloadAPI serves the SPIFFE Workload API to the instance's applications.
type workloadAPI struct {
	*workloadapi.Server
	agent *Agent
	check chan struct{} // buffered; signals that the trust bundles may have changed

	updating sync.Mutex // held during a trust bundle request

	mu    sync.Mutex // guards the following fields
	asked time.Time  // start time of the last trust bundle request
	trust *ztv1.GetTrustResponse
}

// newWorkloadAPI returns the Workload API server for an instance, initialized with the trust bundles stored
// on disk.
func (a *Agent) newWorkloadAPI(in *datadir.Instance) (*workloadAPI, error) {
	intercepted, interceptErr := userIDs("intercept", a.cfg.Intercept...)
	named, userErr := userIDs("user", a.cfg.User)
	if err := errors.Join(interceptErr, userErr); err != nil {
		return nil, err
	}
	users := slices.Concat([]uint32{uint32(os.Geteuid())}, intercepted, named)
	namespace, name, _ := strings.Cut(in.Workload, "/")
	s := &workloadAPI{agent: a, check: make(chan struct{}, 1), trust: &ztv1.GetTrustResponse{}}
	raw, err := os.ReadFile(a.dir.TrustFile())
	if err == nil {
		err = protojson.UnmarshalOptions{DiscardUnknown: true}.Unmarshal(raw, s.trust)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		a.log.Warn("the trust in other domains is read from a server again", "error", err)
		s.trust = &ztv1.GetTrustResponse{}
	}
	s.Server = workloadapi.New(workloadapi.Config{
		TrustDomain: in.TrustDomain, SPIFFEID: identity.WorkloadID(in.TrustDomain, namespace, name), Users: users,
		IssueJWT: func(ctx context.Context, req *ztv1.IssueJWTRequest) (resp *ztv1.IssueJWTResponse, err error) {
			err = a.call(ctx, func(ctx context.Context, node ztv1.NodeServiceClient) (err error) {
				resp, err = node.IssueJWT(ctx, req)
				return err
			})
			return resp, err
		},
		Authorize: func(ctx context.Context, req *ztv1.AuthorizeRequest) (*ztv1.AuthorizeResponse, error) {
			a.awaitTakeover(ctx, func() bool { return a.connection.Load() != nil })
			conn := a.connection.Load()
			if conn == nil {
				return nil, status.Error(codes.Unavailable, "the agent is not connected to a server")
			}
			return ztv1.NewNodeServiceClient(*conn).Authorize(ctx, req)
		},
		UpdateTrust: s.updateTrust, BeforeCall: s.beforeCall, Logger: a.log, Now: a.now,
	})
	s.publish()
	return s, nil
}

// serve serves the Workload API on l until ctx is canceled. If l is nil, the socket's file system is full or
// read-only. The socket cannot move, because applications depend on its path, so serve waits until it can
// create the socket. The proxy works in the meantime.
func (s *workloadAPI) serve(ctx context.Context, l net.Listener) error {
	for first := true; l == nil; first = false {
		var err error
		if l, err = listenWorkloadAPI(s.agent.cfg.WorkloadAPI); err == nil {
			break
		}
		if first {
			s.agent.log.Error("the Workload API is unavailable until its socket can be created", "error", err)
		}
		if err := wait.Sleep(ctx, datadir.RetryInterval); err != nil {
			return err
		}
	}
	return s.Serve(ctx, l)
}

// finish leaves new calls to the next agent, and briefly waits for the calls in progress.
func (s *workloadAPI) finish() { s.Shutdown(parent.Grace) }

// publish makes the instance's certificate and the trust bundles available to applications.
func (s *workloadAPI) publish() {
	s.mu.Lock()
	defer s.mu.Unlock()
	in := s.agent.instance.Load()
	domains := s.trust.Domains
	if domains == nil { // no server has responded yet
		domains = []*ztv1.TrustedDomain{{TrustDomain: in.TrustDomain, X509Authorities: identity.DER(in.Roots)}}
	}
	s.SetSVID(in.SVID)
	s.SetTrust(domains)
}

// The forget method discards all cached authorization decisions after the policy has changed to the given
// revision. It returns the confirmation to send to the server. Only proxyless instances use this method.
func (s *workloadAPI) forget(revision uint64) *ztv1.ConfirmRequest {
	s.Forget(revision)
	return &ztv1.ConfirmRequest{Ask: revision}
}

// workloadAPIRole names the socket in the parent process.
const workloadAPIRole = "workload-api"

// listenWorkloadAPI returns the socket that the parent process holds, or creates the socket.
func listenWorkloadAPI(path string) (net.Listener, error) {
	return parent.Listen(workloadAPIRole, path, func() (net.Listener, error) { return createWorkloadAPISocket(path) })
}

// createWorkloadAPISocket listens on a Unix socket that every user on the host can open. It replaces a stale
// socket left by a previous agent.
func createWorkloadAPISocket(path string) (net.Listener, error) {
	const fix = "set workload-api to an unused path in a directory that the agent's user can write to"
	if info, err := os.Lstat(path); err == nil {
		if info.Mode().Type() != fs.ModeSocket {
			return nil, preflight.SettingError("workload-api", fmt.Errorf("%s exists and is not a socket", path), fix)
		}
		if conn, err := net.Dial("unix", path); err == nil {
			conn.Close()
			return nil, fmt.Errorf("workload-api: another process is listening on %s; give each workload its own socket", path)
		}
		if err := os.Remove(path); err != nil {
			return nil, preflight.SettingError("workload-api", err, fix)
		}
	}
	dir := filepath.Dir(path)
	if _, err := os.Stat(dir); errors.Is(err, fs.ErrNotExist) {
		if err = os.MkdirAll(dir, 0o755); err == nil {
			err = os.Chmod(dir, 0o755) // overrides the umask
		}
		if err != nil {
			return nil, preflight.SettingError("workload-api", err, fix)
		}
	}
	l, err := net.Listen("unix", path)
	if err != nil {
		return nil, preflight.SettingError("workload-api", err, fix)
	}
	if err := os.Chmod(path, 0o666); err != nil { // callers are authorized by their peer credentials
		return nil, errors.Join(err, l.Close())
	}
	return l, nil
}
