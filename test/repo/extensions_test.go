package repo_test

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"maps"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
)

const (
	extensionsPage  = "docs/reference/envoy-extensions.md"
	extensionsTable = "test/repo/testdata/envoy-extensions.txt"
)

var (
	envoyImport = regexp.MustCompile(`^"github\.com/(?:envoyproxy/go-control-plane/((?:envoy|contrib)/.+)|cncf/xds/go/(.+))/v\d\w*"$`)
	envoyType   = regexp.MustCompile(`\b((?:envoy|xds)\.[a-z0-9_.]+)\.v\d\w*\.([A-Z]\w*)`)

	// corePackage matches the API packages that do not belong to an extension. Any other package counts as one.
	corePackage = regexp.MustCompile(`^(envoy\.(admin|(data|service|type)(\..+)?)|xds\.(core|type)|envoy\.config\.` +
		`(accesslog|bootstrap|cluster|common\.mutation_rules|core|endpoint|listener|metrics|overload|rbac|route))$`)
	// coreSelector matches the names in core packages that can select an extension: cluster types, load-balancing
	// policies, config sources, health checkers, statistics sinks, CONNECT termination, QUIC, and matcher inputs.
	coreSelector = regexp.MustCompile(`^(Cluster(_[A-Z_]+|_LbSubsetConfig)?|ApiConfigSource_[A-Z_]+|ConfigSource_(Ads|Path\w*)|` +
		`HealthCheck_\w+HealthCheck|\w+Sink|MetricsServiceConfig|\w+_ConnectConfig|QuicProtocolOptions|\w+MatchInput)$`)
	// formatCommand matches the commands of format strings that work without any configuration of their extension.
	formatCommand = regexp.MustCompile(`%(?:TYPED_)?(CEL|METADATA|XFCC)(?:_VALUE)?\(`)

	// unlogged matches the extensions that Envoy's log omits, or spells differently than its ratings do.
	unlogged = regexp.MustCompile(`^envoy\.(clusters\.(eds|original_dst|static|strict_dns)|io_socket\.user_space|` +
		`resource_monitors\.global_downstream_max_connections|upstreams\.(http\.(generic|http|tcp)|tcp\.generic))$`)
)

// TestEnvoyExtensions checks that the manual rates exactly the extensions that the product can configure. It reads the
// source instead of generated configurations, so that it also finds an extension that only a rare setting enables.
func TestEnvoyExtensions(t *testing.T) {
	known, listed, used := builtInExtensions(t), listedExtensions(t), usedExtensions(t)
	for _, name := range slices.Sorted(maps.Keys(used)) {
		switch use := used[name]; {
		case !known[name] && !unlogged.MatchString(name):
			t.Errorf("%s uses %s, but Envoy has no extension %s; add or correct the line %q in %s",
				use.file, use, name, use.String()+" EXTENSION", extensionsTable)
		case listed[name] == 0:
			t.Errorf("%s uses the extension %s, which the manual does not rate; look it up in Envoy's extensions_metadata.yaml, "+
				"and add it to the table in %s, or to the list below if it is stable and hardened", use.file, name, extensionsPage)
		}
	}
	for name, n := range listed {
		if _, ok := used[name]; !ok {
			t.Errorf("%s lists %s, which the product does not use; remove it", extensionsPage, name)
		} else if n > 1 {
			t.Errorf("%s lists %s %d times, want once", extensionsPage, name, n)
		}
	}
}

// builtInExtensions returns the names that Envoy logs when it starts. It then exits, because it has no configuration.
func builtInExtensions(t *testing.T) map[string]bool {
	t.Helper()
	binary, err := envoy.Find()
	if err != nil {
		t.Fatal(err)
	}
	log, err := exec.CommandContext(t.Context(), binary, "--disable-hot-restart", "--concurrency", "1", "--log-format", "%v").CombinedOutput()
	names := map[string]bool{}
	for _, m := range regexp.MustCompile(`(?m)^  envoy\.\S+: (.+)$`).FindAllSubmatch(log, -1) {
		for name := range strings.SplitSeq(string(m[1]), ", ") {
			names[name] = true
		}
	}
	if len(names) == 0 {
		t.Fatalf("starting Envoy logged no extensions: %v\n%s", err, log)
	}
	return names
}

