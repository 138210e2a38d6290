package main

import (
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
)

// TestCreateTokenAsksAgainWithTheSameKey checks that a retry cannot create a second join token.
func TestSessionEndSparesNamesakesWithAnOlderServer(t *testing.T) {
	for _, test := range []struct {
		args, ended string
		code        int
	}{{"corp:id-anna", "1", app.ExitOK}, {"corp:id-anna --dry-run", "", app.ExitOK}, {"corp:anna", "", app.ExitError}, {"corp:id-mallory", "2", app.ExitOK}} {
		f := &flaky{}
		code, stdout, stderr := runFlaky(t, f, strings.Fields("session end --provider corp --subject "+test.args)...)
		if ended := strings.Join(f.ended, " "); code != test.code || ended != test.ended || strings.Contains(stdout, "2 logins") {
			t.Errorf("session end --subject %s exited with %d and ended %q, want %d and %q\n%s%s", test.args, code, ended, test.code, test.ended, stdout, stderr)
		}
	}
}
