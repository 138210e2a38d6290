package logintoken

import "time"

// The paths for access requests. The agent of a gateway serves them on the login host. Except for AccessPagePath, they
// follow the conventions of the paths through which ztctl logs in, and take a CLI token.
const (
	// AccessPagePath is the page on which people request and approve access in a browser.
	AccessPagePath = Prefix + "access"
	// AccessRequestPath takes a NewAccessRequest and returns an AccessRequest.
	AccessRequestPath = AccessPagePath + "/request"
	// AccessDecidePath takes an AccessDecision and returns an AccessRequest.
	AccessDecidePath = AccessPagePath + "/decide"
	// AccessListPath takes an AccessQuery and returns an AccessList.
	AccessListPath = AccessPagePath + "/list"
)

// The values of AccessDecision.Action.
const (
	ActionApprove = "approve"
	ActionDeny    = "deny"
	ActionRevoke  = "revoke"
)

// NewAccessRequest asks for a Grant that has onRequest.
type NewAccessRequest struct {
	Grant   string `json:"grant"` // namespace/name
	Reason  string `json:"reason"`
	Seconds uint32 `json:"seconds,omitempty"` // 0 selects one hour, or the Grant's maxDuration if that is shorter
	DryRun  bool   `json:"dryRun,omitempty"`
}

// AccessDecision approves, denies or revokes a request.
type AccessDecision struct {
	ID      string `json:"id"`
	Action  string `json:"action"`
	Comment string `json:"comment,omitempty"`
	Seconds uint32 `json:"seconds,omitempty"` // shortens an approval; 0 selects the requested duration
	DryRun  bool   `json:"dryRun,omitempty"`
	// WaitMillis is how long to wait for the proxies to confirm a revocation. If it is nil, the server chooses the time.
	WaitMillis *uint32 `json:"waitMillis,omitempty"`
}

// AccessQuery selects the requests that the user made or may approve.
type AccessQuery struct {
	ID        string `json:"id,omitempty"`
	Namespace string `json:"namespace,omitempty"`
}

// AccessList is the response to an AccessQuery.
type AccessList struct {
	Requests []AccessRequest `json:"requests"` // the pending and approved requests are first, and then the newest
	// Grants lists the Grants that the user can request. It is empty if the query has an ID.
	Grants []RequestableGrant `json:"grants,omitempty"`
	// Truncated is true if either list is incomplete.
	Truncated bool `json:"truncated,omitempty"`
}

// AccessRequest describes a request. Its texts come from users, so they must be escaped for display.
type AccessRequest struct {
	ID        string    `json:"id"` // empty after a dry run of a new request
	Grant     string    `json:"grant"`
	Services  []string  `json:"services,omitempty"` // the Grant's targets
	Gateway   string    `json:"gateway"`
	Provider  string    `json:"provider"`
	Subject   string    `json:"subject"`
	Name      string    `json:"name,omitempty"`
	Reason    string    `json:"reason"`
	Seconds   uint32    `json:"seconds"`
	State     string    `json:"state"` // "pending", "approved", "denied", "revoked" or "expired"
	Requested time.Time `json:"requested"`
	Until     time.Time `json:"until"` // when the pending request or the approved access expires
	DecidedBy string    `json:"decidedBy,omitempty"`
	Decided   time.Time `json:"decided,omitzero"`
	Comment   string    `json:"comment,omitempty"`
	Own       bool      `json:"own,omitempty"` // whether the user made the request
	// Unconfirmed is true if a proxy has not confirmed the approval or revocation in time. It is set only in the
	// response to a decision or to a query with an ID.
	Unconfirmed bool `json:"unconfirmed,omitempty"`
	// UnconfirmedProxies names those proxies in the response to a revocation. Older servers and agents never set it.
	UnconfirmedProxies []string `json:"unconfirmedProxies,omitempty"`
	// NameVerified is true if Name is an email address that the provider has verified. Older servers and agents never set it.
	NameVerified bool `json:"nameVerified"`
}

// Requester returns the name by which an approver knows the requester, with a mark if the requester may have chosen it.
// The mark adds no space, which would shift the columns of a table.
func (r AccessRequest) Requester() string {
	switch {
	case r.Name == "":
		return r.Subject
	case r.NameVerified:
		return r.Name
	}
	return r.Name + "(unverified)"
}

// RequestableGrant describes a Grant that has onRequest.
type RequestableGrant struct {
	Grant      string   `json:"grant"`
	Services   []string `json:"services"`
	MaxSeconds uint32   `json:"maxSeconds"`
}
