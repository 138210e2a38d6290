package findings

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/manual"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The maximum credential lifetimes that the audit accepts without a finding. All ztmesh defaults are within
// these limits.
const (
	maxCertificate = 8 * time.Hour
	maxReturn      = 7 * 24 * time.Hour
	maxJWT         = 15 * time.Minute
	maxLogin       = 8 * time.Hour
	maxJoinToken   = time.Hour
	maxGrant       = 2 * 366 * 24 * time.Hour // long enough to allow for a yearly review

	// clockSlack is how far a server's clock may be ahead of the clock on the machine that runs the audit.
	clockSlack = 5 * time.Minute
)

// lifetimes checks the credential lifetimes that are configured in the spec.
func (a *auditor) lifetimes() {
	for _, d := range a.Docs {
		if s := d.GetSegment(); s != nil {
			const what = "certificates of the Segment's workloads are valid for"
			a.lifetime(longCertificate, d, "svidTTL", s.SvidTtl, maxCertificate, what, membersOf(d)...)
		}
		m := d.GetMesh()
		if m == nil {
			continue
		}
		a.lifetime(longCertificate, d, "svidTTL", m.SvidTtl, maxCertificate, "workload certificates are valid for")
		a.lifetime(longCertificate, d, "returnWithin", m.ReturnWithin, maxReturn, "the key of an expired certificate is still accepted for")
		a.lifetime(longJWT, d, "jwtTTL", m.JwtTtl, maxJWT, "JWT-SVIDs are valid for")
		for i, l := range m.AdminLogins {
			field := fmt.Sprintf("adminLogins[%d].lifetime", i)
			rights := slices.Concat([]string{"role " + l.Role}, labelled("namespace", l.Namespaces), usersOf(l.Users))
			a.lifetime(longLogin, d, field, l.Lifetime, maxLogin, "logins as "+loginText(l)+" are valid for", rights...)
		}
	}
}

// lifetime reports a finding if the duration in a document field exceeds the limit. The holders parameter
// describes who holds the credential, and it becomes part of the finding's fingerprint.
func (a *auditor) lifetime(
	rule *Rule, d *spec.Document, field string, value *durationpb.Duration, limit time.Duration, what string, holders ...string,
) {
	if value.AsDuration() <= limit {
		return
	}
	text := spec.FormatDuration(value.AsDuration())
	name := field[strings.LastIndexByte(field, '.')+1:] // drops the list index, which must not affect the fingerprint
	a.addAt(rule, d, "spec."+field, Finding{
		Message:  what + " " + text,
		Evidence: []string{field + " is " + text},
		Fix:      a.edit(d, "set %s to at most %s", field, spec.FormatDuration(limit)),
	}, append(holders, name+" "+text)...)
}

// loginText describes an adminLogins entry without referring to its position in the list.
func loginText(l *ztv1.AdminLogin) string {
	who := slices.Clone(l.GetUsers().GetSubjects())
	for name, values := range l.GetUsers().GetClaims() {
		who = append(who, labelled(name, values.GetValues())...)
	}
	role := l.Role
	if len(l.Namespaces) > 0 {
		role += " of " + list(l.Namespaces)
	}
	return fmt.Sprintf("%s (%s: %s)", role, l.GetUsers().GetProvider(), strings.Join(sortedSet(who), ", "))
}

// endlessGrants reports grants that never expire or that expire more than two years from now. It skips grants
// for ports on which proxies cannot enforce an expiration time.
func (a *auditor) endlessGrants() {
	for _, d := range a.grants {
		if slices.ContainsFunc(a.openings[d.Ref()], takesNoUntil) {
			continue
		}
		f := Finding{
			Message:  "the grant never expires",
			Evidence: []string{"the until field is not set"},
			Fix:      a.edit(d, "set the until field to the date of the grant's next review"),
		}
		if until := d.GetGrant().Until; until != nil {
			if until.AsTime().Sub(a.Now) <= maxGrant {
				continue
			}
			f.Message, f.Evidence = "the grant expires more than two years from now", []string{"until is " + timeText(until.AsTime())}
		}
		a.addAt(endlessGrant, d, "spec.until", f)
	}
}

// takesNoUntil reports whether the proxy is unable to enforce a grant's expiration time on the port that o
// describes.
func takesNoUntil(o opening) bool {
	return o.Callers.Gateways == nil && (o.port.ServerFirst || o.workload == nil && o.port.Protocol == policy.TCP)
}

func (a *auditor) joinTokens() {
	for _, t := range a.Cluster.Tokens {
		if t.Expires.AsTime().Sub(a.Now) <= maxJoinToken+clockSlack {
			continue
		}
		bearer := t.Workload
		if t.Server {
			bearer = "a server"
		}
		namespace, _, _ := strings.Cut(t.Workload, "/")
		a.add(longJoinToken, Finding{
			Subject: "Token " + t.Id, Namespace: namespace, Owner: t.CreatedBy,
			Message:  "anyone who has the token can join as " + bearer,
			Evidence: []string{"the token is unused and valid until " + timeText(t.Expires.AsTime())},
			Fix:      Fix{"delete the token, and create join tokens only when you need them", "ztctl token delete " + t.Id},
		})
	}
}

// adminFiles reports each admin who has indefinite access through a credential file. If admin logins are
// configured, it skips the one admin whose file must be kept for emergencies (see emergencyAdmin).
func (a *auditor) adminFiles() {
	emergency := a.emergencyAdmin()
	logins := len(a.Index.LoginProviders()) > 0
	for _, admin := range a.Cluster.Admins {
		if admin.Expires != nil || logins && admin.Name == emergency {
			continue
		}
		role := admin.Role
		if len(admin.Namespaces) > 0 {
			role += " of " + list(admin.Namespaces)
		}
		f := Finding{
			Subject: "Admin " + admin.Name, Owner: "admin/" + admin.Name,
			Message:  "anyone who has this admin's credential file has the role " + role,
			Evidence: []string{"the certificate in the credential file is renewed automatically as long as the file is in use"},
			Fix: Fix{
				"ask the file's owner to log in through an identity provider (" + manual.URL("docs/operations/admins.md") + "), and remove the admin",
				"ztctl admin remove " + admin.Name,
			},
		}
		if !logins {
			f.Evidence = append(f.Evidence, "the Mesh does not set adminLogins")
		}
		if admin.Name == emergency {
			f.Fix = Fix{"add adminLogins to the Mesh (" + manual.URL("docs/operations/admins.md") + "), store the credential file in a safe place, and log in instead", "ztctl login"}
		}
		rule := adminFile
		if admin.Role == "viewer" {
			rule = viewerFile
		}
		a.add(rule, f, append([]string{admin.Role}, admin.Namespaces...)...)
	}
}

// firstAdmin is the admin that ztd init creates.
const firstAdmin = "admin"

// emergencyAdmin returns the name of the admin that the cluster must keep for emergencies. The candidates are
// the admins that have both a credential file and the admin role. If there is only one candidate, it is
// chosen. Otherwise, the admin created by "ztd init" is chosen. The result is "" if no admin qualifies.
func (a *auditor) emergencyAdmin() string {
	var names []string
	for _, admin := range a.Cluster.Admins {
		if admin.Expires == nil && admin.Role == "admin" {
			names = append(names, admin.Name)
		}
	}
	if len(names) == 1 {
		return names[0]
	}
	if slices.Contains(names, firstAdmin) {
		return firstAdmin
	}
	return ""
}
