package logins

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/internal/oidcclient"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/fair"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// A visit is one call from a gateway's agent, for a host that belongs to that gateway.
type visit struct {
	*gateway
	state   *state.State
	now     time.Time
	host    string
	address string // empty if unknown
	token   string
	splits  bool // a new token may need two cookies

	limits *gatewayLimits
	class  callClass
	client string // stands for the address in the limits
}

// visit checks the parts that all calls share. The caller has authenticated an instance of the given workload.
func (m *Manager) visit(caller spec.Ref, class callClass, from *edgev1.Visit) (*visit, *edgev1.Problem) {
	v := &visit{state: m.cfg.State(), now: m.cfg.Now(), host: from.GetHost(), token: from.GetToken(), splits: from.GetSplitsCookie(), class: class}
	documents, err := m.cfg.Views.At(v.state)
	if err == nil {
		v.gateway, err = m.gateways.get(documents, caller)
	}
	switch {
	case err != nil:
		return nil, m.broken(caller.String(), err)
	case v.gateway == nil || v.originOf(v.host) == "":
		return nil, &edgev1.Problem{Code: logintoken.ProblemNotFound, Message: "This site has no login."}
	}
	address, err := netip.ParseAddr(from.GetAddress())
	if err == nil {
		v.address = address.WithZone("").String()
	}
	if v.limits, v.client = m.gateways.limitsOf(caller), fair.Client(address); !v.admit() {
		return nil, m.busy()
	}
	// A blocked gateway may be in an attacker's hands, together with its visitors' tokens. Logouts remain possible.
	if _, blocked := documents.Index.BlockOf(caller, v.now); blocked && class != logoutCalls {
		return nil, m.fail(failedBlocked, logintoken.ProblemDenied, "This site's gateway is blocked. Contact the operators of this site.")
	}
	return v, nil
}

// loginVisit is like visit, for the calls that only the login host can cause.
func (m *Manager) loginVisit(caller spec.Ref, class callClass, from *edgev1.Visit) (*visit, *edgev1.Problem) {
	v, problem := m.visit(caller, class, from)
	if problem == nil && !v.atLoginHost() {
		return nil, v.wrongHost()
	}
	return v, problem
}

func (v *visit) atLoginHost() bool { return v.host == v.login.GetHost() }

func (v *visit) wrongHost() *edgev1.Problem {
	return &edgev1.Problem{Code: logintoken.ProblemNotFound, Message: "This address exists only on the login host, " + v.origins[v.login.GetHost()] + "."}
}

// verify returns the visitor's token if it is valid for the visited host, and charges the call to its user. If cli is
// true, it must be a CLI token. A logout also accepts a token whose host has moved to another namespace, because the token's
// session is still valid on other hosts.
func (m *Manager) verify(v *visit, cli bool) (*Token, *edgev1.Problem) {
	t, err := Verify(v.state, v.token, v.now)
	if err != nil || !v.isAudience(t, cli) || v.class != logoutCalls && !v.accepts(t) {
		return nil, &edgev1.Problem{Code: logintoken.ProblemLogin, Message: "You are not logged in, or your login has ended."}
	}
	return t, m.charge(v, t.UserKey)
}

// isAudience reports whether a token was issued for the visited host, or for the gateway's CLI if cli is true.
func (v *visit) isAudience(t *Token, cli bool) bool {
	host := v.host
	if cli {
		host = cliHost
	}
	return t.Gateway == v.name && t.Host == host && t.Provider == v.provider.Name
}

// fail counts a failure and returns its description.
func (m *Manager) fail(reason, code, format string, args ...any) *edgev1.Problem {
	m.metrics.failures.WithLabelValues(reason).Inc()
	return &edgev1.Problem{Code: code, Message: fmt.Sprintf(format, args...)}
}

// broken handles a failure that the visitor has not caused. The details, which can name internal addresses, go only to
// the log and the status.
func (m *Manager) broken(gateway string, err error) *edgev1.Problem {
	if !errors.Is(err, context.Canceled) {
		m.warn("a login at a gateway failed", "gateway", gateway, "error", err)
		m.health.setFailure(gateway, err.Error(), m.cfg.Now())
	}
	if errors.Is(err, oidcclient.ErrUnavailable) {
		return m.fail(failedProvider, logintoken.ProblemUnavailable, "The identity provider is not responding. Try again in a few minutes.")
	}
	return m.fail(failedSettings, logintoken.ProblemUnavailable,
		"The login is not working. Its operators can see the cause with \"ztctl status\". Try again later.")
}

// Visitor is a person who has sent a valid token to a gateway's login host.
type Visitor struct {
	*Token
	User    *edgev1.User
	Address string // empty if unknown
	// Outdated is true if the token may lack a claim value that the spec has named since the login, and the session is
	// not available either.
	Outdated bool

	originOf func(host string) string
}

// OriginOf returns the origin of a host of the visitor's gateway, or "" if the gateway does not serve the host.
func (v *Visitor) OriginOf(host string) string { return v.originOf(host) }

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
	visitor := &Visitor{Token: t, User: t.user(), Address: v.address, Outdated: v.isOutdated(t), originOf: v.originOf}
	if current := m.renewed(ctx, v, t); current != nil {
		visitor.Token, visitor.Outdated = current, false
	}
	return visitor, nil
}

// Refresh returns a problem that asks for a new login, because the token is outdated.
func (v *Visitor) Refresh() *edgev1.Problem {
	return stepUpProblem(nil, "The grants have changed since you logged in. Log in again.")
}

// encode returns a text that is equal for equal messages, and empty for an empty message.
func encode(m proto.Message) string {
	raw, _ := proto.MarshalOptions{Deterministic: true}.Marshal(m) // the message was decoded or built by the server
	return string(raw)
}
