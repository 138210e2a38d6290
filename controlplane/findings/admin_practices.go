package findings

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/pinnedtext"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// LoginTime is the longest possible time between an admin's login and a change that the admin makes with that
// login.
const LoginTime = 24 * time.Hour

// AdminPath is the part of every admin's SPIFFE ID that precedes the admin's name.
const AdminPath = "/admin/"

// recordsByAdmin returns the audit records that the filter accepts, grouped by admin name. Each group is
// sorted newest first. Only successful operations at or after Cluster.Since are considered.
func (a *auditor) recordsByAdmin(matches func(*logv1.AuditRecord) bool) map[string][]*logv1.AuditRecord {
	out := map[string][]*logv1.AuditRecord{}
	for _, r := range a.Cluster.Log {
		_, name, ok := strings.Cut(r.Who, AdminPath)
		if ok && r.Outcome == "ok" && !r.When.AsTime().Before(a.Cluster.Since) && matches(r) {
			out[name] = append(out[name], r)
		}
	}
	return out
}

// newest returns evidence lines that describe the first few records and count the rest.
func newest(records []*logv1.AuditRecord, describe func(*logv1.AuditRecord) string) (evidence []string) {
	const most = 3
	for _, r := range records[:min(len(records), most)] {
		evidence = append(evidence, fmt.Sprintf("%s from %s: %s", timeText(r.When.AsTime()), r.From, describe(r)))
	}
	if len(records) > most {
		evidence = append(evidence, fmt.Sprintf("and %d earlier", len(records)-most))
	}
	return evidence
}

// breakGlass reports admins who authenticated with a credential file even though the mesh has admin logins
// configured. The finding's fingerprint includes the date of the latest use, so accepting the finding in a
// baseline does not hide a use on a later day.
func (a *auditor) breakGlass() {
	for name, uses := range a.recordsByAdmin(func(r *logv1.AuditRecord) bool {
		return len(r.Resources) == 1 && r.Resources[0].Kind == "BreakGlass"
	}) {
		fix := Fix{"find out who used the credential file and why; for routine work, use \"ztctl login\"", "ztctl log --who admin/" + name}
		if a.hasFile(name) && name != a.emergencyAdmin() {
			fix = Fix{"find out who used the credential file and why, ask them to log in instead, and remove the admin", "ztctl admin remove " + name}
		}
		a.add(breakGlass, Finding{
			Subject: "Admin " + name, Owner: "admin/" + name,
			Message:  "the admin's credential file was used even though logins are configured",
			Evidence: newest(uses, func(r *logv1.AuditRecord) string { return r.Method[strings.LastIndexByte(r.Method, '/')+1:] }),
			Fix:      fix,
		}, uses[0].When.AsTime().Format(time.DateOnly))
	}
}

func (a *auditor) hasFile(name string) bool {
	return slices.ContainsFunc(a.Cluster.Admins, func(x *ztv1.AdminInfo) bool { return x.Name == name && x.Expires == nil })
}

// manualApplies reports each admin who changed a namespace manually instead of through a CI pipeline. The
// finding's fingerprint includes the admin's latest revision, so accepting the finding in a baseline does not
// hide later changes. Changes made with "ztctl block" are ignored, because emergency Blocks cannot wait for a
// review.
func (a *auditor) manualApplies() {
	logins := a.logins()
	for name, applies := range a.recordsByAdmin(func(r *logv1.AuditRecord) bool {
		return r.Operation == "apply" && r.ResourcesTotal > 0 && (strings.HasSuffix(r.Method, "/Apply") || strings.HasSuffix(r.Method, "/Rollback"))
	}) {
		if a.isPipeline(name, logins[name]) {
			continue
		}
		byNamespace := map[string][]*logv1.AuditRecord{}
		for _, r := range applies {
			for _, namespace := range r.Namespaces {
				byNamespace[namespace] = append(byNamespace[namespace], r)
			}
		}
		for namespace, records := range byNamespace {
			who := cmp.Or(logins[name], "admin/"+name)
			a.add(manualApply, Finding{
				Subject: "Admin " + name, Namespace: namespace, Owner: who,
				Message:  who + " changed namespace " + namespace,
				Evidence: newest(records, func(r *logv1.AuditRecord) string { return revisionText(r, namespace) }),
				Fix:      a.pipelineFix(name, records[0].Revision),
			}, "namespace "+namespace, fmt.Sprint("revision ", records[0].Revision))
		}
	}
}

