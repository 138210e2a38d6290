package apply

import (
	"bytes"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// editorFields lists the Mesh fields that an editor of the namespace "mesh" may change. All other fields,
// including any new field, determine who may administer the mesh or whom the mesh trusts. An editor may also
// set or remove the routing field if the mode in effect stays the same (see trustChange).
var editorFields = []string{
	"trustDomain", "svidTTL", "maxConnectionAge", "virtualCIDR", "dnsSuffixes", "identity", "jwtIssuer", "jwtTTL", "outageTarget", "decisions",
	"quotas", "acceptExternal", "acceptAddresses", "accessLog", "envoyStats",
}

// mayChangeTrust returns an error if a plan changes who may administer the mesh or whom the mesh trusts, and
// the author does not have the admin role. It compares the documents before and after the plan, so it covers
// every kind of request. A Kubernetes cluster that owns the namespace "mesh" counts as an admin, because only
// an admin can assign that namespace to it.
func (a *Applier) mayChangeTrust(st *state.State, by Author, p *plan) error {
	if _, cluster := by.(ClusterAuthor); cluster || !p.namespaces()[spec.MeshNamespace] {
		return nil
	}
	now, admin := a.cfg.Now(), by.Admin(st)
	role := admin.GetRole()
	if role == "admin" && len(admin.GetLoginRules()) > 0 { // the record of a login may not reflect the newest spec yet
		role = p.old.Index.RemainingRights(admin.GetLogin(), admin.GetLoginRules(), now).Role
	}
	if role == "admin" {
		return nil
	}
	change := trustChange(p.old, p.next, now)
	if change == "" {
		return nil
	}
	return apierr.Errorf(codes.PermissionDenied, "%s may not %s, because only the admin role may change who administers the mesh or whom the mesh trusts; "+
		"ask an admin to make this change, or leave it out of yours", by.Principal(), change)
}

// trustChange describes the first difference between two views that requires the admin role. It returns "" if
// there is none.
func trustChange(old, next *view.View, now time.Time) string {
	mesh := old.Mesh()
	if old.Index.RoutesByAddress() != next.Index.RoutesByAddress() {
		return "change the Mesh's routing field"
	}
	if field := changedTrustField(mesh, next.Mesh()); field != "" {
		return "change the Mesh's " + field + " field"
	}
	for _, name := range trustedProviders(mesh) {
		if !bytes.Equal(providerTrust(old, mesh, name), providerTrust(next, mesh, name)) {
			return fmt.Sprintf("change the IdentityProvider %s, which verifies admin logins or Kubernetes pods", name)
		}
		if plaintextUntil(next, name).After(plaintextUntil(old, name)) {
			return fmt.Sprintf("allow plaintext connections to the IdentityProvider %s, which verifies admin logins or Kubernetes pods", name)
		}
	}
	remaining := blockedUsers(next)
	var lifted []string
	for u, until := range blockedUsers(old) {
		if until.After(now) && remaining[u].Before(until) && mayLogIn(mesh, u) {
			lifted = append(lifted, u.provider+"/"+u.subject)
		}
	}
	if len(lifted) > 0 {
		return fmt.Sprintf("lift or shorten the Block on %s, who may be able to log in as an admin", slices.Min(lifted))
	}
	return ""
}

// changedTrustField returns the name of a field that differs between two Meshes and that editors may not
// change, or "" if there is none. Either Mesh may be nil.
func changedTrustField(before, after *ztv1.Mesh) string {
	fields := before.ProtoReflect().Descriptor().Fields()
	for i := range fields.Len() {
		if f := fields.Get(i); !slices.Contains(editorFields, f.JSONName()) && !bytes.Equal(meshField(before, f), meshField(after, f)) {
			return f.JSONName()
		}
	}
	return ""
}

// meshField returns the canonical form of one field of a Mesh. It omits the DNS domains of Kubernetes
// clusters, which grant nothing, and the routing mode, which trustChange compares by its effect.
func meshField(m *ztv1.Mesh, f protoreflect.FieldDescriptor) []byte {
	only := &ztv1.Mesh{}
	if m.ProtoReflect().Has(f) {
		only.ProtoReflect().Set(f, m.ProtoReflect().Get(f))
	}
	only = proto.CloneOf(only)
	only.Routing = ""
	only.Kubernetes = slices.DeleteFunc(only.Kubernetes, func(k *ztv1.KubernetesCluster) bool {
		k.Domain = ""
		return proto.Equal(k, &ztv1.KubernetesCluster{Name: k.Name})
	})
	return spec.Canonical(&spec.Document{Document: &ztv1.Document{Kind: spec.KindMesh, Spec: &ztv1.Document_Mesh{Mesh: only}}})
}

// trustedProviders returns the names of the identity providers that verify admin logins or the pods of a
// Kubernetes cluster.
func trustedProviders(m *ztv1.Mesh) (names []string) {
	for _, l := range m.GetAdminLogins() {
		names = append(names, l.GetUsers().GetProvider())
	}
	for _, k := range m.GetKubernetes() {
		if k.GetProvider() != "" {
			names = append(names, k.GetProvider())
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// providerTrust returns the canonical form of an identity provider without the settings that affect only
// Grants. Those settings are the forwarded headers and the claims that Mesh.adminLogins does not use.
func providerTrust(v *view.View, m *ztv1.Mesh, name string) []byte {
	d, ok := v.Document(spec.Key{Kind: spec.KindIdentityProvider, Namespace: spec.MeshNamespace, Name: name})
	if !ok {
		return nil
	}
	p := proto.CloneOf(d.GetIdentityProvider())
	p.Forward = nil
	p.Claims = slices.DeleteFunc(p.Claims, func(c *ztv1.Claim) bool {
		return !slices.ContainsFunc(m.GetAdminLogins(), func(l *ztv1.AdminLogin) bool {
			_, used := l.GetUsers().GetClaims()[c.GetName()]
			return used && l.GetUsers().GetProvider() == name
		})
	})
	return spec.Canonical(&spec.Document{Document: &ztv1.Document{Kind: spec.KindIdentityProvider, Spec: &ztv1.Document_IdentityProvider{IdentityProvider: p}}})
}

// plaintextUntil returns the time until which an Exception allows downloading a provider's keys without TLS.
func plaintextUntil(v *view.View, provider string) (until time.Time) {
	for d := range v.OfNamespace(spec.MeshNamespace) {
		e := d.GetException()
		subject, _ := spec.ParseRef(e.GetSubject(), spec.MeshNamespace)
		if e.GetFinding() == spec.FindingPlaintextJWKS && subject.Name == provider && e.GetUntil().AsTime().After(until) {
			until = e.GetUntil().AsTime()
		}
	}
	return until
}

// user identifies a user of an identity provider.
type user struct{ provider, subject string }

// forever stands for the expiration time of a Block that does not expire. It is later than any timestamp.
var forever = time.Date(10000, 1, 1, 0, 0, 0, 0, time.UTC)

// blockedUsers returns the time until which each user is blocked from logging in.
func blockedUsers(v *view.View) map[user]time.Time {
	out := map[user]time.Time{}
	for d := range v.OfNamespace(spec.MeshNamespace) {
		b, until := d.GetBlock(), forever
		if len(b.GetServices()) > 0 {
			continue
		}
		if b.GetUntil() != nil {
			until = b.GetUntil().AsTime()
		}
		for _, subject := range b.GetUsers().GetSubjects() {
			if u := (user{b.GetUsers().GetProvider(), subject}); until.After(out[u]) {
				out[u] = until
			}
		}
	}
	return out
}

// mayLogIn reports whether an entry of Mesh.adminLogins could match a user. A user's claims are unknown, so
// every user of a provider could match an entry that lists no subjects.
func mayLogIn(m *ztv1.Mesh, u user) bool {
	return slices.ContainsFunc(m.GetAdminLogins(), func(l *ztv1.AdminLogin) bool {
		subjects := l.GetUsers().GetSubjects()
		return l.GetUsers().GetProvider() == u.provider && (len(subjects) == 0 || slices.Contains(subjects, u.subject))
	})
}
