package main

import (
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/incidentcmd"
	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// peopleWorld has logged-in people whose names collide.
type peopleWorld struct {
	*edgeWorld
	operator *laptop
	config   string            // the operator's contexts file
	cookies  map[string]string // by account
}

const oddSubject = "idp|it's:a/b"

func newPeopleWorld(t *testing.T, servers mesh.Config) *peopleWorld {
	with := func(name string, claims map[string]any) demoidp.User {
		u := edgetest.User(name, "staff")
		u.Claims = claims
		return u
	}
	users := []demoidp.User{
		with("mallory", map[string]any{"preferred_username": "id-anna", "email": "anna@corp.example", "email_verified": false}),
		with("oscar", map[string]any{"preferred_username": "id-absent", "email": "chief@corp.example", "email_verified": false}),
		with("tina", map[string]any{"email": "team@corp.example"}),
		with("tom", map[string]any{"email": "team@corp.example", "sub": oddSubject}),
	}
	users[3].Subject = oddSubject
	e := newEdgeWorld(t, edgetest.Config{Mesh: servers, Documents: dbaGrant(""), Provider: demoidp.Config{Users: users}})
	w := &peopleWorld{e, e.laptop("operator"), e.Contexts(e.Servers...), map[string]string{}}
	for _, name := range []string{"anna", "mallory", "oscar", "tina", "tom"} {
		b := w.Network.Browser()
		w.Visit(b, name, edgetest.WikiURL)
		w.cookies[name] = edgetest.Cookie(b, edgetest.WikiURL)
	}
	return w
}

func (w *peopleWorld) run(line string, code int, texts ...string) string {
	w.t.Helper()
	return w.operator.run(line+" --config "+w.config, code, texts...)
}

// followHint runs a command that must be refused, and then the suggested command that contains a text.
func (w *peopleWorld) followHint(line, text string) {
	w.t.Helper()
	p := w.operator.start(nil, strings.Fields(line+" --config "+w.config)...)
	p.expect(app.ExitError, "nothing was changed")
	hint := regexp.MustCompile(regexp.QuoteMeta(text) + `.*, run: (.*)`).FindStringSubmatch(p.log.String())
	if hint == nil {
		w.t.Fatalf("%s printed %s, want a command for %q", line, &p.log, text)
	}
	sh := exec.CommandContext(w.t.Context(), "sh", "-c", hint[1])
	sh.Env = p.Env
	if out, err := sh.CombinedOutput(); err != nil {
		w.t.Fatalf("%s failed: %v: %s", hint[1], err, out)
	}
}

// wantOut waits until exactly the given accounts have no access.
func (w *peopleWorld) wantOut(accounts ...string) {
	w.t.Helper()
	w.Until("the accounts without access are ["+strings.Join(accounts, " ")+"]", func() bool {
		for name, cookie := range w.cookies {
			if in := w.Get(edgetest.WikiURL, "Cookie", cookie).Status == http.StatusOK; in == slices.Contains(accounts, name) {
				return false
			}
		}
		return true
	})
}

func (w *peopleWorld) wantBlocks(want int) {
	w.t.Helper()
	if out := w.run("get blocks", app.ExitOK); strings.Count(out, "by ztctl block") != want {
		w.t.Fatalf("get blocks printed %s, want %d Blocks", out, want)
	}
}

func TestBlockPeople(t *testing.T) {
	t.Parallel()
	w := newPeopleWorld(t, mesh.Config{})
	w.checkForms()
	w.checkRefusals()
	w.checkUnknown()
	w.checkRoles()
	w.checkSessionEnd()
}

func (w *peopleWorld) checkForms() {
	w.laptop("anna").run("access request wiki/dba --reason r"+w.firstFlags(), app.ExitOK)
	for _, form := range []string{"corp:id-anna", "corp/id-anna", "id-anna", "user:corp/id-anna", "corp:ANNA@corp.example", "anna@corp.example"} {
		w.run("block --reason r --dry-run --user "+form, app.ExitOK, "user corp:id-anna may call nothing", "2 logins match corp:id-anna (anna@corp.example)", "corp:id-mallory")
	}
	for _, form := range []string{"corp:id-anna (anna@corp.example)", " corp:id-anna "} {
		w.operator.start(nil, "block", "--reason", "r", "--dry-run", "--user", form, "--config", w.config).expect(app.ExitOK, "user corp:id-anna may call nothing")
	}
	w.run("block --reason r --dry-run"+strings.Repeat(" --user corp:other", incidentcmd.MaxListedPeople)+" --user anna@corp.example", app.ExitOK, "2 logins match corp:id-anna")
	w.wantBlocks(0)
	w.run("block --reason r --user corp:anna@corp.example", app.ExitOK, "2 logins match", "--subject corp:anna@corp.example")
	w.wantOut("anna")
	w.run("can edge/public --user corp/id-anna https://wiki.corp.example/", app.ExitDenied, "block")
	type blockedUser struct {
		Subject string
		Known   bool
		Logins  int
	}
	out := decodeOutput[struct{ Block struct{ Users []blockedUser } }](w.t, w.run("block --reason again --for 1h --user corp/id-anna -o json", app.ExitOK))
	if u := out.Block.Users; len(u) != 1 || u[0].Subject != "id-anna" || u[0].Logins != 2 || !u[0].Known {
		w.t.Errorf("block -o json reports the users %+v, want id-anna with 2 logins", u)
	}
	w.wantBlocks(1)
	w.run("unblock --user id-anna", app.ExitOK, "was removed")
	w.wantOut()

	both := " --user anna@corp.example --user corp:id-anna --user " + oddSubject
	w.run("block --reason r"+both, app.ExitOK, "1 login matches corp:"+oddSubject)
	w.wantOut("anna", "tom")
	const withBearer = " --user corp:anna@corp.example --subject corp:anna@corp.example"
	w.run("block --reason r"+withBearer, app.ExitOK, "user corp:anna@corp.example and user corp:id-anna may call nothing")
	w.run("unblock"+withBearer, app.ExitOK, "was: user corp:anna@corp.example and user corp:id-anna")
	w.run("block --reason r --name kept --user corp:id-anna", app.ExitOK)
	w.run("unblock"+both, app.ExitOK, "the Block mesh/kept still applies")
	w.wantOut("anna")
	w.run("unblock --user corp:id-anna", app.ExitError, "does not exist", "mesh/kept")
	w.run("unblock mesh/kept", app.ExitOK)
}

func (w *peopleWorld) checkRefusals() {
	w.run("block --reason r --user corp:anna", app.ExitError, "the user name of corp:id-anna")
	w.run("block --reason r --user corp:chief@corp.example", app.ExitError, "the unverified email address of corp:id-oscar")
	w.run("block --reason r --user corp:id-anna --user team@corp.example", app.ExitError, "is ambiguous", "corp:id-tina", "corp:"+oddSubject)
	w.run("block --reason r --user crop:id-anna", app.ExitError, "crop does not exist", "IdentityProviders: corp")
	w.run("block --reason r --user nobody", app.ExitError, "PROVIDER:SUBJECT")
	w.wantBlocks(0)

	w.followHint("block --reason r --user=corp:team@corp.example", "if you mean corp:"+oddSubject)
	w.wantOut("tom")
	w.run("unblock --user corp/"+oddSubject, app.ExitOK)
	w.followHint("block --reason r --user corp:id-absent", "somebody else's subject")
	w.wantOut()
	w.run("unblock --user corp:id-absent", app.ExitOK, "user corp:id-absent")
}

func (w *peopleWorld) checkUnknown() {
	const bob = " --user corp:bob@corp.example"
	w.run("block --reason r"+bob, app.ExitOK, "0 logins match", "may stop nobody", "looks like an email address")

	// The ineffective Block neither makes the address a known subject nor is in the way.
	w.Visit(w.Network.Browser(), "bob", edgetest.WikiURL)
	w.run("block --reason r"+bob, app.ExitOK, "1 login matches corp:id-bob")
	w.run("unblock"+bob, app.ExitOK, "was: user corp:id-bob", "still applies: user corp:bob@corp.example")
	w.run("unblock"+bob, app.ExitOK, "was: user corp:bob@corp.example")
	w.wantBlocks(0)
}

func (w *peopleWorld) checkRoles() {
	editor := filepath.Join(w.t.TempDir(), "eve.yaml")
	w.run("admin add eve --role editor --namespaces wiki --out "+editor, app.ExitOK)
	p := w.operator.start(nil, strings.Fields("block --reason r --service wiki/wiki --dry-run --user corp:anna@corp.example --config "+editor)...)
	if out := p.expect(app.ExitOK, "your role may not list them: edge/public", "NOT BLOCKED") + p.log.String(); strings.Contains(out, "id-mallory") {
		w.t.Errorf("block by an editor printed %s, want only the subjects of the namespace's access requests", out)
	}
}

func (w *peopleWorld) checkSessionEnd() {
	w.run("session end chief@corp.example", app.ExitError, "the unverified email address of corp:id-oscar")
	w.run("session list chief@corp.example", app.ExitOK, "corp:id-oscar")
	w.run("session end --subject corp:id-absent", app.ExitOK, "no listed login matches")
	w.run("session end id-tina -n wiki", app.ExitError, "namespace wiki has no EdgeGateway", "leaves out the logins at edge/public")
	w.run("session end id-tina -n wiki --gateway edge/public", app.ExitError, "-n wiki does not include gateway edge/public")
	w.run("session list -n wiki --gateway edge/public", app.ExitOK, "-n wiki has no effect on edge/public", "id-tina")
	if out := w.run("session list -n wiki", app.ExitOK, "leaves out the logins at edge/public"); strings.Contains(out, "id-") {
		w.t.Errorf("session list -n wiki printed %s, want no logins", out)
	}
	w.run("session list -n edge --limit 1", app.ExitOK, "id-bob", "more logins match")
	list := exec.CommandContext(w.t.Context(), "ztctl", "session", "list", "--config", w.config)
	list.Env = append(list.Environ(), "ZTCTL_NAMESPACE=wiki")
	if out, err := list.CombinedOutput(); err != nil || !strings.Contains(string(out), "id-anna") {
		w.t.Errorf("session list with a default namespace: got %v and %s, want all logins", err, out)
	}
	w.wantOut()

	w.followHint("session end team@corp.example -n edge", "if you mean corp:"+oddSubject)
	w.run("session end tina", app.ExitOK, "ended 1 login", "is only the user name")
	w.wantOut("tina", "tom")
	resp, err := w.Admin().EndSessions(w.t.Context(), &ztv1.EndSessionsRequest{User: "id-anna", DryRun: true})
	if err != nil || len(resp.Sessions) != 2 {
		w.t.Errorf("EndSessions for a subject that is also a user name: got %v, %v; want only the subject's 2 logins", resp, err)
	}
	w.run("session end corp/id-anna", app.ExitOK, "ended 2 logins", "streams between workloads stay open")
	w.wantOut("anna", "tina", "tom")
	w.run("block --reason r --user corp:anna@corp.example", app.ExitOK, "0 logins match corp:id-anna (anna@corp.example)")
}

// TestBlockPeopleWithoutLogins stops the server that keeps the logins, in a cluster that is too old to replicate them.
func TestBlockPeopleWithoutLogins(t *testing.T) {
	t.Parallel()
	w := newPeopleWorld(t, mesh.Config{Format: 6, Tune: func(cfg *controlplane.Config) {
		mesh.ExpectJoins(cfg)
		cfg.Format = 6
	}})
	w.Join("")
	w.Join("")
	w.config = w.Contexts(w.Servers...)
	const anna, tina = " --no-wait --user anna@corp.example", " --no-wait --user id-tina"
	w.run("block --reason r"+anna, app.ExitOK, "1 login matches")
	w.run("block --reason r"+tina, app.ExitOK, "1 login matches")
	w.Servers[0].Stop()
	w.Leader()

	w.run("block --reason r --no-wait --subject corp:id-oscar", app.ExitOK, "user corp:id-oscar may call nothing", "some logins were not checked", "unreachable servers")
	w.run("block --reason r --no-wait --user corp:id-oscar", app.ExitUnconfirmed, "may have missed")
	w.run("session end --no-wait anna@corp.example", app.ExitUnconfirmed, "may have missed", "--subject")
	w.run("block --reason longer --for 2h"+anna, app.ExitOK, "user corp:id-anna may call nothing", "have blocked before")
	w.wantBlocks(3)
	w.run("unblock"+anna, app.ExitOK, "was: user corp:id-anna")
	w.run("unblock"+tina, app.ExitOK, "was: user corp:id-tina")
	w.wantBlocks(1)
	w.Servers[0].Start()
	w.wantOut("oscar")
}

// TestPeopleAfterLostServer stops the server that has issued the logins, and restarts another one.
func TestPeopleAfterLostServer(t *testing.T) {
	t.Parallel()
	w := newPeopleWorld(t, mesh.Config{Tune: mesh.ExpectJoins})
	w.Join("")
	w.Join("")
	w.Until("the new servers have copied the logins", func() bool {
		return !slices.ContainsFunc(w.Servers[1:], func(s *mesh.Server) bool {
			copied, _ := filepath.Glob(filepath.Join(s.Dir, "sessions/copied/*"))
			return len(copied) < 2
		})
	})
	w.Servers[0].Stop()
	w.Servers[1].Stop()
	w.Servers[1].Start()
	w.Leader()
	w.config = w.Contexts(w.Servers[1])
	w.Until("the two servers reach each other", func() bool {
		return !slices.ContainsFunc(w.Servers[1:], func(s *mesh.Server) bool {
			list, _ := s.Admin().ListSessions(t.Context(), &ztv1.ListSessionsRequest{})
			return !list.GetReplicated()
		})
	})
	w.run("session list", app.ExitOK, "id-anna", "id-tina")
	w.run("block --reason r --no-wait --user anna@corp.example", app.ExitOK, "1 login matches corp:id-anna")
	w.run("session end --no-wait tina", app.ExitOK, "ended 1 login")
	w.run("session end --no-wait corp:nobody@corp.example", app.ExitUnconfirmed, "may have missed")
	w.run("block --reason r --no-wait --user corp:nobody@corp.example", app.ExitUnconfirmed, "may have missed")
	w.Servers[0].Start()
	w.wantOut("anna", "tina")

	// The copies are encrypted, and a restored cluster has none.
	files, _ := filepath.Glob(filepath.Join(w.Servers[2].Dir, "sessions", strings.Repeat("?", 20)))
	if len(files) < 3 || slices.ContainsFunc(files, func(f string) bool { return strings.Contains(string(must(os.ReadFile(f))), "corp.example") }) {
		t.Errorf("the files %v are too few, or one of them shows an email address", files)
	}
	backup := filepath.Join(t.TempDir(), "backup")
	w.run("backup "+backup, app.ExitOK)
	w.config = w.Contexts(w.Restore(backup, w.Servers[1].Keys()))
	if out := w.run("session list", app.ExitOK); strings.Contains(out, "id-") {
		t.Errorf("the restored cluster lists logins: %s", out)
	}
}
