package workloadapi

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	authv3 "github.com/envoyproxy/go-control-plane/envoy/service/auth/v3"
	typev3 "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	rpcstatus "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/internal/wire/reason"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	// callTimeout is the timeout for a server request that the agent sends on behalf of an application.
	callTimeout = 10 * time.Second
	// knownTimeout replaces callTimeout for an authorization request to a server when an earlier decision for
	// the same request is cached. The timeout can be short, because the agent falls back to the cached
	// decision if the server does not respond in time.
	knownTimeout = time.Second
	// verdictLife is how long a cached verdict is used before a server is queried again.
	verdictLife = 5 * time.Second
	// maxVerdicts is the maximum number of cached verdicts.
	maxVerdicts = 20_000
	// reasonHeader is the response header in which mesh proxies report why they denied a request.
	reasonHeader = "x-ztmesh-reason"
	allHeaders   = "*"
)

// A verdict is a cached authorization decision that a server made for a request. While no server is
// reachable, the agent keeps applying the verdict to identical requests, just as a disconnected proxy keeps
// enforcing its last policy.
type verdict struct {
	*ztv1.AuthorizeResponse
	caller string
	at     time.Time
}

// Forget clears the cached authorization decisions (verdicts) after the policy has changed to the given
// revision. From then on, the Server discards any decision that the control plane bases on an older revision.
func (s *Server) Forget(revision uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.revision = max(s.revision, revision)
	clear(s.verdicts)
	s.budget.forgetDenials()
}

// Check implements Envoy's ext_authz protocol. If no server responds or the rate limit is reached, Check
// falls back to a cached verdict for an identical request. Without a usable cached verdict, the request is denied.
func (s *Server) Check(ctx context.Context, req *authv3.CheckRequest) (*authv3.CheckResponse, error) {
	from, to := req.GetAttributes().GetSource(), req.GetAttributes().GetDestination()
	r := req.GetAttributes().GetRequest().GetHttp()
	ask := &ztv1.AuthorizeRequest{
		Caller: from.GetPrincipal(), Source: from.GetAddress().GetSocketAddress().GetAddress(),
		Port:   to.GetAddress().GetSocketAddress().GetPortValue(),
		Method: r.GetMethod(), Path: r.GetPath(), Authority: r.GetHost(),
	}
	if ask.Port == 0 {
		return nil, status.Error(codes.InvalidArgument, "attributes.destination has no port; set it to the port that the caller dialed")
	}
	if ask.Caller == "" {
		return denied(http.StatusForbidden, codes.PermissionDenied, "transport"), nil
	}
	headers := map[string]string{}
	for name, value := range r.GetHeaders() {
		headers[strings.ToLower(name)] = value
	}
	if slices.ContainsFunc(strings.Split(headers["connection"], ","), func(s string) bool { return strings.EqualFold(strings.TrimSpace(s), "upgrade") }) {
		ask.Upgrade = headers["upgrade"]
	}
	v, err := s.evaluate(ctx, ask, headers)
	switch {
	case err != nil:
		s.failureLog.Do(func() {
			s.cfg.Logger.Warn("request denied, because no server judges it", "caller", ask.Caller, "error", err)
		})
		return denied(http.StatusServiceUnavailable, codes.Unavailable, "no-server"), nil
	case v.Allowed && v.Reason == reason.Health: // respond to the health check on behalf of the application
		return denied(http.StatusOK, codes.PermissionDenied, ""), nil
	case v.Allowed:
		return &authv3.CheckResponse{Status: &rpcstatus.Status{}, HttpResponse: &authv3.CheckResponse_OkResponse{OkResponse: &authv3.OkHttpResponse{}}}, nil
	}
	return denied(http.StatusForbidden, codes.PermissionDenied, v.Reason), nil
}

func denied(httpStatus int, code codes.Code, reason string) *authv3.CheckResponse {
	out := &authv3.DeniedHttpResponse{Status: &typev3.HttpStatus{Code: typev3.StatusCode(httpStatus)}}
	if reason != "" {
		out.Headers = []*corev3.HeaderValueOption{{Header: &corev3.HeaderValue{Key: reasonHeader, Value: reason}}}
	}
	return &authv3.CheckResponse{
		Status: &rpcstatus.Status{Code: int32(code), Message: reason}, HttpResponse: &authv3.CheckResponse_DeniedResponse{DeniedResponse: out},
	}
}

