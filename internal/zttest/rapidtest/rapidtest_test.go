package rapidtest_test

import (
	"os"
	"os/exec"
	"regexp"
	"testing"

	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
)

// TestReplay makes a copy of itself fail after the property has passed, as a coverage check does. It then runs the
// command that the failure printed.
func TestReplay(t *testing.T) {
	if os.Getenv("ZT_FAIL") != "" {
		var sum, cases uint64
		rapidtest.Check(t, func(t *rapid.T) { sum, cases = sum+rapid.Uint64().Draw(t, "n"), cases+1 })
		t.Fatalf("drew %d in %d cases", sum, cases)
	}
	fail := func(command string) (replay, sum, cases string) {
		t.Helper()
		out, _ := exec.Command("sh", "-c", "unset ZT_SEED ZT_TIER RAPID_SEED RAPID_CHECKS; "+command, os.Args[0]).CombinedOutput()
		m := regexp.MustCompile(`to replay: (.*)(?s:.*)drew (\d+) in (\d+) cases`).FindStringSubmatch(string(out))
		if m == nil {
			t.Fatalf("%s printed %q, want a failure with a replay command", command, out)
		}
		return m[1], m[2], m[3]
	}
	sums := map[string]string{}
	for _, tt := range []struct{ command, cases string }{
		{`ZT_FAIL=1 "$0" -test.run=TestReplay`, "25"},
		{`ZT_FAIL=1 ZT_SEED=0 ZT_TIER=full "$0" -test.run=TestReplay`, "100"},
		{`ZT_FAIL=1 "$0" -test.run=TestReplay -rapid.seed=9 -rapid.checks=30`, "30"},
	} {
		replay, sum, cases := fail(tt.command)
		if cases != tt.cases {
			t.Errorf("%s ran %s cases, want %s", tt.command, cases, tt.cases)
		}
		if _, again, _ := fail(replay + " -vet=off -ldflags=-w"); again != sum {
			t.Errorf("%s drew %s, want %s", replay, again, sum)
		}
		if other, ok := sums[sum]; ok {
			t.Errorf("%s drew the same cases as %s, want different ones", tt.command, other)
		}
		sums[sum] = tt.command
	}
}

func TestCheckUntil(t *testing.T) {
	seen := map[uint64]bool{}
	rapidtest.CheckUntil(t, func() bool { return len(seen) > 100 }, func(t *rapid.T) { seen[rapid.Uint64().Draw(t, "n")] = true })
	if len(seen) <= 100 {
		t.Errorf("CheckUntil drew %d different numbers, want more than one batch can have", len(seen))
	}
}
