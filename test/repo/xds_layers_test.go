package repo_test

import (
	"fmt"
	"go/ast"
	"go/importer"
	"go/parser"
	"go/token"
	"go/types"
	"io"
	"maps"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// xdsLayers lists the file prefixes of package xds, from the lowest layer to the highest. xds/doc.go describes them.
var xdsLayers = []string{"config_", "envoy_", "authz_", "telemetry_", "inbound_", "egress_", "outbound_", "gateway_"}

// xdsEntryPoints lists the files that have no prefix. They may use every layer, and no layer may use them.
var xdsEntryPoints = []string{"bootstrap.go", "build.go", "cost.go", "doc.go", "drain.go", "overlay.go", "overlay_calls.go", "runtime.go"}

// TestXDSLayers checks that every file of package xds belongs to a layer, and uses only that layer and lower ones.
func TestXDSLayers(t *testing.T) {
	names, err := filepath.Glob("xds/*.go")
	if err != nil {
		t.Fatal(err)
	}
	files := map[string]string{}
	for _, name := range names {
		if strings.HasSuffix(name, "_test.go") {
			continue
		}
		text, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		files[filepath.ToSlash(name)] = string(text)
	}
	for _, problem := range layerViolations(t, files, importerFor(t, "./xds")) {
		t.Error(problem)
	}
	for _, prefix := range xdsLayers {
		if !strings.Contains(files["xds/doc.go"], prefix) {
			t.Errorf("xds/doc.go does not describe the layer %s", prefix)
		}
	}
}

// TestXDSLayerViolations checks that each kind of violation is reported, and that valid code is accepted.
func TestXDSLayerViolations(t *testing.T) {
	for name, c := range map[string]struct {
		files map[string]string
		want  []string
	}{
		"the same layer and lower layers": {files: map[string]string{
			"config_a.go": "const a = b", "config_b.go": "const b = 1", "gateway_c.go": "const c = a", "build.go": "const d = c",
		}},
		"a constant of a higher layer": {
			files: map[string]string{"envoy_a.go": "const a = b + b", "authz_b.go": "const b = 1"},
			want:  []string{"envoy_a.go uses b from authz_b.go, which is in a higher layer (see xds/doc.go)"},
		},
		"a method that a higher layer adds to a lower layer's type": {
			files: map[string]string{"envoy_a.go": "type T struct{}; func f(t T) { t.m() }", "inbound_b.go": "func (T) m() {}"},
			want:  []string{"envoy_a.go uses m from inbound_b.go, which is in a higher layer (see xds/doc.go)"},
		},
		"a generic method": {
			files: map[string]string{"envoy_a.go": "type T[E any] []E; var _ = T[int].m", "inbound_b.go": "func (T[E]) m() {}"},
			want:  []string{"envoy_a.go uses m from inbound_b.go, which is in a higher layer (see xds/doc.go)"},
		},
		"an entry point": {
			files: map[string]string{"gateway_a.go": "var _ Prepared", "build.go": "type Prepared struct{}"},
			want:  []string{"gateway_a.go uses Prepared from build.go, which is in a higher layer (see xds/doc.go)"},
		},
		"an unknown prefix": {
			files: map[string]string{"util.go": "const a = 1"},
			want:  []string{"util.go belongs to no layer; start its name with one of the prefixes in xds/doc.go"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			for file, text := range c.files {
				c.files[file] = "package xds\n" + text
			}
			if diff := cmp.Diff(c.want, layerViolations(t, c.files, nil)); diff != "" {
				t.Errorf("violations (-want +got):\n%s", diff)
			}
		})
	}
}

// layerOf returns the position of a file's layer in xdsLayers, or -1 if the file belongs to no layer.
func layerOf(file string) int {
	name := path.Base(file)
	if slices.Contains(xdsEntryPoints, name) {
		return len(xdsLayers)
	}
	return slices.IndexFunc(xdsLayers, func(prefix string) bool { return strings.HasPrefix(name, prefix) })
}

// layerViolations type-checks a package, given the text of each file, and returns its sorted violations of the layers.
func layerViolations(t *testing.T, files map[string]string, imports types.Importer) []string {
	t.Helper()
	fset, problems := token.NewFileSet(), map[string]bool{}
	var parsed []*ast.File
	for name, text := range files {
		file, err := parser.ParseFile(fset, name, text, parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		parsed = append(parsed, file)
		if layerOf(name) < 0 {
			problems[name+" belongs to no layer; start its name with one of the prefixes in xds/doc.go"] = true
		}
	}
	info := &types.Info{Uses: map[*ast.Ident]types.Object{}}
	pkg, err := (&types.Config{Importer: imports}).Check("xds", fset, parsed, info)
	if err != nil {
		t.Fatal(err)
	}
	for use, object := range info.Uses {
		if object.Pkg() != pkg {
			continue
		}
		from, to := fset.File(use.Pos()).Name(), fset.File(object.Pos()).Name()
		if layer := layerOf(from); layer >= 0 && layerOf(to) > layer {
			problems[fmt.Sprintf("%s uses %s from %s, which is in a higher layer (see xds/doc.go)", from, use.Name, to)] = true
		}
	}
	return slices.Sorted(maps.Keys(problems))
}

// importerFor returns an importer that reads the compiled dependencies of a package from the build cache.
func importerFor(t *testing.T, dir string) types.Importer {
	t.Helper()
	list := exec.CommandContext(t.Context(), "go", "list", "-trimpath", "-export", "-deps", "-f", "{{.ImportPath}} {{.Export}}", dir)
	list.Env, list.Stderr = append(os.Environ(), "CGO_ENABLED=0", "GOOS=linux"), t.Output()
	out, err := list.Output()
	if err != nil {
		t.Fatalf("go list: %v", err)
	}
	exports := map[string]string{}
	for line := range strings.Lines(string(out)) {
		name, file, _ := strings.Cut(strings.TrimSpace(line), " ")
		exports[name] = file
	}
	return importer.ForCompiler(token.NewFileSet(), "gc", func(name string) (io.ReadCloser, error) { return os.Open(exports[name]) })
}
