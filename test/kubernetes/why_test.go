//go:build kubernetes

package kubernetes_test

import (
	"fmt"
	"regexp"
	"strings"
	"testing"
)

// agree makes a call from a pod in testdata/store.yaml, and checks that "ztctl why" describes it truthfully. A call
// that works must have no problem, and a call that fails must have one. The call has the syntax of "app call".
func agree(t *testing.T, from, c string) {
	t.Helper()
	var caller string
	if app, isDeployment := strings.CutPrefix(from, "deploy/"); isDeployment {
		_, caller = podOf(t, app)
	} else {
		caller = addressOf(t, from)
	}
	words := strings.Fields(c)
	why := fmt.Sprintf("ztctl why -n store %s '%s %s'", caller, words[0], words[1])
	if len(words) > 2 {
		why += " --header host=" + words[2]
	}
	until(t, "ztctl why agrees with the call", func() error {
		outcome, _ := try(call(from, c))
		report, _ := try(why + " && echo exit 0 || echo exit $?")
		want := "exit 3"
		if regexp.MustCompile(`^(200|hello)`).MatchString(outcome) {
			want = "exit 0"
		}
		if !strings.HasSuffix(strings.TrimSpace(report), want) {
			return fmt.Errorf("%s from %s: %s\nwant %s from %s, got:\n%s", c, from, outcome, want, why, report)
		}
		return nil
	})
}
