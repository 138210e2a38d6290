//go:build system && linux

package intercept

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"golang.org/x/sys/unix"
)

func TestPodCheckLoaded(t *testing.T) {
	pod := newHost(true)
	var namespace string
	pod.as(0, func() { namespace = fmt.Sprintf("/proc/%d/task/%d/ns/net", os.Getpid(), unix.Gettid()) })
	rules := Pod{Sidecar: envoys, Outbound: 15006, Inbound: 15008, Open: 15020}
	expect := func(when string, loaded bool) {
		t.Helper()
		newer := rules
		newer.CallerSource = callerSource
		if err := newer.CheckLoaded(namespace); (err == nil) != loaded || err != nil && !strings.Contains(err.Error(), "are missing") {
			t.Errorf("%s: got %v", when, err)
		}
	}
	expect("in a new namespace", false)
	for _, damage := range []string{"flush ruleset", "flush chain inet ztmesh/pod calls", "flush chain inet ztmesh/pod guard"} {
		if err := rules.Load(namespace); err != nil {
			t.Fatal(err)
		}
		expect("with the rules of another version", true)
		pod.as(0, func() {
			if err := run(damage, "nft", "-f", "-"); err != nil {
				t.Error(err)
			}
		})
		expect("after "+damage, false)
	}
}
