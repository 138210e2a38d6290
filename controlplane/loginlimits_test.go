package controlplane_test

import (
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/identity"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// loginAs logs in at the first server as a member of some groups, and returns a client for the login.
func (c *cluster) loginAs(p *provider, subject string, groups ...string) ztv1.AdminServiceClient {
	c.t.Helper()
	_, pair, err := c.login(c.Servers[0], p.token(subject, map[string]any{"groups": groups, "exp": time.Now().Add(24 * time.Hour).Unix()}))
	c.check(err)
	return c.as(c.Servers[0], pair)
}

// addedBy adds an admin on behalf of another admin, and returns a client for the new admin.
func (c *cluster) addedBy(by ztv1.AdminServiceClient, name, role string) ztv1.AdminServiceClient {
	c.t.Helper()
	key, csr := c.NewCSR()
	resp, err := by.AddAdmin(c.ctx(), &ztv1.AddAdminRequest{Name: name, Role: role, Csr: csr})
	c.check(err)
	return c.as(c.Servers[0], c.NewKeyPair(key, resp.Chain))
}

func (c *cluster) hasAccess(as ztv1.AdminServiceClient) bool {
	return second(as.ListAdmins(c.ctx(), &ztv1.ListAdminsRequest{})) == nil
}

func (c *cluster) tokenIDs() (ids []string) {
	c.t.Helper()
	resp, err := c.Admin().ListTokens(c.ctx(), &ztv1.ListTokensRequest{})
	c.check(err)
	for _, t := range resp.Tokens {
		ids = append(ids, t.Id)
	}
	return ids
}

// TestNothingOutlastsALogin checks that a login's key, admins and server tokens expire with the login, even if
// the user logs in again, and that a login cannot extend the access of a permanent admin.
func TestNothingOutlastsALogin(t *testing.T) {
	t.Parallel()
	c, ahead := newClockedCluster(t)
	p := newProvider(t)
	c.Submit(p.spec(sreAdmins) + "---" + shop)
	c.addAdmin("ed", "editor", "shop", "bank")
	first := c.loginAs(p, "anna", "sre") // valid for an hour
	ahead.Store(int64(40 * time.Minute))
	later := c.loginAs(p, "anna", "sre")

	child := c.addedBy(first, "child", "admin")
	grandchild := c.addedBy(child, "grandchild", "viewer")
	server, err := first.CreateToken(c.ctx(), &ztv1.CreateTokenRequest{Server: true})
	c.check(err)
	workload, err := first.CreateToken(c.ctx(), &ztv1.CreateTokenRequest{Workload: "shop/web"})
	c.check(err)
	info, err := grandchild.GetServerInfo(c.ctx(), &ztv1.GetServerInfoRequest{})
	c.check(err)
	if you := info.You; you.Role != "viewer" || you.AddedBy != "child" || you.AddedByLogin != "corp/anna" || you.Expires == nil {
		t.Errorf("the admin that was added through a login is %v", you)
	}

	_, csr := c.NewCSR()
	for what, req := range map[string]*ztv1.AddAdminRequest{
		"a key for an admin":  {Name: "admin", Role: "admin", Csr: csr},
		"a key for an editor": {Name: "ed", Role: "editor", Namespaces: []string{"shop"}, Csr: csr},
		"a greater role":      {Name: "ed", Role: "admin"},
		"reading everything":  {Name: "ed", Role: "viewer"},
		"another namespace":   {Name: "ed", Role: "editor", Namespaces: []string{"mesh"}},
	} {
		for _, by := range []ztv1.AdminServiceClient{first, child} {
			if _, err := by.AddAdmin(c.ctx(), req); status.Code(err) != codes.PermissionDenied {
				t.Errorf("%s: %v", what, err)
			}
		}
	}
	c.check(second(first.AddAdmin(c.ctx(), &ztv1.AddAdminRequest{Name: "ed", Role: "editor", Namespaces: []string{"shop"}})))
	key, csr := c.NewCSR()
	added, err := first.AddAdmin(c.ctx(), &ztv1.AddAdminRequest{Name: "renewer", Role: "admin", Csr: csr})
	c.check(err)
	_, err = c.as(c.Servers[0], c.NewKeyPair(key, added.Chain)).RenewAdmin(c.ctx(), &ztv1.RenewAdminRequest{Csr: csr})
	c.refused(codes.FailedPrecondition, err)

	ahead.Store(int64(70 * time.Minute))
	for who, as := range map[string]ztv1.AdminServiceClient{"the first key": first, "the added admin": child, "the admin's admin": grandchild} {
		if c.hasAccess(as) {
			t.Errorf("%s has outlasted the login", who)
		}
	}
	if !c.hasAccess(later) {
		t.Error("the later login has ended too")
	}
	if got := c.tokenIDs(); slices.Contains(got, server.Info.Id) || !slices.Contains(got, workload.Info.Id) {
		t.Errorf("the valid tokens are %v, want only the workload's token %s", got, workload.Info.Id)
	}
}

// TestALoginEndsWithAllThatItCreated checks each way to end a login. The admins and join tokens that were
// created with an earlier login of the same user end too.
func TestALoginEndsWithAllThatItCreated(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	p := newProvider(t)
	for subject, end := range map[string]func(login ztv1.AdminServiceClient){
		"logout": func(login ztv1.AdminServiceClient) { c.check(second(login.Logout(c.ctx(), &ztv1.LogoutRequest{}))) },
		"logout-with-other-groups": func(login ztv1.AdminServiceClient) {
			c.check(second(c.loginAs(p, "logout-with-other-groups", "sre", "dev").Logout(c.ctx(), &ztv1.LogoutRequest{})))
		},
		"removal": func(login ztv1.AdminServiceClient) {
			info, err := login.GetServerInfo(c.ctx(), &ztv1.GetServerInfoRequest{})
			c.check(err)
			c.removeAdmin(info.You.Name)
		},
		"demotion": func(ztv1.AdminServiceClient) { c.Submit(p.spec(devEditors)) },
		"block": func(login ztv1.AdminServiceClient) {
			c.check(second(c.Admin().Block(c.ctx(), blockRequest("mesh", "b", &ztv1.Block{Users: &ztv1.BlockedUsers{Provider: "corp", Subjects: []string{"block"}}}))))
			_, err := login.Unblock(c.ctx(), &ztv1.UnblockRequest{Namespace: "mesh", Name: "b"})
			c.refused(codes.PermissionDenied, err)
		},
	} {
		c.Submit(p.spec(sreAdmins, devEditors) + "---" + shop)
		first := c.loginAs(p, subject, "sre")
		child := c.addedBy(first, subject+"-1", "admin")
		grandchild := c.addedBy(child, subject+"-2", "admin")
		for _, by := range []ztv1.AdminServiceClient{first, grandchild} {
			c.check(second(by.CreateToken(c.ctx(), &ztv1.CreateTokenRequest{Server: true})))
			c.check(second(by.CreateToken(c.ctx(), &ztv1.CreateTokenRequest{Workload: "shop/web"})))
		}
		end(c.loginAs(p, subject, "sre"))
		if c.hasAccess(child) || c.hasAccess(grandchild) {
			t.Errorf("%s: an admin that the login added still has access", subject)
		}
		c.Until(subject+" to revoke all join tokens", func() bool { return len(c.tokenIDs()) == 0 })
	}

	// A login with fewer permissions cannot revoke a join token by logging out, and neither can another user.
	c.Submit(p.spec(sreAdmins, devEditors))
	c.check(second(c.loginAs(p, "ci", "sre").CreateToken(c.ctx(), &ztv1.CreateTokenRequest{Server: true})))
	c.check(second(c.loginAs(p, "ci", "dev").Logout(c.ctx(), &ztv1.LogoutRequest{})))
	c.check(second(c.loginAs(p, "anna", "sre").Logout(c.ctx(), &ztv1.LogoutRequest{})))
	if len(c.tokenIDs()) != 1 {
		t.Error("another login's logout revoked the token")
	}
}

// TestOnlyAdminsChangeTrust checks that an editor of the namespace mesh cannot change who administers the mesh
// or whom the mesh trusts, with any kind of request, but can change everything else.
func TestOnlyAdminsChangeTrust(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	p := newProvider(t)
	before := c.Submit(p.spec(devEditors)).Revision
	const blocked = `{users: {provider: corp, subjects: [mal]}, reason: r, until: "2099-01-01T00:00:00Z"}`
	cluster := document("IdentityProvider", "mesh", "pods", `{issuer: "https://k8s.example", audiences: [zt], jwks: {uri: "https://k8s.example/keys"}}`)
	current := strings.Replace(p.spec(sreAdmins), "adminLogins:", "kubernetes: [{name: east, provider: pods}], adminLogins:", 1) +
		cluster + document("Block", "mesh", "mal", blocked)
	c.Submit(current)
	users := &ztv1.BlockedUsers{Provider: "corp", Subjects: []string{"eve"}}
	ed := c.as(c.Servers[0], c.addAdmin("ed", "editor", "mesh"))
	c.check(second(ed.Block(c.ctx(), blockRequest("mesh", "eve", &ztv1.Block{Users: users}))))

	edit := func(from, to string) string {
		t.Helper()
		if !strings.ContainsAny(from, ":/[") {
			t.Fatalf("%q can also occur in the provider's random key; include the field's name", from)
		}
		if n := strings.Count(current, from); n != 1 {
			t.Fatalf("the spec contains %q %d times, want once", from, n)
		}
		return strings.Replace(current, from, to, 1)
	}
	withField := func(field string) string { return edit("adminLogins:", field+", adminLogins:") }
	denied := func(what string, err error) {
		t.Helper()
		if status.Code(err) != codes.PermissionDenied || !strings.Contains(err.Error(), "only the admin role") {
			t.Errorf("%s: %v %v", what, err, problemsOf(err))
		}
	}
	partner, err := identity.NewRoot("ally.example", identity.Signing{Now: time.Now, Log: func(identity.Issuance) error { return nil }})
	c.check(err)
	bundle := strings.ReplaceAll(string(identity.EncodeDER([][]byte{partner.Certificate().Raw})), "\n", `\n`)
	keys := func(p *provider) string { return strings.Split(p.spec(), "'")[1] }
	for what, spec := range map[string]string{
		"a login":              edit("[sre]", "[sre, dev]"),
		"a login's lifetime":   edit("lifetime: 1h", "lifetime: 24h"),
		"the provider's keys":  edit(keys(p), keys(newProvider(t))),
		"a claim's source":     edit("kind: list", "kind: list, path: [nickname]"),
		"the login client":     edit("loginClient: ztmesh", "loginClient: shop"),
		"the cluster's keys":   edit("k8s.example/keys", "evil.example/keys"),
		"an owned namespace":   edit("provider: pods", "provider: pods, owns: [shop]"),
		"the pods' namespaces": edit("provider: pods", "provider: pods, podsBelongTo: {evil: shop}"),
		"federation":           withField(`federation: [{trustDomain: ally.example, bundle: "` + bundle + `"}]`),
		"an alias":             withField("trustDomainAliases: [old.example]"),
		"SPIRE":                withField(`spire: {server: "spire.example:8081"}`),
		"the root rotation":    withField("rootRotation: manual"),
		"the collector":        withField("tracing: {collector: https://otel.example}"),
		"expired instances":    withField("returnWithin: 24h"),
		"the routing mode":     withField("routing: name"),
		"a shorter Block":      edit(`until: "2099`, `until: "2098`),
		"a narrower Block":     edit("[mal]", "[someone]"),
	} {
		for _, req := range []*ztv1.ApplyRequest{{}, {Merge: true}, {Shadow: true}, {DryRun: true}} {
			req.Files = applyRequest(spec).Files
			denied(what, second(ed.Apply(c.ctx(), req)))
		}
	}
	denied("deleting a Block", second(ed.Apply(c.ctx(), applyRequest(edit(document("Block", "mesh", "mal", blocked), "")))))
	denied("deleting everything", second(ed.Apply(c.ctx(), &ztv1.ApplyRequest{Empties: []string{"mesh"}})))
	denied("a rollback", second(ed.Rollback(c.ctx(), &ztv1.RollbackRequest{Revision: before})))
	denied("an unblock", second(ed.Unblock(c.ctx(), &ztv1.UnblockRequest{Namespace: "mesh", Name: "eve"})))
	denied("replacing a Block", second(ed.Block(c.ctx(), blockRequest("mesh", "eve", &ztv1.Block{Users: users, Until: until(time.Minute)}))))

	for what, spec := range map[string]string{
		"settings":           withField(`svidTTL: 1h, maxConnectionAge: 1h, virtualCIDR: 240.1.0.0/16, jwtTTL: 10m, decisions: {samplePercent: 5}, acceptExternal: [a/b], accessLog: errors`),
		"a cluster's domain": edit("provider: pods}", "provider: pods, domain: east.local}, {name: west, domain: west.local}"),
		"a claim for Grants": edit("kind: list}", "kind: list}, {name: tenant}"),
		"the order of lists": edit("[ztmesh, shop]", "[shop, ztmesh]"),
		"a Block's name":     edit("name: mal", "name: renamed"),
		"the same routing":   withField("routing: address"),
		"another provider":   current + strings.NewReplacer("pods", "customers", "k8s", "customers").Replace(cluster),
	} {
		if _, err := ed.Apply(c.ctx(), applyRequest(spec)); err != nil {
			t.Errorf("%s: %v %v", what, err, problemsOf(err))
		}
	}
	c.check(second(c.Admin().Unblock(c.ctx(), &ztv1.UnblockRequest{Namespace: "mesh", Name: "eve"})))
}

// TestNewAdminOnTheServer checks that an operator on the leader's host can replace a lost admin credential.
func TestNewAdminOnTheServer(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	dir := c.Servers[0].Dir
	c.check(os.WriteFile(dir+"/new-admin", nil, 0o600))
	c.Until("a new credential", func() bool {
		x, err := client.LoadContext(dir+".admin.yaml", "")
		return err == nil && strings.HasPrefix(x.Name, "recovered-")
	})
	recovered, err := client.Open(dir+".admin.yaml", "", client.Options{})
	c.check(err)
	defer recovered.Close()
	c.check(second(recovered.RemoveAdmin(c.ctx(), &ztv1.RemoveAdminRequest{Name: "admin"}))) // requires another permanent admin
}
