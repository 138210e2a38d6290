// Package version determines the ztmesh version that a program was built from. Every ztmesh program reports
// this version.
package version

import (
	"runtime/debug"
	"slices"
	"strings"
)

const module = "github.com/ztmesh/ztmesh"

// Unknown is the version of a build that has no version information, such as a test or a build outside the
// Git repository.
const Unknown = "0.1.0-dev"

// untaggedPrefix replaces "v0.0.0-" in the pseudo-version of a commit that no version tag precedes. Released
// packages have versions that start with 0.1.0~git, so package managers would treat 0.0.0 as a downgrade.
// tools/version.sh derives the same version for the artifacts that the Makefile builds.
const untaggedPrefix = "0.1.0-git"

// linked is the version set at link time:
//
//	go build -ldflags "-X github.com/ztmesh/ztmesh/internal/version.linked=1.2.3" ./cmd/...
var linked string

// Of returns the version of this build. The argument is the program's own version variable. The
// function returns the first of these values that is available:
//   - the argument, unless it still has the value Unknown
//   - the version that the linker set for all programs
//   - the module version or commit that Go recorded in the binary
func Of(set string) string {
	if set != Unknown && set != "" {
		return set
	}
	if linked != "" {
		return linked
	}
	info, _ := debug.ReadBuildInfo()
	return recorded(info)
}

// The recorded function returns the ztmesh version from Go's build information. It searches the dependencies
// as well as the main module, because other programs can embed a ztmesh server. It returns Unknown if info is
// nil or contains no ztmesh version.
func recorded(info *debug.BuildInfo) string {
	if info == nil {
		return Unknown
	}
	for _, m := range slices.Concat([]*debug.Module{&info.Main}, info.Deps) {
		if m.Path != module {
			continue
		}
		if m.Replace != nil {
			m = m.Replace
		}
		if commit, ok := strings.CutPrefix(m.Version, "v0.0.0-"); ok {
			return untaggedPrefix + commit
		}
		if m.Version != "" && m.Version != "(devel)" {
			return strings.TrimPrefix(m.Version, "v")
		}
	}
	return Unknown
}
