package version

import (
	"runtime/debug"
	"testing"
)

func TestOf(t *testing.T) {
	if got := Of("1.2.3"); got != "1.2.3" {
		t.Errorf("set by the linker: %s", got)
	}
	if got := Of(Unknown); got != Unknown {
		t.Errorf("a test: %s", got)
	}
}

func TestRecorded(t *testing.T) {
	ours := func(version string) *debug.Module { return &debug.Module{Path: module, Version: version} }
	other := debug.Module{Path: "shop.example/platform", Version: "v7.0.0"}
	tests := []struct {
		name string
		info *debug.BuildInfo
		want string
	}{
		{"nothing recorded", nil, Unknown},
		{"installed by version", &debug.BuildInfo{Main: *ours("v1.2.3")}, "1.2.3"},
		{"a commit", &debug.BuildInfo{Main: *ours("v0.0.0-20261201120000-0123456789ab+dirty")}, "0.1.0-git20261201120000-0123456789ab+dirty"},
		{"without a repository", &debug.BuildInfo{Main: *ours("(devel)")}, Unknown},
		{"embedded", &debug.BuildInfo{Main: other, Deps: []*debug.Module{{Path: "a.example", Version: "v3.0.0"}, ours("v1.2.3")}}, "1.2.3"},
		{"embedded from a fork", &debug.BuildInfo{Main: other, Deps: []*debug.Module{{
			Path: module, Version: "v1.2.3", Replace: &debug.Module{Path: "shop.example/ztmesh", Version: "v1.2.4"},
		}}}, "1.2.4"},
		{"embedded from a folder", &debug.BuildInfo{Main: other, Deps: []*debug.Module{{
			Path: module, Version: "v1.2.3", Replace: &debug.Module{Path: "../ztmesh"},
		}}}, Unknown},
	}
	for _, test := range tests {
		if got := recorded(test.info); got != test.want {
			t.Errorf("%s: %s, not %s", test.name, got, test.want)
		}
	}
}
