package logins

import (
	"errors"
	"fmt"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	// smallToken is the length above which a token drops the claim values that add no access.
	smallToken = 1000 - len(logintoken.Cookie+"=")
	// maxCookie is the length of the longest token that browsers store.
	maxCookie = 4096 - len(logintoken.Cookie+"=")
)

var errTooLarge = errors.New("the token is too large")

// issue adds the claim values that its host needs to a token, and signs it. If the values for access requests do not fit,
// it leaves them in the session, so that one namespace's approvers cannot prevent a login.
func (s signer) issue(g *gateway, base Token, claims map[string]any) (*Token, string, error) {
	t, signed, err := s.issueFor(g, g.needsOf(base.Host), base, claims)
	if errors.Is(err, errTooLarge) {
		return s.issueFor(g, g.serviceNeedsOf(base.Host), base, claims)
	}
	return t, signed, err
}

func (s signer) issueFor(g *gateway, n *policy.LoginNeeds, base Token, claims map[string]any) (t *Token, signed string, err error) {
	t = &base
	t.Claims, t.policyHash = n.Select(t.Subject, claims), n.Fingerprint
	if signed, err = s.sign(t); err != nil || len(signed) <= smallToken {
		return t, signed, err
	}
	limit := maxCookie
	if base.Host == cliHost {
		limit = maxToken
	}
	t.Claims, t.policyHash = n.Reduce(t.Subject, claims)
	if signed, err = s.sign(t); err == nil && len(signed) > limit {
		err = fmt.Errorf("%w: a user needs %d claim values for %q, which take %d bytes instead of at most %d; "+
			"grant the same access through fewer groups", errTooLarge, len(valuesOf(g.provider, t.Claims)), base.Host, len(signed), limit)
	}
	return t, signed, err
}

// notIssued returns the problem for an error of signer.issue.
func (m *Manager) notIssued(v *visit, err error) *edgev1.Problem {
	problem := m.broken(v.name, err)
	if errors.Is(err, errTooLarge) {
		problem.Code = logintoken.ProblemDenied
		problem.Message = "Your login does not fit in a cookie, because your access to this site depends on too many of your groups. " +
			"Ask the site's owners to grant the same access through fewer groups."
	}
	return problem
}

// blocked reports whether a Block denies the user access to the whole mesh.
func (v *visit) blocked(t *Token) bool {
	return v.view.Index.UnmetBy(t.Policy(), &ztv1.Users{Provider: t.Provider}, v.now) != nil
}

func (m *Manager) checkBlocks(v *visit, t *Token) *edgev1.Problem {
	if !v.blocked(t) {
		return nil
	}
	return m.fail(failedBlocked, logintoken.ProblemDenied, "Your account is blocked. Contact the operators of this site.")
}
