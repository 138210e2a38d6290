package workloadapi

import (
	"context"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	// maxTokens is the maximum number of cached JWT-SVIDs.
	maxTokens = 1000
	// jwtPatience is how long an application waits for the servers if a valid JWT-SVID is cached.
	jwtPatience = 500 * time.Millisecond
	// jwtMargin is the minimum remaining lifetime of a cached JWT-SVID that an application receives.
	jwtMargin = time.Second
)

// The token type holds a cached JWT-SVID.
type token struct {
	text     string
	renewAt  time.Time // half of the JWT's lifetime
	useUntil time.Time // shortly before the JWT expires
	overdue  bool      // a request for the next JWT has been running for longer than jwtPatience
}

// The jwt method returns a JWT-SVID for the audiences. If the servers fail or are slow to respond, it returns
// the cached JWT as long as that JWT is valid.
func (s *Server) jwt(ctx context.Context, audiences []string) (string, error) {
	name := strings.Join(audiences, "\x00")
	asked := s.issuing.DoChan(name, func() (any, error) {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), callTimeout) // other callers may be waiting for the same JWT
		defer cancel()
		defer s.setOverdue(name, false)
		return s.currentJWT(ctx, name, audiences)
	})
	if kept, ok := s.validJWT(name); ok && kept.overdue {
		return kept.text, nil
	}
	patience := time.NewTimer(jwtPatience)
	defer patience.Stop()
	for {
		select {
		case <-ctx.Done():
			return "", ctx.Err()
		case <-patience.C:
			if kept, ok := s.validJWT(name); ok {
				s.setOverdue(name, true)
				return kept.text, nil
			}
		case r := <-asked:
			if kept, ok := s.validJWT(name); ok && r.Err != nil {
				return kept.text, nil
			}
			return r.Val.(string), r.Err
		}
	}
}

// currentJWT returns the cached JWT-SVID during the first half of its lifetime. Otherwise, it requests and caches
// a new one. If the servers deny the request, as they do for a blocked workload, it discards the cached JWTs for
// all audiences.
func (s *Server) currentJWT(ctx context.Context, name string, audiences []string) (string, error) {
	if s.cfg.BeforeCall != nil {
		s.cfg.BeforeCall(ctx)
	}
	s.mu.Lock()
	kept, withheld, denials := s.tokens[name], s.withheld, s.denials
	s.mu.Unlock()
	if withheld != nil {
		return "", withheld
	}
	began := s.cfg.Now()
	if began.Before(kept.renewAt) {
		return kept.text, nil
	}
	resp, err := s.cfg.IssueJWT(ctx, &ztv1.IssueJWTRequest{Audiences: audiences})
	s.mu.Lock()
	defer s.mu.Unlock()
	if code := status.Code(err); code == codes.PermissionDenied || code == codes.Unauthenticated || code == codes.NotFound {
		s.discardJWTs()
	}
	if err != nil {
		return "", err
	}
	if s.withheld != nil {
		return "", s.withheld
	}
	if len(s.tokens) >= maxTokens {
		clear(s.tokens)
	}
	if s.denials == denials { // otherwise, the response may predate a denial
		expires := resp.NotAfter.AsTime().Truncate(time.Second) // like the JWT's exp claim
		s.tokens[name] = token{text: resp.Token, renewAt: began.Add(expires.Sub(began) / 2), useUntil: expires.Add(-jwtMargin)}
	}
	return resp.Token, nil
}

// discardJWTs empties the cache after the servers have denied the workload its identity. The caller must hold
// s.mu.
func (s *Server) discardJWTs() {
	clear(s.tokens)
	s.denials++
}

// validJWT returns the cached JWT-SVID with the given key, and reports whether it exists and is still valid.
func (s *Server) validJWT(name string) (token, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	kept := s.tokens[name]
	return kept, s.cfg.Now().Before(kept.useUntil)
}

func (s *Server) setOverdue(name string, overdue bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if kept, ok := s.tokens[name]; ok {
		kept.overdue = overdue
		s.tokens[name] = kept
	}
}