// evaluate returns the verdict for a request. It sends the server only the headers that the policy uses.
func (s *Server) evaluate(ctx context.Context, ask *ztv1.AuthorizeRequest, headers map[string]string) (verdict, error) {
	for range 3 { // the first responses for a port reveal which headers its policy needs
		s.mu.Lock()
		names, revision := s.inputs[ask.Port], s.revision
		ask.Headers, ask.Revision = selected(headers, names), revision
		key := requestKey(ask)
		known, ok := s.verdicts[key]
		s.mu.Unlock()
		if ok && s.cfg.Now().Sub(known.at) < verdictLife {
			return known, nil
		}
		remains, timeout := ok && !known.Timed, callTimeout
		if remains {
			timeout = knownTimeout
		}
		resp, err := s.query(ctx, ask, timeout)
		if err != nil {
			s.mu.Lock()
			remains = remains && s.revision == revision // the policy may have changed during the query
			s.mu.Unlock()
			if remains && isTemporary(err) {
				return known, nil
			}
			return verdict{}, err
		}
		s.mu.Lock()
		v := verdict{resp, ask.Caller, s.cfg.Now()}
		s.inputs[ask.Port] = resp.Headers
		complete := resp.Revision >= s.revision && hasAll(ask.Headers, selected(headers, resp.Headers))
		if complete {
			if len(s.verdicts) >= maxVerdicts {
				s.evictVerdicts()
			}
			s.verdicts[key] = v
			s.budget.record(ask.Caller, v.Allowed, v.at)
		}
		s.mu.Unlock()
		if complete {
			return v, nil
		}
	}
	return verdict{}, fmt.Errorf("cannot evaluate the request, because the policy for port %d keeps changing", ask.Port)
}

// query requests a verdict from a server if the caller's budget permits it.
func (s *Server) query(ctx context.Context, ask *ztv1.AuthorizeRequest, timeout time.Duration) (*ztv1.AuthorizeResponse, error) {
	s.mu.Lock()
	permitted := s.budget.spend(ask.Caller, s.cfg.Now())
	s.mu.Unlock()
	if !permitted {
		return nil, errOverBudget
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return s.cfg.Authorize(ctx, ask)
}

// isTemporary reports whether a query failed because of an outage or a rate limit.
func isTemporary(err error) bool {
	code := status.Code(err)
	return code == codes.Unavailable || code == codes.DeadlineExceeded || code == codes.ResourceExhausted || errors.Is(err, errOverBudget)
}

// evictVerdicts makes room in the cache. It removes the denials and, if necessary, the verdicts of the callers
// that have the most. One caller therefore cannot displace the verdicts that others need during an outage. The
// caller must hold s.mu.
func (s *Server) evictVerdicts() {
	maps.DeleteFunc(s.verdicts, func(_ [sha256.Size]byte, v verdict) bool { return !v.Allowed })
	if len(s.verdicts) < maxVerdicts*3/4 {
		return
	}
	counts := map[string]int{}
	for _, v := range s.verdicts {
		counts[v.caller]++
	}
	average := len(s.verdicts) / len(counts)
	maps.DeleteFunc(s.verdicts, func(_ [sha256.Size]byte, v verdict) bool { return counts[v.caller] >= average })
}

func hasAll(sent, needed map[string]string) bool {
	for name := range needed {
		if _, ok := sent[name]; !ok {
			return false
		}
	}
	return true
}

// selected returns the headers that have one of the given names.
func selected(headers map[string]string, names []string) map[string]string {
	if slices.Contains(names, allHeaders) {
		return headers
	}
	out := map[string]string{}
	for _, n := range names {
		if value, ok := headers[n]; ok {
			out[n] = value
		}
	}
	return out
}

// requestKey returns the cache key for a request. The key is a fixed-size hash, so that callers cannot
// increase the cache's memory use by sending large requests.
func requestKey(r *ztv1.AuthorizeRequest) [sha256.Size]byte {
	parts := []string{r.Caller, fmt.Sprint(r.Port), r.Method, r.Path, r.Authority, r.Upgrade, r.Source}
	for name, value := range r.Headers {
		parts = append(parts, name+":"+value)
	}
	slices.Sort(parts[7:])
	return sha256.Sum256(fmt.Appendf(nil, "%q", parts))
}
