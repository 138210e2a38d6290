// Package reason builds and parses the texts that say why a request was allowed or denied.
//
// A reason is a kind, such as "default", or a kind and a name, such as "grant:shop/web-reads-orders". The policy
// evaluator returns reasons, and decision records and traffic samples store them. A proxy uses almost the same texts as
// the names of its RBAC actions (see FromAction), and reports a denial in Envoy's details (see ParseDetails).
//
// Stored data and released programs contain these texts, so they must never change. The web console parses reasons in
// web/src/lib/reasons.ts.
package reason

import (
	"fmt"
	"strings"
)

// These kinds are followed by a name. The name is missing if a proxy did not report it and the servers could not find it.
const (
	Grant     = "grant"     // allowed by the named Grant
	Exception = "exception" // allowed without TLS by the named Exception
	Block     = "block"     // denied by the named Block
	External  = "external"  // denied by the external authorizer of the named workload
	Status    = "status"    // denied by a route's rule that responds with the named status
)

// These kinds have no name. The constants of packages policy and xds that have their values explain them. A kind that
// only one package uses is declared there.
const (
	CrossSite        = "cross-site"
	Default          = "default"
	ForbiddenAddress = "forbidden-address"
	Form             = "form"
	Health           = "health"
	Host             = "host"
	Intercepts       = "intercepts"
	NotAccepted      = "not-accepted"
	NotInspectable   = "not-inspectable"
	Passed           = "passed"
	Refused          = "refused"
	SNIMismatch      = "sni-mismatch"
	Token            = "token"
	Transport        = "transport"
)

// These kinds are refusals that do not come from the policy, so no Grant can allow the call. See ParseRefusal.
const (
	Limit    = "limit"    // the call exceeds a limit on rates, sizes, connections or memory
	Port     = "port"     // the service has no port with the dialed number
	Rejected = "rejected" // any other refusal, such as that of invalid HTTP
	Route    = "route"    // no route matches the request, or no certificate matches the connection
)

// OutsidePolicy reports whether a reason is one of the refusals that no Grant can allow.
func OutsidePolicy(text string) bool {
	return text == Limit || text == Port || text == Rejected || text == Route
}

// Routine reports whether any client of a gateway can cause a denial with this reason. Such denials must not crowd out the others.
func Routine(text string) bool { return text == Token || OutsidePolicy(text) }

const separator = ":"

// Reason is a parsed reason.
type Reason struct {
	Kind string
	Name string // for a document or a workload, namespace/name
}

// Parse splits a reason into its parts. It accepts unknown kinds, because a newer program may have written the text.
func Parse(text string) Reason {
	kind, name, _ := strings.Cut(text, separator)
	return Reason{kind, name}
}

// NameIf returns the name if the reason is of the given kind, and otherwise "".
func (r Reason) NameIf(kind string) string {
	if r.Kind != kind {
		return ""
	}
	return r.Name
}

// Prefix returns the text that precedes the name in the reasons of a kind, for expressions that a proxy evaluates.
func Prefix(kind string) string { return kind + separator }

// ByGrant returns the reason for a request that a Grant allows.
func ByGrant(name string) string { return Grant + separator + name }

// ByException returns the reason for a request that an Exception allows.
func ByException(name string) string { return Exception + separator + name }

// ByBlock returns the reason for a request that a Block denies.
func ByBlock(name string) string { return Block + separator + name }

// ByAuthorizer returns the reason for a request that the external authorizer of a workload denies.
func ByAuthorizer(workload string) string { return External + separator + workload }

// ByStatus returns the reason for a request to which a route's rule responds with a status.
func ByStatus(status uint32) string { return fmt.Sprint(Status, separator, status) }
