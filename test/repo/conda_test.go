package repo_test

import (
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// TestCondaInstallsInTurn checks that concurrent installations never run micromamba at the same time, even from
// different checkouts. The stand-in for micromamba fails if another copy of it is running.
func TestCondaInstallsInTurn(t *testing.T) {
	c := newCheckout(t)
	c.write("other/tools/conda.sh", readText(t, "tools/conda.sh"))
	c.write("micromamba", `#!/usr/bin/env bash
set -e
mkdir "$0.running"
sleep 0.1
echo "${@: -1}" >>"$0.installed"
rmdir "$0.running"
`)
	c.expect(`export MICROMAMBA=$PWD/micromamba XDG_CACHE_HOME=$PWD/cache
		tools/conda.sh env-a a & a=$!
		tools/conda.sh env-b b & b=$!
		(cd other; tools/conda.sh env-c c) & c=$!
		wait $a; wait $b; wait $c
		sort micromamba.installed | xargs`, "a b c")
}

func TestCondaFailuresNameThePackage(t *testing.T) {
	c := newCheckout(t)
	for program, want := range map[string]string{
		"./missing": "installing buf=1 requires micromamba",
		"false":     "could not install buf=1",
	} {
		script := "XDG_CACHE_HOME=$PWD/cache MICROMAMBA=" + program + " tools/conda.sh env buf=1"
		if _, stderr, err := c.try(script); err == nil || !strings.Contains(stderr, want) {
			t.Errorf("%s: got %v and %q, want a failure with %q", script, err, stderr, want)
		}
	}
}

// TestOnlyCondaScriptRunsMicromamba finds installations that would bypass the lock in tools/conda.sh.
func TestOnlyCondaScriptRunsMicromamba(t *testing.T) {
	installs := regexp.MustCompile(`(?im)^[^#\n]*micromamba[)}'"]* (create|install) -`)
	var got []string
	for _, pattern := range []string{"Makefile", "test/*.mk", ".ci/*", "tools/*.sh", "tools/*/*.sh"} {
		names, err := filepath.Glob(pattern)
		if err != nil {
			t.Fatal(err)
		}
		for _, name := range names {
			if installs.MatchString(readText(t, name)) {
				got = append(got, name)
			}
		}
	}
	if want := []string{"tools/conda.sh"}; !slices.Equal(got, want) {
		t.Errorf("the files %q run micromamba, want only %q; call that script instead", got, want)
	}
}
