package agent

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"

	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	// trustInterval is the average interval between trust bundle refreshes while an application has a
	// Workload API stream open.
	trustInterval = 10 * time.Second
	// firstCall is the maximum wait for up-to-date trust bundles. The wait applies to an application's first
	// request after an idle period.
	firstCall = 2 * time.Second
	// trustPause is the minimum interval between two trust bundle requests.
	trustPause = time.Second
	// trustTimeout limits the duration of a trust bundle request.
	trustTimeout = 10 * time.Second
)

// syncTrust keeps the trust bundles up to date until ctx is canceled.
func (s *workloadAPI) syncTrust(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-s.check:
			s.updateTrust(ctx)
		case <-time.After(wait.Jitter(3*trustInterval/2, 2.0/3)):
			if s.Streaming() {
				s.updateTrust(ctx)
			}
		}
	}
}

func (s *workloadAPI) lastAsked() time.Time {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.asked
}

// beforeCall refreshes the trust bundles if they have not been requested recently.
func (s *workloadAPI) beforeCall(ctx context.Context) {
	if time.Since(s.lastAsked()) >= 2*trustInterval {
		ctx, cancel := context.WithTimeout(ctx, firstCall)
		defer cancel()
		s.updateTrust(ctx)
	}
}

// updateTrust fetches the trust bundles from the servers. Concurrent calls share one request. If the servers
// deny the request, the workload has lost its identity, so the Workload API withholds credentials from
// applications until a later request succeeds.
func (s *workloadAPI) updateTrust(ctx context.Context) {
	called := time.Now()
	s.updating.Lock()
	defer s.updating.Unlock()
	if last := s.lastAsked(); last.After(called) || wait.Sleep(ctx, time.Until(last.Add(trustPause))) != nil {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, trustTimeout)
	defer cancel()
	s.mu.Lock()
	s.asked = time.Now()
	version := s.trust.Version
	s.mu.Unlock()
	var resp *ztv1.GetTrustResponse
	err := s.agent.call(ctx, func(ctx context.Context, node ztv1.NodeServiceClient) (err error) {
		resp, err = node.GetTrust(ctx, &ztv1.GetTrustRequest{Version: version})
		return err
	})
	switch status.Code(err) {
	case codes.OK:
		s.Withhold(nil)
	case codes.PermissionDenied:
		s.agent.log.Warn("the applications get no identity", "error", err)
		s.Withhold(status.Error(codes.PermissionDenied, status.Convert(err).Message()))
		return
	default:
		s.agent.log.Debug("trust not updated", "error", err)
		return
	}
	if resp.Version == version {
		return
	}
	s.mu.Lock()
	s.trust = resp
	s.mu.Unlock()
	s.publish()
	raw, err := protojson.Marshal(resp)
	if err != nil {
		s.agent.log.Warn("trust not saved", "error", err)
		return
	}
	s.agent.dir.WriteFile(s.agent.dir.TrustFile(), raw)
}
