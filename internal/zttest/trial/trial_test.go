package trial

import (
	"runtime/debug"
	"testing"
)

func TestReplay(t *testing.T) {
	info := &debug.BuildInfo{Path: "example.com/crash.test", Settings: []debug.BuildSetting{
		{Key: "-race", Value: "true"}, {Key: "-tags", Value: "system"}, {Key: "CGO_ENABLED", Value: "1"}, {Key: "GOOS", Value: "linux"},
	}}
	environment := []string{"ZT_TIER=full", "ZT_SEED=7", "ZT_CYCLES=20", "ZT_MINUTES=", "ZT_TOKEN=secret", "HOME=/home/a"}
	got := replay("TestCrash/leader", 7, info, environment, []string{"-test.v=true", "-rapid.checks=5"})
	want := "ZT_SEED=7 ZT_CYCLES=20 ZT_TIER=full CGO_ENABLED=1 go test -trimpath -count=1 -timeout=0 -race=true -tags=system " +
		"-run='^TestCrash$' example.com/crash -rapid.checks=5"
	if got != want {
		t.Errorf("the command is\n%s\nwant\n%s", got, want)
	}
}

func TestLength(t *testing.T) {
	for _, tt := range []struct {
		tier, rounds string
		want         int
	}{{"", "", 1}, {"short", "", 1}, {"full", "", 4}, {"full", "9", 9}} {
		t.Setenv("ZT_TIER", tt.tier)
		t.Setenv("ZT_ROUNDS", tt.rounds)
		if got := Length(t, "ZT_ROUNDS", 1, 4); got != tt.want {
			t.Errorf("Length with the tier %q and the variable %q is %d, want %d", tt.tier, tt.rounds, got, tt.want)
		}
	}
}
