package logintoken

import (
	"strings"
	"time"
)

// The paths through which ztctl logs in. The agent of a gateway serves them on the login host.
//
// Except for CLILoginPath, each path takes a POST request with a JSON body. The response is JSON too. If its status is
// not 200, the response is a Problem. Requests that need a CLI token send it in Header.
const (
	// CLILoginPath is opened in a browser, with the query parameters below. After the login, the browser is redirected
	// to http://127.0.0.1:PORT/callback with the parameters "state" and either "code" or "error".
	CLILoginPath = Prefix + "cli/login"
	// CLITokenPath takes a TokenRequest and returns a TokenResponse with a CLI token.
	CLITokenPath = Prefix + "cli/token"
	// CLIExchangePath takes a CLI token and an ExchangeRequest, and returns a TokenResponse with a login token.
	CLIExchangePath = Prefix + "cli/exchange"
	// CLITunnelsPath takes a CLI token, ignores the body, and returns TunnelTokens. Released gateways respond with status 404.
	CLITunnelsPath = Prefix + "cli/tunnels"
	// CLIExtendPath takes an ExtendRequest and returns an ExtendResponse. It works on every host and needs no CLI token, but
	// only at the gateway instance that carries the tunnel. Other instances respond with ProblemNotFound.
	CLIExtendPath = Prefix + "cli/extend"
	// CLILogoutPath takes a CLI token and ends its login, including the tunnels and the browser's logins in the same
	// session at the provider. It ignores the body and returns an empty object.
	CLILogoutPath = Prefix + "cli/logout"
)

// The headers that a gateway's agent adds to the response that opens a tunnel. Released agents add neither.
const (
	// TunnelKeyHeader holds a secret that only the tunnel's client learns. See ExtendRequest.
	TunnelKeyHeader = "x-ztmesh-tunnel-key"
	// AccessEndsHeader holds the time, in RFC 3339, at which the tunnel's access ends regardless of its token, if there is one.
	AccessEndsHeader = "x-ztmesh-access-ends"
)

// The query parameters of CLILoginPath.
const (
	// PortParameter is the port on which ztctl listens. For port 0, the browser shows the code instead.
	PortParameter = "port"
	// StateParameter is a random value of 16 to 128 base64url characters.
	StateParameter = "state"
	// ChallengeParameter is the S256 challenge for the verifier (RFC 7636).
	ChallengeParameter = "challenge"
	// StepUpParameter is optional. It repeats Problem.StepUp.
	StepUpParameter = "step_up"
)

// A client that can repeat a login ends its StateParameter with one of these suffixes. They are part of the state
// because agents of every version pass that value on.
const (
	// FirstSuffix marks the first login. If it brings no refresh token, CLITokenPath may respond with ProblemStepUp.
	FirstSuffix = "-first"
	// ConsentSuffix marks the repetition after that response. The provider is asked to show its consent page.
	ConsentSuffix = "-consent"
)

// CLIAudience returns the aud claim of a CLI token. No proxy accepts that audience.
func CLIAudience(gateway string) string { return "ztmesh:cli:" + gateway }

// TokenRequest redeems the code of a login.
type TokenRequest struct {
	Code     string `json:"code"` // opaque, and up to a few kilobytes long
	State    string `json:"state"`
	Verifier string `json:"verifier"`
}

// ExchangeRequest asks for the login token of a tunnel, or of the host of a route.
type ExchangeRequest struct {
	Host     string `json:"host"`               // the service's mesh name, such as "db.shop.mesh", or a public host
	Port     uint32 `json:"port,omitempty"`     // may be omitted if the gateway has only one tunnel to the service
	PortName string `json:"portName,omitempty"` // selects the port instead; released gateways do not know this field
	// Denied is a request to the public host that was denied, as in "GET /admin". A WebSocket has the method "WS". If
	// another login or an approval would allow the request, the response is a Problem.
	Denied string `json:"denied,omitempty"`
	// Instance selects one instance of a tunnel's service, by its name, its address, or its ID. ListInstances asks for all
	// instances instead. Released gateways know neither field.
	Instance      string `json:"instance,omitempty"`
	ListInstances bool   `json:"listInstances,omitempty"`
}

// TokenResponse holds a CLI token or a login token.
type TokenResponse struct {
	Token   string    `json:"token"`
	Expires time.Time `json:"expires"`
	User    User      `json:"user"`
	// Port is the port of the tunnel, or the port at which clients reach the public host. Only CLIExchangePath sets it.
	Port uint32 `json:"port,omitempty"`
	// Denied is true if no Grant admits the user at the public host, or at any of the requested instances. A request with
	// the token then gets a decision ID.
	Denied bool `json:"denied,omitempty"`
	// Instances has the selected instance or the requested list. It is nil for an external service.
	Instances []Instance `json:"instances,omitzero"`
}