// revisionText formats an audit record as its revision number followed by its documents. Only documents in
// the given namespace are listed.
func revisionText(r *logv1.AuditRecord, namespace string) string {
	var changed []string
	for _, x := range r.Resources {
		if x.Namespace == namespace {
			changed = append(changed, x.Kind+" "+x.Name)
		}
	}
	return strings.TrimSuffix(fmt.Sprintf("revision %d, %s", r.Revision, list(changed)), ", ")
}

func (a *auditor) pipelineFix(admin string, revision uint64) Fix {
	if a.hasFile(admin) && admin != a.emergencyAdmin() {
		return Fix{"commit the change to the repository, and let only the pipeline apply changes", "ztctl admin add " + admin + " --role viewer"}
	}
	return Fix{
		"commit the change to the repository, and give people only the viewer role in adminLogins",
		fmt.Sprint("ztctl log --revision ", revision),
	}
}

// The logins method maps each admin name to the "provider/subject" that the admin logged in with. An admin
// whose login has expired appears only in the audit log, so the method also reads the audit records.
func (a *auditor) logins() map[string]string {
	out := map[string]string{}
	for _, r := range a.Cluster.Log {
		if login, ok := pinnedtext.LoginInAuditDetail(r.Detail); ok && r.Operation == "put_admin" && r.Outcome == "ok" && len(r.Resources) == 1 {
			out[r.Resources[0].Name] = login
		}
	}
	for _, admin := range a.Cluster.Admins {
		if admin.Login != "" {
			out[admin.Name] = admin.Login
		}
	}
	return out
}

// isPipeline reports whether an admin is a CI pipeline. If Cluster.Pipelines has patterns, an admin is a
// pipeline if its name or login matches one of them. Otherwise, an admin is a pipeline if it logged in
// through an identity provider that has no loginClient, because people cannot log in interactively through
// such a provider.
func (a *auditor) isPipeline(name, login string) bool {
	if len(a.Cluster.Pipelines) == 0 {
		provider, _, _ := strings.Cut(login, "/")
		d := a.byKey[spec.Key{Kind: spec.KindIdentityProvider, Namespace: spec.MeshNamespace, Name: provider}]
		return d != nil && d.GetIdentityProvider().GetLoginClient() == ""
	}
	return slices.ContainsFunc(a.Cluster.Pipelines, func(pattern string) bool {
		re := regexp.MustCompile("^" + strings.ReplaceAll(regexp.QuoteMeta(strings.ToValidUTF8(pattern, "?")), `\*`, ".*") + "$")
		return re.MatchString(name) || login != "" && re.MatchString(login)
	})
}

func (a *auditor) oldShadows() {
	for ref, changed := range a.Cluster.Changed {
		d := a.byKey[spec.Key{Kind: spec.KindGrant, Namespace: ref.Namespace, Name: ref.Name}]
		if d == nil || a.Now.Sub(changed) <= a.Cluster.MaxShadow {
			continue
		}
		a.addAt(oldShadow, d, "spec.mode", Finding{
			Message:  "the grant is still in shadow mode",
			Evidence: []string{"the grant has not changed since " + timeText(changed)},
			Fix:      Fix{"either remove the grant, or promote it and delete \"mode: shadow\" from your files", "ztctl promote " + ref.String()},
		})
	}
	for _, p := range a.Cluster.Proposals {
		if a.Now.Sub(p.When.AsTime()) <= a.Cluster.MaxShadow {
			continue
		}
		a.add(oldShadow, Finding{
			Subject: "Proposal " + p.Namespace, Namespace: p.Namespace, Owner: p.Who,
			Message:  "a change that was proposed with \"ztctl apply --shadow\" is still pending",
			Evidence: []string{"the change was proposed at " + timeText(p.When.AsTime())},
			Fix:      Fix{"enforce the proposal with ztctl promote --proposal " + p.Namespace + ", or withdraw it", "ztctl shadow end " + p.Namespace},
		}, timeText(p.When.AsTime()))
	}
}
