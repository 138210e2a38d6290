package onboard

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/util/toolmark"
)

// This file copies a shared service account and its bindings, and reports what a copy cannot keep.

// manifest is a generated Kubernetes object.
type yamlMap = map[string]any

// account combines the cluster's and the manifests' versions of a service account. It returns nil if there is neither.
func (o *Objects) account(namespace, name string) (out *serviceAccount) {
	for _, a := range slices.Concat(o.appliedAccounts, o.accounts) {
		if a.Metadata.Namespace != namespace || a.Metadata.Name != name {
			continue
		}
		out = cmp.Or(out, emptyAccount())
		maps.Copy(out.Metadata.Labels, a.Metadata.Labels)
		maps.Copy(out.Metadata.Annotations, a.Metadata.Annotations)
		out.Automount = cmp.Or(a.Automount, out.Automount)
		out.ImagePullSecrets, out.Secrets = append(out.ImagePullSecrets, a.ImagePullSecrets...), append(out.Secrets, a.Secrets...)
	}
	return out
}

func emptyAccount() *serviceAccount {
	return &serviceAccount{Metadata: metadata{Labels: map[string]string{}, Annotations: map[string]string{}}}
}

// withoutToolMarks copies labels or annotations, except for those with which a tool claims the original object.
func withoutToolMarks(all map[string]string) map[string]string {
	out := map[string]string{}
	for key, value := range all {
		if !toolmark.Is(key) && key != "openshift.io/internal-registry-pull-secret-ref" {
			out[key] = value
		}
	}
	return out
}

// newAccount returns the service account that a move needs.
func (g *generator) newAccount(o *Objects, m *move) yamlMap {
	// An account that an earlier run created keeps the user's edits.
	a := cmp.Or(o.account(m.namespace(), m.to), o.account(m.namespace(), m.from), emptyAccount())
	annotations := withoutToolMarks(a.Metadata.Annotations)
	annotations[splitAnnotation] = splitMark(m.source, m.from)
	meta := yamlMap{"namespace": m.namespace(), "name": m.to, "annotations": annotations}
	if labels := withoutToolMarks(a.Metadata.Labels); len(labels) > 0 {
		meta["labels"] = labels
	}
	out := yamlMap{"apiVersion": "v1", "kind": "ServiceAccount", "metadata": meta}
	if a.Automount != nil {
		out["automountServiceAccountToken"] = *a.Automount
	}
	tokens := o.tokenSecrets(m)
	for name, all := range map[string][]secretReference{"imagePullSecrets": a.ImagePullSecrets, "secrets": a.Secrets} {
		var kept []secretReference
		for _, s := range all {
			if !slices.Contains(kept, s) && (name != "secrets" || !slices.Contains(tokens, s.Name)) {
				kept = append(kept, s)
				out[name] = kept
			}
		}
	}
	return out
}

// tokenSecrets returns the names of the Secrets that are known to hold a token of the old account.
func (o *Objects) tokenSecrets(m *move) (out []string) {
	for _, s := range o.secrets {
		if s.Namespace == m.namespace() && s.Annotations["kubernetes.io/service-account.name"] == m.from {
			out = append(out, s.Name)
		}
	}
	for _, s := range cmp.Or(o.account(m.namespace(), m.from), emptyAccount()).Secrets {
		if strings.HasPrefix(s.Name, m.from+"-token") {
			out = append(out, s.Name)
		}
	}
	return sortedSet(out)
}

// newBindings returns a copy of each binding of an old account for each new account. Separate copies leave the originals
// to their owners, and let the user delete the roles that an application does not need.
func (g *generator) newBindings(o *Objects) (out []yamlMap) {
	owners := map[string]string{} // the splitAnnotation of each binding
	for _, b := range o.bindings {
		owners[b.String()] = b.Metadata.Annotations[splitAnnotation]
	}
	var copied, foreign []string
	for _, m := range g.moves {
		done := map[string]bool{} // the manifests and the cluster can have the same binding
		for _, b := range o.bindings {
			if done[b.String()] || !b.binds(m.namespace(), m.from) {
				continue
			}
			done[b.String()] = true
			if b.Kind == "RoleBinding" && b.Metadata.Namespace == "" {
				g.notes.add(Warning, "name its namespace with one -n flag", "%s is not copied to the new service accounts, because it has no namespace", b)
				continue
			}
			base := b.Metadata.Name + "-" + m.to
			if copied = append(copied, b.String()); b.Metadata.Namespace != m.namespace() {
				base, foreign = b.Metadata.Name+"-"+m.namespace()+"-"+m.to, append(foreign, b.String())
			}
			c, mark := *b, splitMark(m.source, b.Metadata.Name)
			c.Metadata.Name = base
			for i := 2; ; i++ {
				if owner, exists := owners[c.String()]; !exists || owner == mark {
					break
				}
				c.Metadata.Name = fmt.Sprint(base, "-", i)
			}
			owners[c.String()] = mark
			meta := yamlMap{"name": c.Metadata.Name, "annotations": yamlMap{splitAnnotation: mark}}
			if b.Metadata.Namespace != "" {
				meta["namespace"] = b.Metadata.Namespace
			}
			out = append(out, yamlMap{
				"apiVersion": rbacVersion, "kind": b.Kind, "metadata": meta, "roleRef": b.RoleRef, "subjects": []subject{{"ServiceAccount", m.namespace(), m.to}},
			})
		}
	}
	if copied != nil {
		g.notes.add(Info, "remove the copies that an application does not need from "+accountsFile, "the new service accounts get copies of %s", listAll(copied))
	}
	if foreign != nil {
		g.notes.add(Info, "applying them needs permission outside the namespace", "the copies of %s are not in the pods' namespace", listAll(foreign))
	}
	return out
}

