package state

import (
	"fmt"
	"strings"
	"time"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// The kinds of the audit resources for the actions of people at gateways.
const (
	AuditLogin         = "Login"
	AuditAccessRequest = "AccessRequest"
)

// endCauses holds the audit text for each cause. Like all audit text, it must never change.
var endCauses = map[logv1.EndCause]string{
	logv1.EndCause_END_CAUSE_LOGOUT:   "logout: the user logged out",
	logv1.EndCause_END_CAUSE_PROVIDER: "provider: the identity provider ended the session",
	logv1.EndCause_END_CAUSE_RECHECK:  "recheck: the identity provider did not confirm the login",
	logv1.EndCause_END_CAUSE_ADMIN:    "admin: an admin ended the login",
}

// addEdge adds the login keys, logins, ACME records and access requests that an entry affects.
func (a *about) addEdge(before *State, e *logv1.Entry, r Result) {
	switch op := e.GetOp().(type) {
	case *logv1.Entry_PutLoginKeys:
		for _, k := range op.PutLoginKeys.GetKeys() {
			a.add("LoginKey", "", k.GetId())
		}
	case *logv1.Entry_EndLogins:
		a.endedLogins(before, op.EndLogins, r)
	case *logv1.Entry_AddRefreshClient:
		a.add("RefreshClient", "", op.AddRefreshClient.GetId())
	case *logv1.Entry_PutAcmeAccount:
		account := op.PutAcmeAccount.GetAccount()
		a.addKey(refKey("ACMEAccount", account.GetGateway()))
		a.detail = "stored"
		if op.PutAcmeAccount.GetDelete() {
			a.detail = "deleted"
		}
	case *logv1.Entry_PutAcmeCertificate:
		a.certificate(op.PutAcmeCertificate)
	case *logv1.Entry_RequestAccess:
		a.request(op.RequestAccess.GetRequest(), "requested")
	case *logv1.Entry_DecideAccess:
		a.decision(before, e.GetWho(), op.DecideAccess)
	case *logv1.Entry_Apply:
		d := op.Apply.GetAccess()
		if d != nil {
			a.decision(before, e.GetWho(), d)
		}
		for _, id := range r.Changed.AccessRequests {
			if id != d.GetId() {
				a.of(AuditAccessRequest, before.AccessRequest(id).GetGrant(), id)
			}
		}
	}
}

// endedLogins adds each gateway and each user once. A session key identifies a login whose user is unknown. The key is
// a hash and cannot be used to log in.
// If the provider has no session IDs, anyone who knows the user's subject can compute the key.
func (a *about) endedLogins(before *State, op *logv1.EndLogins, r Result) {
	a.detail = endCauses[op.GetCause()]
	seen := map[Key]bool{}
	for _, end := range op.GetEnds() {
		gateway, name := end.GetLogin().GetGateway(), end.GetLogin().GetKey()
		if end.GetUser() != nil {
			name = Who(end.GetUser())
		}
		keys := []Key{refKey(gatewayKind, gateway), {AuditLogin, namespaceOf(gateway), name}}
		if r.After != nil && r.After.EndedSequence(gateway) != before.EndedSequence(gateway) {
			keys = append(keys, Key{AuditLogin, namespaceOf(gateway), AllLogins})
			a.detail = endCauses[op.GetCause()] + "; all earlier logins at the gateway have ended"
		}
		for _, k := range keys {
			if !seen[k] {
				seen[k] = true
				a.addKey(k)
			}
		}
	}
}

// certificate omits the text of a failure, because every viewer can read the audit log.
func (a *about) certificate(op *logv1.PutACMECertificate) {
	c := op.GetCertificate()
	a.of("ACMECertificate", c.GetGateway(), c.GetHost())
	switch a.detail = "of gateway " + c.GetGateway(); {
	case op.GetDelete():
		a.detail += ", deleted"
	case c.GetFailure() != nil:
		a.detail += ", the order failed"
	default:
		a.detail += ", valid until " + c.GetNotAfter().AsTime().Format(time.RFC3339)
	}
}

func (a *about) decision(before *State, who string, d *logv1.AccessDecision) {
	action := AccessStateName(d.GetTo()) + " by " + clip(deciderOf(who, d))
	if d.GetTo() == accessApproved {
		action += " until " + d.GetUntil().AsTime().Format(time.RFC3339)
	}
	r := before.AccessRequest(d.GetId())
	if r == nil {
		a.add(AuditAccessRequest, "", d.GetId())
		a.detail = action
		return
	}
	a.request(r, action)
	if d.GetComment() != "" {
		a.longDetail += ", comment " + quote(d.GetComment())
	}
}

func (a *about) request(r *logv1.AccessRequest, action string) {
	a.of(AuditAccessRequest, r.GetGrant(), r.GetId())
	a.addKey(refKey(grantKind, r.GetGrant()))
	a.longDetail = fmt.Sprintf("%s: grant %s for %s, duration %v, reason %s",
		action, clip(r.GetGrant()), clip(Who(r.GetRequester())), r.GetDuration().AsDuration(), quote(r.GetReason()))
}

// quote puts a user's text in quotation marks that the text cannot close, and replaces control characters with spaces.
// It does not use strconv.Quote, whose result depends on the Unicode version of the Go release.
func quote(text string) string {
	var b strings.Builder
	for _, r := range text[:min(len(text), MaxAccessText)] {
		switch {
		case r == '"' || r == '\\':
			b.WriteByte('\\')
		case r < ' ' || r >= 0x7f && r <= 0x9f:
			r = ' '
		}
		b.WriteRune(r)
	}
	return `"` + b.String() + `"`
}
