package repo_test

import (
	"encoding/xml"
	"go/build"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// TestArchitecture checks that the pages that trace the code match it. Every function in their tables must be declared
// in the listed file, and every package of the product must be on the architecture page or on the map that it names.
// TestControlPlaneMap checks the packages below controlplane.
func TestArchitecture(t *testing.T) {
	const architecture = "docs/development/architecture.md"
	read := func(name string) string {
		text, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		return string(text)
	}
	for _, page := range []string{architecture, "docs/development/extending.md"} {
		steps := regexp.MustCompile("\\| `([^`]+)` \\| `(\\w+)` \\|\n").FindAllStringSubmatch(read(page), -1)
		if len(steps) < 20 {
			t.Errorf("%s has only %d table rows with a file and a function, want at least 20", page, len(steps))
		}
		for _, step := range steps {
			if !regexp.MustCompile(`(?m)^func (\([^)]*\) )?` + step[2] + `\(`).MatchString(read(step[1])) {
				t.Errorf("%s lists the function %s in %s, but that file does not declare it", page, step[2], step[1])
			}
		}
	}
	text := read(architecture)
	if !strings.Contains(text, "](../../"+mapPage+")") {
		t.Errorf("%s does not link to %s", architecture, mapPage)
	}
	_, agentPackages, _ := strings.Cut(read("agent/doc.go"), "# Packages")
	for name := range table {
		switch top, below, _ := strings.Cut(name, "/"); {
		case top == "agent" && below != "":
			if !regexp.MustCompile(`(?m)^//\t(\S+, )?` + below + `[ ,]`).MatchString(agentPackages) {
				t.Errorf("the package %s is not described; add it to agent/doc.go", name)
			}
		case top == "." || top == "docs" || below != "" && slices.Contains([]string{"cmd", "controlplane", "deploy", "internal"}, top):
		case !strings.Contains(text, "`"+name+"`"):
			t.Errorf("the package %s is not described; add it to %s", name, architecture)
		}
	}
}

// TestArchitecturePicture compares the picture with the imports between the packages that it shows. A solid arrow must be
// an import, and a dashed arrow must not be one. Every import must follow from a path of solid arrows.
func TestArchitecturePicture(t *testing.T) {
	const file = "docs/development/architecture.svg"
	var picture struct {
		Boxes []struct {
			Package string `xml:"data-package,attr"`
		} `xml:"rect"`
		Arrows []struct {
			From  string `xml:"data-from,attr"`
			To    string `xml:"data-to,attr"`
			Class string `xml:"class,attr"`
		} `xml:"path"`
	}
	text, err := os.ReadFile(file)
	if err == nil {
		err = xml.Unmarshal(text, &picture)
	}
	if err != nil {
		t.Fatal(err)
	}
	imports := map[string][]string{}
	for _, box := range picture.Boxes {
		if box.Package == "" {
			continue
		}
		p, err := build.ImportDir(box.Package, 0)
		if err != nil {
			t.Fatalf("%s shows the package %s: %v", file, box.Package, err)
		}
		imports[box.Package] = p.Imports
	}
	if len(imports) < 5 {
		t.Fatalf("%s has only %d boxes with a data-package attribute, want at least 5", file, len(imports))
	}
	solid := map[string][]string{}
	for _, a := range picture.Arrows {
		switch dashed, imported := strings.Contains(a.Class, "wired"), slices.Contains(imports[a.From], module+"/"+a.To); {
		case a.From == "":
		case imports[a.From] == nil || imports[a.To] == nil:
			t.Errorf("%s has an arrow from %s to %s, but lacks a box for one of them", file, a.From, a.To)
		case dashed && imported:
			t.Errorf("%s imports %s, but %s has a dashed arrow", a.From, a.To, file)
		case !dashed && !imported:
			t.Errorf("%s does not import %s, but %s has a solid arrow", a.From, a.To, file)
		case !dashed:
			solid[a.From] = append(solid[a.From], a.To)
		}
	}
	var reaches func(from, to string) bool // terminates, because imports have no cycles
	reaches = func(from, to string) bool {
		return from == to || slices.ContainsFunc(solid[from], func(next string) bool { return reaches(next, to) })
	}
	for from, all := range imports {
		for to := range imports {
			if slices.Contains(all, module+"/"+to) && !reaches(from, to) {
				t.Errorf("%s imports %s, but %s has no path of solid arrows between them", from, to, file)
			}
		}
	}
}
