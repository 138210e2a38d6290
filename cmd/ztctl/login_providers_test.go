package main

import (
	"bytes"
	"net/http"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

// remoteBrowser collects the messages of a login without a display, and opens the URL that ztctl prints.
type remoteBrowser struct {
	t        *testing.T
	messages bytes.Buffer
}

var printedLoginURL = regexp.MustCompile(`in a browser: (\S+)`)

func (b *remoteBrowser) Write(message []byte) (int, error) {
	if m := printedLoginURL.FindSubmatch(message); m != nil {
		if resp, err := http.Get(string(m[1])); err != nil {
			b.t.Error(err)
		} else {
			resp.Body.Close()
		}
	}
	return b.messages.Write(message)
}

// TestLoginProviders logs in without a display at providers that behave like Google and Entra ID.
func TestLoginProviders(t *testing.T) {
	t.Setenv("XDG_CACHE_HOME", t.TempDir())
	m, p := mesh.New(t, mesh.Config{}), newLoginProvider(t)
	config, admin := filepath.Join(t.TempDir(), "contexts.yaml"), m.Contexts(m.Servers...)
	run := func(config, in string, args ...string) (code int, output string) {
		var out bytes.Buffer
		browser := &remoteBrowser{t: t}
		a := &app{in: strings.NewReader(in), out: &out, err: browser, now: time.Now}
		code = a.main(t.Context(), append(args, "--config", config), nil)
		return code, out.String() + browser.messages.String()
	}
	login := func(want int, text, in string, flags ...string) string {
		t.Helper()
		code, output := run(config, in, append([]string{"login", m.Servers[0].Addresses().Admin, "--pin", identity.PinOf(m.Roots()[0]).String()}, flags...)...)
		if code != want || !strings.Contains(output, text) {
			t.Fatalf("ztctl login %v: exit code %d, want %d and %q\n%s", flags, code, want, text, output)
		}
		return output
	}

	m.Apply(strings.Replace(p.spec(), "loginClientSecret: public, ", "", 1))
	login(exitError, "set loginClientSecret", "", "--browser")
	m.Apply(p.spec())
	if output := login(exitOK, "has the role admin", ""); !strings.Contains(output, "Invalid client type.") || !strings.Contains(output, "ssh -L") {
		t.Errorf("the fallback to the browser is not explained:\n%s", output)
	}
	if output := login(exitOK, "has the role admin", "", "--browser"); strings.Contains(output, "Invalid client type.") {
		t.Errorf("--browser tried the device flow:\n%s", output)
	}
	login(exitError, "ztctl login --browser", "", "--device")
	login(exitError, "cannot be combined", "", "--device", "--browser")

	m.Apply(strings.Replace(p.spec(), "audiences:", "subjectClaim: oid, claims: [{name: groups, kind: list}], audiences:", 1) +
		"  - {users: {provider: corp, claims: {groups: [sre]}}, role: admin}\n")
	if code, output := run(config, "", "admin", "list"); code == exitOK {
		t.Errorf("a login that is identified by sub has survived the change:\n%s", output)
	}
	// The overage comes first, because the log keeps only the first reason of similar rejections.
	overage := p.sign(map[string]any{"sub": "x", "oid": "6f1c2a9e-0000-4000-8000-000000000001", "_claim_names": map[string]any{"groups": "src1"}})
	login(exitError, "group overage", overage, "--token-file", "-")
	m.Until("the log of rejected calls names the overage", func() bool {
		_, output := run(admin, "", "log", "refusals", "-o", "json")
		return strings.Contains(output, "(overage); use application roles")
	})
	login(exitError, "rejected the login", p.sign(map[string]any{"sub": "anna"}), "--token-file", "-")
	login(exitError, "rejected the login", p.sign(map[string]any{"sub": "anna", "oid": "eve"}), "--token-file", "-")

	login(exitOK, "has the role admin", p.sign(map[string]any{"sub": "pairwise", "oid": "anna"}), "--token-file", "-")
	if code, output := run(config, "", "admin", "list"); code != exitOK || !strings.Contains(output, "corp/anna") {
		t.Errorf("the login is not listed under its oid:\n%s", output)
	}
	counted := regexp.MustCompile(`[1-9] logins? match(es)? corp:anna\n`) // the earlier logins may not have been removed yet
	if code, output := run(admin, "", "block", "--user", "corp/anna", "--reason", "test"); code != exitOK || !counted.MatchString(output) {
		t.Fatalf("ztctl block: exit code %d, want 0 and the number of logins\n%s", code, output)
	}
	if code, output := run(config, "", "admin", "list"); code == exitOK {
		t.Errorf("a blocked user's login still works:\n%s", output)
	}
}
