package api

import (
	"fmt"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// The codes of the warnings about a value that expires.
const (
	warnCredentialExpiring = "credential-expiring"
	warnCredentialExpired  = "credential-expired"
)

// valueExpiration returns when a Credential's value expires, or the zero time. The warning is nil unless that time is
// near or past. Its message does not name the Credential.
func (s *Server) valueExpiration(st *state.State, ix *policy.Index, c *policy.Credential) (time.Time, *ztv1.Warning) {
	if s.cfg.Credentials == nil {
		return time.Time{}, nil
	}
	e, now := s.cfg.Credentials.Keyring.Expiration(st, ix, c), s.cfg.Now()
	if e.At.IsZero() || now.Before(e.WarnFrom) {
		return e.At, nil
	}
	end := e.At.UTC().Format(time.RFC3339)
	w := &ztv1.Warning{
		Code: warnCredentialExpiring, Subject: c.Ref.String(), Message: "the value expires at " + end,
		Hint: fmt.Sprintf("get a new value from its issuer, and run \"ztctl credential set %s\"", c.Ref),
	}
	if !now.Before(e.At) {
		w.Code, w.Message = warnCredentialExpired, "the value expired at "+end+", so the external service rejects the calls that need it"
	}
	if c.Source.Kind != spec.SourceSet {
		w.Hint = "store a new value in " + c.Source.String()
	} else if c.Type == spec.CredentialClientCertificate {
		w.Hint = certificateHint(ix, c.Ref)
	}
	return e.At, w
}

// addExpiration adds the expiration of a Credential's value to its status. A problem with the source stays visible,
// because it may be the reason why the value is not replaced.
func (s *Server) addExpiration(status *ztv1.CredentialStatus, st *state.State, ix *policy.Index, c *policy.Credential) {
	at, w := s.valueExpiration(st, ix, c)
	if !at.IsZero() {
		status.ExpiresAt = timestamppb.New(at)
	}
	if w == nil {
		return
	}
	if status.Problem != "" {
		w.Message += "; " + status.Problem
	}
	status.Problem, status.Hint = w.Message, strings.Trim(w.Hint+"; "+status.Hint, "; ")
}

// valueExpirationWarnings returns a warning for each Credential that has users, and whose value expires soon or has expired.
func (s *Server) valueExpirationWarnings(st *state.State, v *view.View) (out []*ztv1.Warning) {
	v.Index.Credentials(func(c *policy.Credential) bool {
		if _, w := s.valueExpiration(st, v.Index, c); w != nil && v.Index.CredentialInUse(c.Ref, s.cfg.Now()) {
			w.Message = "credential " + w.Subject + ": " + w.Message
			out = append(out, w)
		}
		return true
	})
	return out
}
