package warnings

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// warnCredentialMissing is the code of the warning about a Credential that has users but no usable value.
const warnCredentialMissing = "credential-missing"

// credentialWarnings returns a warning for each Credential that has users but no usable value, or none for one of the
// hosts of its services. Every admin can read the status, so the warning omits who erased the value.
func credentialWarnings(s *Snapshot) (out []*ztv1.Warning) {
	s.View.Index.Credentials(func(c *policy.Credential) bool {
		effect := "the calls that need it fail with status 503"
		switch c.Type {
		case spec.CredentialCertificate:
			return true // see certificateWarnings
		case spec.CredentialClientCertificate:
			effect = "the requests that need it fail with status 503, and the TCP connections are closed"
		case spec.CredentialLoginClient:
			effect = "nobody can log in at the gateways that use it"
		}
		_, hint := credentials.Missing(s.State, s.View.Index, c)
		if hint == "" || !s.View.Index.CredentialInUse(c.Ref, s.Now) {
			return true
		}
		message := fmt.Sprintf("credential %s has no value, so %s", c.Ref, effect)
		if f := credentials.FitOf(s.State, s.View.Index, c.Ref); f.Suspended {
			message = fmt.Sprintf("the value of credential %s is suspended, so %s", c.Ref, effect)
		} else if f.Reason != "" {
			called := credentials.UnboundCalls(s.State, s.View.Index, c.Ref)
			if len(called) == 0 {
				return true
			}
			message = fmt.Sprintf("the value of credential %s is not sent to %s, where %s", c.Ref, phrase.List(called, 3), effect)
		}
		out = append(out, about(&ztv1.Warning{Code: warnCredentialMissing, Subject: c.Ref.String(), Hint: hint, Message: message}, c.Ref.String(), usersOf(s, c)...))
		return true
	})
	return out
}

// usersOf returns the services, workloads and gateways that depend on a Credential.
func usersOf(s *Snapshot, c *policy.Credential) []string {
	ix := s.View.Index
	return names(slices.Concat(ix.CredentialServices(c.Ref), ix.CredentialUsers(c.Ref, s.Now), ix.CredentialGateways(c.Ref)))
}

// The codes of the warnings about a value that expires.
const (
	warnCredentialExpiring = "credential-expiring"
	warnCredentialExpired  = "credential-expired"
)

// ValueExpiration returns a warning if the expiration of a Credential's value is near or past, and otherwise nil. Its
// message does not name the Credential.
func ValueExpiration(ix *policy.Index, c *policy.Credential, e credentials.Expiration, now time.Time) *ztv1.Warning {
	if e.At.IsZero() || now.Before(e.WarnFrom) {
		return nil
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
	return w
}

// valueExpirationWarnings returns a warning for each Credential that has users, and whose value expires soon or has expired.
func valueExpirationWarnings(s *Snapshot) (out []*ztv1.Warning) {
	if s.Keyring == nil {
		return nil
	}
	s.View.Index.Credentials(func(c *policy.Credential) bool {
		w := ValueExpiration(s.View.Index, c, s.Keyring.Expiration(s.State, s.View.Index, c), s.Now)
		if w != nil && s.View.Index.CredentialInUse(c.Ref, s.Now) {
			w.Message = "credential " + w.Subject + ": " + w.Message
			out = append(out, about(w, w.Subject, usersOf(s, c)...))
		}
		return true
	})
	return out
}

const warnSourceFailing = "source-failing"

// sourceWarnings returns a warning for each namespace and kind of source with Credentials that the leader cannot update,
// so that an outage of Vault does not flood the status.
func sourceWarnings(s *Snapshot) (out []*ztv1.Warning) {
	if s.SourceFailure == nil {
		return nil
	}
	type failure struct {
		credential, problem string
		since               time.Time
	}
	groups := map[[2]string][]failure{}
	s.View.Index.Credentials(func(c *policy.Credential) bool {
		if since, problem := s.SourceFailure(c.Ref.String()); !since.IsZero() {
			key := [2]string{c.Ref.Namespace, c.Source.Kind}
			groups[key] = append(groups[key], failure{c.Ref.String(), problem, since})
		}
		return true
	})
	for key, failures := range groups {
		slices.SortFunc(failures, func(a, b failure) int { return strings.Compare(a.credential, b.credential) })
		var names []string
		for _, f := range failures {
			names = append(names, f.credential)
		}
		first := failures[0]
		out = append(out, &ztv1.Warning{
			Code: warnSourceFailing, Subject: key[0], Namespaces: []string{key[0]},
			Message: fmt.Sprintf("the servers cannot update %s (%s), so a rotation would not reach the proxies; %s has been failing since %s: %s",
				phrase.Count(len(names), "credential", "credentials"), phrase.List(names, 3), first.credential, first.since.UTC().Format(time.RFC3339), first.problem),
			Hint: fmt.Sprintf("repair the source or the servers' access to it, and run \"ztctl credential refresh %s\"; any stored value stays in use, "+
				"and \"ztctl credential list -n %s\" shows each error", first.credential, key[0]),
		})
	}
	slices.SortFunc(out, func(a, b *ztv1.Warning) int { return strings.Compare(a.Hint, b.Hint) })
	return out
}

// warnTokensRevoked is the code of the warning about instances that revoke each other's OAuth access tokens.
const warnTokensRevoked = "oauth-tokens-revoked"

// revokedTokenWarnings returns a warning for each Credential whose access tokens are being revoked.
func revokedTokenWarnings(s *Snapshot) (out []*ztv1.Warning) {
	if s.RevokedHolders == nil {
		return nil
	}
	holders := sync.OnceValue(s.RevokedHolders)
	s.View.Index.Credentials(func(c *policy.Credential) bool {
		if c.Type != spec.CredentialOAuth {
			return true
		}
		instances := map[string]bool{} // two servers list an agent that has just moved from one to the other
		for _, h := range holders() {
			if h.Credential == c.Ref.String() {
				instances[h.Instance] = true
			}
		}
		if len(instances) > 0 {
			out = append(out, about(&ztv1.Warning{
				Code: warnTokensRevoked, Subject: c.Ref.String(),
				Message: fmt.Sprintf("the access tokens of credential %s work at first and are then rejected at %s, so instances probably revoke each other's tokens",
					c.Ref, phrase.Count(len(instances), "instance", "instances")),
				Hint: `Some providers keep only one token for each client. Set "via" on the Service to an egress gateway with one instance, ` +
					`or use a separate OAuth client for each instance. "ztctl credential list" names the instances.`,
			}, c.Ref.String(), usersOf(s, c)...))
		}
		return true
	})
	return out
}
