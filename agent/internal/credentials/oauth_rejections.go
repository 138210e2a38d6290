package credentials

import (
	"context"
	"net/http"
	"time"

	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// This file replaces the access tokens that an external server rejects.
//
// A 401 does not prove that a token is invalid, and an application can provoke one at will. The agent therefore keeps
// sending a rejected token until it has another one, and waits longer before each replacement.
//
// To explain repeated rejections, the agent compares Envoy's counts of successful responses before and after each
// rejection. Logging the successful requests instead would cost throughput.

const (
	// firstReplacement is the minimum age of the second rejected token when it is replaced. The age doubles for each further
	// token, up to maxReplacement. The first rejected token is replaced at once.
	firstReplacement = 3 * time.Second
	maxReplacement   = 5 * time.Minute
	// forgetAfter is the time without a rejection after which the agent forgets the earlier rejections.
	forgetAfter = 2 * maxReplacement

	// propagation is the time that Envoy's workers may need to get a token that Envoy has ACKed.
	propagation = 100 * time.Millisecond
	// settling is the time after a token's first rejection in which earlier requests may still succeed.
	settling = time.Second
	// suspiciousTokens is the number of tokens that must fail in the same way before the agent reports a problem.
	suspiciousTokens = 3
	// minReport is the shortest time for which a problem is reported after the last rejection.
	minReport = time.Minute
)

// The problems that repeated rejections indicate.
const (
	tokensRevoked = "the external server keeps rejecting access tokens that worked at first, so instances probably revoke each other's tokens; " +
		"set `via` on the Service to an egress gateway with one instance, or use a separate OAuth client for each instance"
	tokensNeverAccepted = "the external server has responded with status 401 to several new access tokens, and accepted none of them; " +
		"check the Credential's scopes and parameters, and the client's permissions at the provider"
)

// A delivery describes the last response on a stream from Envoy.
type delivery struct {
	revision string
	acked    time.Time // zero until Envoy has accepted the value
}

// rejections holds the recent rejections of a source's tokens.
type rejections struct {
	// These fields describe the current token.
	first    time.Time // zero if the token has not been rejected
	repeated bool      // the token was rejected again after the settling time

	last          time.Time
	total         successes // the running count for the service that has most recently begun to reject a token
	replaced      int       // the number of rejected tokens before the current one
	baseline      successes // the value of total when the last of those tokens was replaced
	revoked       int       // the tokens that worked and then stopped working
	neverAccepted int       // the consecutive tokens that never worked
}

// successes counts the successful responses of a service. The service is empty if the count is unknown.
type successes struct {
	service string
	count   uint64
}

// Rejected records that an external server has rejected a request. It ignores a request that may have carried an earlier
// token than the current one.
func (h *Holder) Rejected(r xds.RejectedToken) {
	h.mu.Lock()
	defer h.mu.Unlock()
	s := h.sources[xds.CredentialOf(r.Secret)]
	if s == nil {
		return
	}
	for sub := range h.subscriptions {
		// Ages are compared instead of times, because the wall clock may have been set since the ACK.
		d := sub.delivery
		if sub.secret == r.Secret && d.revision == s.token.revision && !d.acked.IsZero() && time.Since(r.Started)+propagation <= time.Since(d.acked) {
			if s.rejections.add(r.Service) {
				wait.Wake(s.wake)
			}
			return
		}
	}
}

// Count adds Envoy's traffic counts to the successes of the services that have rejected a token.
func (h *Holder) Count(samples []*ztv1.TrafficSample) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, s := range h.sources {
		total := &s.rejections.total
		if total.service == "" {
			continue
		}
		for _, sample := range samples {
			// An egress gateway counts the calls to a service as inbound calls to a port with the service's name.
			matches := sample.GetOutbound() && sample.GetPeer() == total.service || !sample.GetOutbound() && sample.GetPort() == total.service
			if matches && sample.GetStatus() > 0 && sample.GetStatus() < http.StatusBadRequest && sample.GetGrpcStatus() == 0 {
				total.count += sample.GetCount()
			}
		}
	}
}

// add records a rejection of the current token, and reports whether it is the first one.
func (r *rejections) add(service string) (first bool) {
	if time.Since(r.last) > forgetAfter {
		*r = rejections{}
	}
	if r.last, first = time.Now(), r.first.IsZero(); first {
		r.first, r.total.service = r.last, service
	}
	r.repeated = r.repeated || r.last.Sub(r.first) >= settling
	return first
}

// minAge returns the age below which the current token is not replaced.
func (r *rejections) minAge() time.Duration {
	if r.replaced == 0 {
		return 0
	}
	return wait.Backoff{First: firstReplacement, Max: maxReplacement}.Delay(r.replaced)
}

// areRecent reports whether the rejections still indicate a problem. A problem outlasts the last rejection, because
// a token works again until the other instance, which backs off in the same way, replaces its own token.
func (r *rejections) areRecent() bool { return time.Since(r.last) <= max(minReport, 2*r.minAge()) }

// isRevoking reports whether instances probably revoke each other's tokens.
func (r *rejections) isRevoking() bool { return r.areRecent() && r.revoked >= suspiciousTokens }

// problem returns the likely cause of the rejections, or an empty string.
func (r *rejections) problem() string {
	switch {
	case r.isRevoking():
		return tokensRevoked
	case r.areRecent() && r.neverAccepted >= suspiciousTokens:
		return tokensNeverAccepted
	}
	return ""
}

// keepToken returns when a source's new token must be replaced. That is at the given time, or sooner after a rejection.
func (h *Holder) keepToken(ctx context.Context, credential string, s *source, refresh time.Time) {
	issued := time.Now()
	var r rejections
	for r.first.IsZero() {
		if remaining(refresh) <= 0 || ctx.Err() != nil {
			return
		}
		h.sleepUntil(ctx, refresh, s.wake)
		h.mu.Lock()
		r = s.rejections
		h.mu.Unlock()
	}
	keepUntil := func(t time.Time) { h.sleepUntil(ctx, time.Now().Add(min(remaining(t), remaining(refresh))), nil) }
	read := func() successes {
		if h.cfg.FlushCounts(ctx) != nil {
			return successes{}
		}
		h.mu.Lock()
		defer h.mu.Unlock()
		return s.rejections.total
	}
	var settled successes
	if r.replaced > 0 { // even an old token is kept for a moment, to see whether it still works
		keepUntil(r.first.Add(settling))
		settled = read()
		keepUntil(r.first.Add(firstReplacement))
		keepUntil(issued.Add(r.minAge()))
	}
	final := read()
	if ctx.Err() != nil {
		return
	}
	h.update(func() {
		s.rejections.evaluate(settled, final)
		if problem := s.rejections.problem(); problem != "" {
			h.cfg.Logger.Warn("replacing a rejected access token", "credential", credential, "problem", problem)
		} else {
			h.cfg.Logger.Info("replacing a rejected access token", "credential", credential)
		}
	})
}

// evaluate classifies a rejected token before its replacement, given the successes after the settling time and now.
func (r *rejections) evaluate(settled, final successes) {
	before := r.baseline
	r.replaced, r.baseline = r.replaced+1, final
	switch {
	case final.service == "" || before.service != final.service || settled.service != final.service:
	case final.count == before.count:
		r.neverAccepted++
	case final.count > settled.count: // the token still works, so the server rejects only some requests
		r.revoked, r.neverAccepted = max(0, r.revoked-1), 0
	case r.repeated:
		r.revoked, r.neverAccepted = min(r.revoked+1, suspiciousTokens+1), 0
	default:
		r.neverAccepted = 0
	}
}