// binds reports whether a binding names a service account, or would do so if the binding were in the account's namespace.
func (b *binding) binds(namespace, account string) bool {
	return slices.ContainsFunc(b.Subjects, func(s subject) bool {
		ns, name := s.account(b)
		return name == account && (ns == namespace || ns == "" && b.Kind == "RoleBinding")
	})
}

// listAll joins names of which the user needs every one.
func listAll(items []string) string { return phrase.List(sortedSet(items), len(items)) }

// externalTrust lists the settings of service accounts and pods that refer to an identity outside the cluster. Such an
// identity trusts service accounts by name.
var externalTrust = []struct{ key, policy string }{
	{"eks.amazonaws.com/role-arn", "the trust policy of the IAM role"},
	{googleAccount, "the members with roles/iam.workloadIdentityUser on the Google service account"},
	{"azure.workload.identity/client-id", "the federated credentials of the Azure identity"},
	{"pod-identity.alibabacloud.com/role-name", "the trust policy of the RAM role"},
	{"vault.hashicorp.com/role", "the bound service accounts of the Vault role"},
}

const googleAccount = "iam.gke.io/gcp-service-account"

// checkAccount reports what the accounts that replace the old account of a move do not inherit.
func (g *generator) checkAccount(o *Objects, m *move) {
	name, a := m.namespace()+"/"+m.from, o.account(m.namespace(), m.from)
	if !o.accountsRead {
		g.notes.add(Warning, "if the applications are deployed, run the command with access to their cluster",
			"the cluster was not read, so the new service accounts get only the bindings, pull secrets and annotations in the manifests, and their names may be in use")
	}
	if a == nil && m.from != "default" {
		g.notes.add(Warning, "add its manifest to the input", "the input lacks the service account %s, so its pull secrets, annotations and automount setting are not copied", name)
	}
	for _, trust := range externalTrust {
		subjects := map[string][]string{} // by the value of the annotation
		for _, other := range g.moves {
			value := cmp.Or(other.pods[0].Metadata.Annotations[trust.key], cmp.Or(a, emptyAccount()).Metadata.Annotations[trust.key])
			switch {
			case value == "" || other.namespace() != m.namespace() || other.from != m.from:
			case trust.key == googleAccount:
				subjects[value] = append(subjects[value], "serviceAccount:PROJECT.svc.id.goog["+m.namespace()+"/"+other.to+"]")
			default:
				subjects[value] = append(subjects[value], userPrefix+m.namespace()+":"+other.to)
			}
		}
		for _, value := range slices.Sorted(maps.Keys(subjects)) {
			g.notes.add(Warning, fmt.Sprintf("before the switch, add %s to %s", listAll(subjects[value]), trust.policy),
				"the annotation %s is kept, but %s may trust only the service account %s", trust.key, value, name)
		}
	}
	if tokens := o.tokenSecrets(m); tokens != nil {
		g.notes.add(Warning, "keep that account while they are in use", "these token Secrets are not copied, and still authenticate as %s: %s", name, listAll(tokens))
	}
	for _, r := range o.references {
		if r.namespace == m.namespace() && r.account == m.from {
			g.notes.add(Warning, "if it applies to the pods, add their new accounts to it before the switch", "%s names the shared service account %s", r.object, name)
		}
	}
	g.notes.add(Info, "check for EKS Pod Identity associations, IAM principals, Vault roles and admission policies before the switch",
		"other systems that trust the service account %s by name do not trust the new accounts", name)
}
