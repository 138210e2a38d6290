package keycloak

import (
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
)

// maxAge is the time, in seconds, for which a completed login step counts. It equals the session's maximum lifetime.
const maxAge = "36000"

type object = map[string]any

// Subject returns the default sub claim of a user.
func Subject(user string) string { return uuid("user " + user) }

// ManyGroups returns n group names that are UUIDs, like the group claims of Entra ID.
func ManyGroups(n int) []string {
	groups := make([]string, n)
	for i := range groups {
		groups[i] = uuid(fmt.Sprint("name ", i))
	}
	return groups
}

func groupID(group string) string { return uuid("group " + group) }

// uuid derives an ID from a name, so that the admin calls need no lookups.
func uuid(name string) string {
	h := sha256.Sum256([]byte(name))
	return fmt.Sprintf("%x-%x-%x-%x-%x", h[:4], h[4:6], h[6:8], h[8:10], h[10:16])
}

// realmOf returns the realm in Keycloak's import format. It has every group that a user belongs to.
func realmOf(cfg Config) object {
	users, clients, groups := []object{}, []object{}, []object{}
	var names []string
	for _, u := range cfg.Users {
		users, names = append(users, userOf(u)), append(names, u.Groups...)
	}
	slices.Sort(names)
	for _, name := range slices.Compact(names) {
		groups = append(groups, object{"id": groupID(name), "name": name, "path": "/" + name})
	}
	for _, c := range cfg.Clients {
		clients = append(clients, clientOf(c, slices.Contains(cfg.DeviceClients, c.ID)))
	}
	flows, configs := stepUpFlow()
	return object{
		"realm": realmName, "enabled": true, "users": users, "groups": groups, "clients": clients,
		"oauth2DevicePollingInterval": 1,
		"revokeRefreshToken":          true, // each refresh token works once
		"otpPolicyType":               "totp", "otpPolicyAlgorithm": "HmacSHA1", "otpPolicyDigits": 6, "otpPolicyPeriod": 30,
		"otpPolicyLookAheadWindow": 4, "otpPolicyCodeReusable": true,
		"attributes":  object{"acr.loa.map": encode(object{demoidp.PasswordACR: 1, demoidp.MFAACR: 2})},
		"browserFlow": "step-up", "authenticationFlows": flows, "authenticatorConfig": configs,
	}
}

func userOf(u demoidp.User) object {
	credentials := []object{{"type": "password", "value": u.Password}}
	if u.Code != "" {
		credentials = append(credentials, object{
			"type": "otp", "secretData": encode(object{"value": u.Code}),
			"credentialData": encode(object{"subType": "totp", "algorithm": "HmacSHA1", "digits": 6, "period": 30, "counter": 0}),
		})
	}
	paths := []string{}
	for _, group := range u.Groups {
		paths = append(paths, "/"+group)
	}
	// Keycloak interrupts the login of a user who has no email address or no full name.
	return object{
		"id": cmp.Or(u.Subject, Subject(u.Name)), "username": u.Name, "enabled": !u.Disabled, "credentials": credentials, "groups": paths,
		"email": cmp.Or(u.Email, u.Name+"@corp.example"), "emailVerified": true, "firstName": u.Name, "lastName": "Test",
	}
}

func clientOf(c demoidp.Client, device bool) object {
	mapper := func(name, kind string, config object) object {
		config["access.token.claim"] = "true"
		return object{"name": name, "protocol": "openid-connect", "protocolMapper": kind, "config": config}
	}
	return object{
		"clientId": c.ID, "enabled": true, "protocol": "openid-connect", "publicClient": c.Secret == "", "secret": c.Secret,
		"standardFlowEnabled": true, "serviceAccountsEnabled": c.Secret != "", "frontchannelLogout": false, "redirectUris": c.RedirectURLs,
		"attributes": object{
			"pkce.code.challenge.method": "S256", "post.logout.redirect.uris": strings.Join(c.PostLogoutURLs, "##"),
			"backchannel.logout.url": c.BackChannelURL, "backchannel.logout.session.required": "true",
			"oauth2.device.authorization.grant.enabled": fmt.Sprint(device),
		},
		"protocolMappers": []object{
			mapper("groups", "oidc-group-membership-mapper", object{"claim.name": "groups", "full.path": "false", "id.token.claim": "true", "userinfo.token.claim": "true"}),
			mapper("amr", "oidc-amr-mapper", object{"id.token.claim": "true"}),
			mapper("audience", "oidc-audience-mapper", object{"included.custom.audience": cmp.Or(c.Audience, c.ID), "id.token.claim": "false"}),
		},
	}
}

// stepUpFlow returns a browser flow that asks for a password at level 1, and also for a one-time password at level 2.
func stepUpFlow() (flows, configs []object) {
	flow := func(alias string, steps ...object) {
		for i, step := range steps {
			step["priority"] = 10 * (i + 1)
		}
		flows = append(flows, object{"alias": alias, "providerId": "basic-flow", "topLevel": alias == "step-up", "authenticationExecutions": steps})
	}
	subflow := func(alias, requirement string) object {
		return object{"authenticatorFlow": true, "flowAlias": alias, "requirement": requirement}
	}
	required := func(authenticator, alias string, config object) object {
		configs = append(configs, object{"alias": alias, "config": config})
		return object{"authenticator": authenticator, "authenticatorConfig": alias, "requirement": "REQUIRED"}
	}
	level := func(number, form, amr string) object {
		flow("level "+number,
			required("conditional-level-of-authentication", "condition "+number, object{"loa-condition-level": number, "loa-max-age": maxAge}),
			required(form, "amr "+amr, object{"default.reference.value": amr, "default.reference.maxAge": maxAge}))
		return subflow("level "+number, "CONDITIONAL")
	}
	flow("levels", level("1", "auth-username-password-form", "pwd"), level("2", "auth-otp-form", "otp"))
	flow("step-up", object{"authenticator": "auth-cookie", "requirement": "ALTERNATIVE"}, subflow("levels", "ALTERNATIVE"))
	return flows, configs
}

func encode(o object) string {
	text, _ := json.Marshal(o) // the objects in this package contain only plain values
	return string(text)
}