// TunnelTokens holds the login tokens for the services to which a user may open tunnels. They expire with the login.
type TunnelTokens struct {
	Services []TunnelToken `json:"services"`
	Omitted  uint32        `json:"omitted,omitempty"` // the number of further services, which exceed the limit
}

// TunnelToken holds the login token for one service.
type TunnelToken struct {
	Host  string       `json:"host"` // the service's mesh name
	Token string       `json:"token"`
	Ports []TunnelPort `json:"ports"` // those that the user may open
	// Instances is nil for an external service, and empty if the service has too many instances.
	Instances []Instance `json:"instances,omitzero"`
}

// TunnelPort is a TCP port of a service.
type TunnelPort struct {
	Name   string `json:"name"`
	Number uint32 `json:"number"`
}

// ExtendRequest replaces the token of an open tunnel. If it fails, the tunnel keeps its token. A request with the current
// token only repeats the response, and needs no server.
type ExtendRequest struct {
	Key   string `json:"key"`   // from TunnelKeyHeader
	Token string `json:"token"` // a login token or a bearer token, like the one that it replaces
}

// ExtendResponse confirms an extension.
type ExtendResponse struct {
	AccessEnds time.Time `json:"accessEnds,omitzero"` // see AccessEndsHeader
}

// Instance describes an instance of a service to a user who may reach it.
type Instance struct {
	Name     string `json:"name"` // the pod's name, or the name that the agent claims; may be empty
	ID       string `json:"id,omitempty"`
	Workload string `json:"workload,omitempty"` // namespace/name
	Address  string `json:"address,omitempty"`
	Zone     string `json:"zone,omitempty"`
	State    string `json:"state,omitempty"`
}

// shortID is the length of the shortest prefix of an ID that selects an instance.
const shortID = 8

// Matches reports whether a selector is the instance's name, the first label of that name, its address, or a prefix of its ID.
func (i Instance) Matches(selector string) bool {
	first, _, _ := strings.Cut(i.Name, ".")
	return selector == i.Name || selector == first || selector == i.Address || len(selector) >= shortID && strings.HasPrefix(i.ID, selector)
}

// The values of Instance.State. A tunnel can reach an instance only in the first three states.
const (
	InstanceServing      = "serving"
	InstanceNotReady     = "not-ready" // a pod that fails its readiness probe or is terminating
	InstanceStandby      = "standby"   // disconnected from the servers, but possibly still running
	InstanceLeaving      = "leaving"
	InstanceDisconnected = "disconnected"
	InstanceProxyless    = "proxyless"
)

// User describes the person who has logged in.
type User struct {
	Gateway  string `json:"gateway"`
	Provider string `json:"provider"`
	Subject  string `json:"subject"`
	Email    string `json:"email,omitempty"`
	Username string `json:"username,omitempty"`
}

// Problem explains why a request failed.
type Problem struct {
	Code    string `json:"code"`
	Message string `json:"message"` // states the cause and the fix
	// StepUp is the opaque value for StepUpParameter. It is set for ProblemStepUp.
	StepUp string `json:"stepUp,omitempty"`
	// Grants lists the Grants that the user can request, as namespace/name. It is set for ProblemApproval.
	Grants []string `json:"grants,omitempty"`
	// Hosts is set if an ExchangeRequest has the mesh name of an HTTP port. It lists the public hosts that lead there.
	Hosts []string `json:"hosts,omitempty"`
}

// Error returns the message.
func (p *Problem) Error() string { return p.Message }

// The values of Problem.Code. A client treats an unknown code like ProblemInvalid.
const (
	ProblemInvalid     = "invalid"           // status 400: the request is malformed
	ProblemLogin       = "login_required"    // status 401: the token or the code is invalid, has expired or has ended
	ProblemStepUp      = "step_up_required"  // status 403: a new login may be allowed; try at most once
	ProblemApproval    = "approval_required" // status 403: only a Grant with onRequest allows the tunnel
	ProblemDenied      = "denied"            // status 403: no Grant allows the request, or a Block denies it
	ProblemNotFound    = "not_found"         // status 404: the gateway has no login
	ProblemBusy        = "busy"              // status 429: try again later
	ProblemUnavailable = "unavailable"       // status 503: the servers or the provider cannot be reached
)

// Logout is the request to CLILogoutPath.
type Logout struct {
	// WaitMillis is how long to wait for the gateway's instances to confirm the logout.
	WaitMillis uint32 `json:"waitMillis,omitempty"`
}

// LoggedOut is the response to a Logout.
type LoggedOut struct {
	// UnconfirmedProxies names the instances that may still accept the login. Older servers and agents never set it.
	UnconfirmedProxies []string `json:"unconfirmedProxies,omitempty"`
}