// listedExtensions returns how often each extension occurs in the manual's table and in its list of hardened extensions.
func listedExtensions(t *testing.T) map[string]int {
	t.Helper()
	table, list, _ := strings.Cut(readText(t, extensionsPage), "\n## Stable and hardened extensions\n")
	listed := map[string]int{}
	rated := regexp.MustCompile(`^\| (stable \| (not hardened|unknown)|(alpha|alpha upstream|wip) \| ` +
		`(hardened|clients only|not hardened|unknown|no traffic)|not rated \| not rated) \| (internet|network|mesh|application|nobody) \| \w.+ \|$`)
	for _, m := range regexp.MustCompile("(?m)^\\| `(\\S+)` (.*)$").FindAllStringSubmatch(table, -1) {
		listed[m[1]]++
		if !rated.MatchString(m[2]) {
			t.Errorf("%s has the row %q, want a match for %s; a stable and hardened extension belongs in the list", extensionsPage, m[0], rated)
		}
	}
	for _, m := range regexp.MustCompile("`(envoy\\.\\S+)`").FindAllStringSubmatch(list, -1) {
		listed[m[1]]++
	}
	return listed
}

// An apiUse is a place where the product names a part of Envoy's API.
type apiUse struct{ pkg, name, file string }

func (u apiUse) String() string { return u.pkg + "." + u.name }

// usedExtensions returns one use of each extension. It also reports the gaps and the unused lines of extensionsTable.
func usedExtensions(t *testing.T) map[string]apiUse {
	t.Helper()
	table, byName := map[string][]string{}, map[string]bool{}
	for _, line := range readLines(t, extensionsTable) {
		if words := strings.Fields(line); !strings.HasPrefix(line, "#") {
			table[words[0]] = words[1:]
			if last := path.Ext(words[0]); last != strings.ToLower(last) {
				byName[strings.TrimSuffix(words[0], last)] = true
			}
		}
	}
	used, unused := map[string]apiUse{}, maps.Clone(table)
	for key, use := range apiUses(t) {
		if !byName[use.pkg] {
			key = use.pkg
		}
		names, ok := table[key]
		delete(unused, key)
		if !ok && byName[use.pkg] {
			t.Errorf("%s uses %s, which may select an extension; add the line %q or %q to %s", use.file, key, key+" EXTENSION", key+" -", extensionsTable)
		} else if !ok {
			names = []string{"envoy." + use.pkg}
		}
		for _, name := range names {
			used[name] = use
		}
	}
	for key := range unused {
		t.Errorf("%s has a line for %s, which the product does not use; remove it", extensionsTable, key)
	}
	delete(used, "-")
	return used
}

// apiUses returns the names in the product's code that may select an extension, by their keys in extensionsTable.
func apiUses(t *testing.T) map[string]apiUse {
	t.Helper()
	uses := map[string]apiUse{}
	err := filepath.WalkDir(".", func(file string, d fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case slices.Contains([]string{"cmd/ztbench", "docs", "internal/zttest", "test"}, filepath.ToSlash(file)):
			return fs.SkipDir
		case d.IsDir():
			return skipFolder(file)
		case !strings.HasSuffix(file, ".go") || strings.HasSuffix(file, "_test.go"):
			return nil
		}
		return scanEnvoyAPI(file, func(pkg, name string) {
			if !corePackage.MatchString(pkg) {
				name, _, _ = strings.Cut(name, "_") // nested types and constants belong to their message
			} else if !coreSelector.MatchString(name) {
				return
			}
			use := apiUse{strings.TrimPrefix(pkg, "envoy.extensions."), name, file}
			uses[use.String()] = use
		})
	})
	if err != nil {
		t.Fatal(err)
	}
	return uses
}

// scanEnvoyAPI calls found for each Go name, type URL, and format command with which a file refers to Envoy's API.
func scanEnvoyAPI(file string, found func(pkg, name string)) error {
	tree, err := parser.ParseFile(token.NewFileSet(), file, nil, parser.SkipObjectResolution)
	if err != nil {
		return err
	}
	imports := map[string]string{}
	for _, spec := range tree.Imports {
		if m := envoyImport.FindStringSubmatch(spec.Path.Value); m != nil {
			if spec.Name == nil || spec.Name.Name == "." {
				return fmt.Errorf("%s imports %s without a name, want an explicit name", file, spec.Path.Value)
			}
			imports[spec.Name.Name] = strings.ReplaceAll(m[1]+m[2], "/", ".")
		}
	}
	for n := range ast.Preorder(tree) {
		switch n := n.(type) {
		case *ast.SelectorExpr:
			if x, ok := n.X.(*ast.Ident); ok && imports[x.Name] != "" {
				found(imports[x.Name], n.Sel.Name)
			}
		case *ast.BasicLit:
			for _, m := range envoyType.FindAllStringSubmatch(n.Value, -1) {
				found(m[1], m[2])
			}
			for _, m := range formatCommand.FindAllStringSubmatch(n.Value, -1) {
				found("format", m[1])
			}
		}
	}
	return nil
}
