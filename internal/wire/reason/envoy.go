package reason

import (
	"fmt"
	"slices"
	"strings"
)

// These names of RBAC actions all stand for Default.
const (
	ActionDefault = "default-deny" // no rule matched
	actionNone    = "none"         // Envoy reports this if a filter has no policies, such as a gate that admits nobody
)

// NoGrant is what a caller's proxy reports if it has no route to a service, because no grant allows the call.
const NoGrant = "no-grant"

const ruleSeparator = "#"

// NumberedAction returns the name of the RBAC action for an additional rule of a grant, because a filter's policies need
// distinct names.
func NumberedAction(action string, n int) string { return fmt.Sprint(action, ruleSeparator, n) }

// FromAction converts the name of an RBAC action to a reason. The action External lacks the name of the workload.
func FromAction(action string) string {
	if action == ActionDefault || action == actionNone {
		return Default
	}
	action, _, _ = strings.Cut(action, ruleSeparator)
	return action
}

// These are values of Envoy's response code details and connection termination details.
const (
	DetailsUpstream         = "via_upstream"            // the response came from the upstream host
	DetailsDirect           = "direct_response"         // a route has responded itself
	DetailsJWT              = "jwt_authn_access_denied" // the cause may follow in braces
	DetailsUpgrade          = "upgrade_failed"          // the port does not accept the request's protocol upgrade
	DetailsScript           = "lua_response"            // a Lua script has responded
	DetailsNoRoute          = "route_not_found"         // no virtual host or route matches the request
	DetailsNoChain          = "filter_chain_not_found"  // no filter chain matches the connection
	DetailsOverflow         = "overflow"                // part of the details if a cluster's limit is reached
	DetailsAuthorizerDenied = detailsAuthorizer + "denied"
	DetailsAuthorizerError  = detailsAuthorizer + "error" // the external authorizer failed or did not respond in time

	// DetailsActionPrefix starts the details of a denial by an RBAC action. See DeniedBy.
	DetailsActionPrefix = detailsRBAC + "_matched_policy["

	detailsRBAC       = "rbac_access_denied" // old versions of Envoy, whose logs ztctl also reads, name no action
	detailsAuthorizer = "ext_authz_"
)

// DeniedBy returns the details with which Envoy reports a denial by an RBAC action.
func DeniedBy(action string) string { return DetailsActionPrefix + action + "]" }

// DeniedAction is the inverse of DeniedBy. It returns false for all other details.
func DeniedAction(details string) (action string, ok bool) {
	rest, ok := strings.CutPrefix(details, DetailsActionPrefix)
	if !ok {
		return "", false
	}
	action, _, _ = strings.Cut(rest, "]")
	return action, true
}

// Denial is what Envoy's details say about a denied request or connection.
type Denial struct {
	Reason string // External lacks the name of the workload
	Action string // empty unless an RBAC action has denied the request
	Detail string // Envoy's explanation of any other denial
}

// ParseDetails classifies Envoy's response code details or connection termination details. It returns false unless the
// details alone prove a denial.
func ParseDetails(details string) (d Denial, denied bool) {
	switch action, byAction := DeniedAction(details); {
	case byAction:
		return Denial{Reason: FromAction(action), Action: action}, true
	case strings.HasPrefix(details, detailsRBAC):
		return Denial{Reason: Default}, true
	case strings.HasPrefix(details, DetailsJWT):
		cause := strings.Trim(strings.TrimPrefix(details, DetailsJWT), "{}")
		return Denial{Reason: Token, Detail: strings.ReplaceAll(cause, "_", " ")}, true
	case strings.HasPrefix(details, detailsAuthorizer):
		return Denial{Reason: External, Detail: details}, true
	case details == DetailsUpgrade:
		return Denial{Reason: Form, Detail: details}, true
	}
	return Denial{}, false
}

// ParseRefusal classifies the details of a refusal for which ParseDetails finds no denial. The route is the name of the
// request's route. The result is false if the details describe a failure instead. Unknown details yield Rejected.
func ParseRefusal(details, route string) (d Denial, refused bool) {
	has := func(parts ...string) bool {
		return slices.ContainsFunc(parts, func(part string) bool { return strings.Contains(details, part) })
	}
	switch {
	case has(DetailsOverflow):
		return Denial{Reason: Limit, Detail: DetailsOverflow}, true
	case details == "" || has("upstream", "downstream"):
		return Denial{}, false
	case has("rate_limited", "too_large", "too_many", "body_size", "overload"):
		return Denial{Reason: Limit, Detail: details}, true
	case details == DetailsDirect:
		return Denial{Reason: Route, Detail: route}, true
	case details == DetailsNoRoute || details == DetailsNoChain:
		return Denial{Reason: Route, Detail: details}, true
	}
	return Denial{Reason: Rejected, Detail: details}, true
}

// WebSocket is the detail that marks a denied WebSocket upgrade in the list of denials.
const WebSocket = "websocket"

// ListedDetail returns the detail with which a request appears in the list of denials, which has no field for upgrades.
func ListedDetail(detail, upgrade string) string {
	if upgrade == WebSocket && (detail == "" || detail == DetailsUpgrade) {
		return WebSocket
	}
	return detail
}

// DialedPrefix starts the detail of a call whose dialed address selects no service. The address follows.
const DialedPrefix = "dialed "
