package main

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/rogpeppe/go-internal/txtar"
)

func TestUnreachable(t *testing.T) {
	archive, err := txtar.ParseFile("testdata/module.txtar")
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	if err := txtar.Write(archive, dir); err != nil {
		t.Fatal(err)
	}
	want := []string{
		"internal/lib.Gone is reachable or no longer exists; remove it from the exceptions",
		"internal/lib.Run is reachable or no longer exists; remove it from the exceptions",
	}
	for _, f := range archive.Files {
		for i, line := range strings.Split(string(f.Data), "\n") {
			if strings.HasSuffix(line, "// unreachable") {
				want = append(want, fmt.Sprintf("%s:%d", f.Name, i+1))
			}
		}
	}
	problems, err := check(dir, map[string]string{"internal/lib.Excepted": "needed", "internal/lib.Run": "stale", "internal/lib.Gone": "stale"})
	if err != nil {
		t.Fatal(err)
	}
	var got []string
	for _, p := range problems {
		parts := strings.Split(p, ":") // the file, the line, the column and the message
		got = append(got, strings.Join(parts[:min(2, len(parts))], ":"))
	}
	slices.Sort(got)
	slices.Sort(want)
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("problems (-want +got):\n%s\nall problems:\n%s", diff, strings.Join(problems, "\n"))
	}
}
