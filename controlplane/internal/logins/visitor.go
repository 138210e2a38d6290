package logins

import (
	"context"
	"encoding/base64"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Visitor is a person who has sent a valid token to a gateway's login host.
type Visitor struct {
	*Token
	User    *edgev1.User
	Address string // empty if unknown
	// Outdated is true if the token may lack a claim value that the spec has named since the login, and the session is
	// not available either.
	Outdated bool
}

// Authenticate verifies the token in a call from an instance of the given gateway. The token must be a CLI token if cli
// is true, and otherwise a login token for the login host.
func (m *Manager) Authenticate(ctx context.Context, caller spec.Ref, from *edgev1.Visit, cli bool) (*Visitor, *edgev1.Problem) {
	v, problem := m.loginVisit(caller, tokenCalls, from)
	if problem != nil {
		return nil, problem
	}
	t, problem := m.verify(v, cli)
	if problem != nil {
		return nil, problem
	}
	visitor := &Visitor{Token: t, User: t.user(), Address: v.address, Outdated: v.isOutdated(t)}
	if visitor.Outdated {
		if current := m.renewed(ctx, v, t); current != nil {
			visitor.Token, visitor.Outdated = current, false
		}
	}
	return visitor, nil
}

// StepUp returns a problem that asks for a login with the acr, amr and maxAge that the users require.
func (v *Visitor) StepUp(users *ztv1.Users, message string) *edgev1.Problem {
	return stepUpProblem(demandOf(policy.DemandFor(v.Policy(), users)), message)
}

// Refresh returns a problem that asks for a new login, because the token is outdated.
func (v *Visitor) Refresh() *edgev1.Problem {
	return stepUpProblem(nil, "The grants have changed since you logged in. Log in again.")
}

func stepUpProblem(demand *edgev1.Demand, message string) *edgev1.Problem {
	// The prefix keeps the value from being empty.
	return &edgev1.Problem{Code: logintoken.ProblemStepUp, Message: message, StepUp: "1" + base64.RawURLEncoding.EncodeToString([]byte(encode(demand)))}
}

// encode returns a text that is equal for equal messages, and empty for an empty message.
func encode(m proto.Message) string {
	raw, _ := proto.MarshalOptions{Deterministic: true}.Marshal(m) // the message was decoded or built by the server
	return string(raw)
}
