package warnings

import (
	"fmt"

	"github.com/ztmesh/ztmesh/controlplane/internal/logins"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The codes of the warnings about logins.
const (
	warnLoginUnchecked = "login-unchecked"
	warnLoginFailing   = "login-failing"
	warnLoginRefused   = "login-refused"
)

// loginWarnings returns the warnings about the logins at all gateways. They name no user.
func loginWarnings(s *Snapshot) (out []*ztv1.Warning) {
	gateways, unreachable := s.Logins(s.View)
	for _, g := range gateways {
		out = append(out, gatewayLoginWarnings(g)...)
	}
	for _, server := range unreachable {
		out = append(out, &ztv1.Warning{
			Code: warnLoginUnchecked, Subject: server, Message: fmt.Sprintf("server %s is unreachable, so the logins that it issued may not be rechecked", server),
			Hint: `Start the server. To end a user's logins in the meantime, run "ztctl session end SUBJECT".`,
		})
	}
	return out
}

func gatewayLoginWarnings(h logins.GatewayHealth) (out []*ztv1.Warning) {
	g, login := h.GetGateway(), h.Login
	if h.GetUnchecked() > 0 {
		out = append(out, about(&ztv1.Warning{
			Code: warnLoginUnchecked, Subject: g,
			Message: fmt.Sprintf("%s at gateway %s cannot be rechecked: %s", phrase.Count(int(h.GetUnchecked()), "login", "logins"), g, h.GetUncheckedReason()),
			Hint:    uncheckedHint(login) + ` Run "ztctl session list" to see the logins.`,
		}, g))
	}
	if h.GetFailure() != "" {
		out = append(out, about(&ztv1.Warning{
			Code: warnLoginFailing, Subject: g, Message: fmt.Sprintf("a recent login at gateway %s failed: %s", g, h.GetFailure()),
			Hint: "Check the gateway's login, its Credential and the IdentityProvider. Existing logins keep working.",
		}, g))
	}
	if h.GetRefused() > 0 && !login.GetAllowUnchecked() {
		out = append(out, about(&ztv1.Warning{
			Code: warnLoginRefused, Subject: g,
			Message: fmt.Sprintf("gateway %s recently refused %s without a refresh token, because its client has received refresh tokens before",
				g, phrase.Count(int(h.GetRefused()), "login", "logins")),
			Hint: "Allow refresh tokens for the client and for these users, whom the servers' log names. " +
				"If you have turned refresh tokens off deliberately, set login.allowUnchecked and login.maxUnchecked on the gateway.",
		}, g))
	}
	return out
}

func uncheckedHint(login *ztv1.GatewayLogin) string {
	if limit := login.GetMaxUnchecked().AsDuration(); limit > 0 {
		return "These logins end " + spec.FormatDuration(limit) + " after their last check, because of login.maxUnchecked."
	}
	return "A user whom the provider has disabled keeps access until the login expires. To end such logins sooner, set login.maxUnchecked on the gateway."
}
