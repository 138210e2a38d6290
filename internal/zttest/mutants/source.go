package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"go/ast"
	"go/importer"
	"go/parser"
	"go/token"
	"go/types"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
)

const module = "github.com/ztmesh/ztmesh/"

// mutatedFile selects the functions to mutate in one file. If both lists are empty, it selects all functions. A method
// is listed as Type.method.
type mutatedFile struct {
	name         string
	only, except []string
}

// selects reports whether the function is mutated.
func (f mutatedFile) selects(function string) bool {
	return (f.only == nil || slices.Contains(f.only, function)) && !slices.Contains(f.except, function)
}

// mutatedFiles returns the files that compile a spec to Envoy's configuration.
func mutatedFiles() map[string][]mutatedFile {
	return map[string][]mutatedFile{
		"controlplane/compile": {{name: "compile.go"}, {name: "outbound.go"}, {name: "rules.go"}},
		"xds": {
			{name: "authz_block.go"},
			{name: "authz_connection_gate.go", except: []string{"Inbound.gateStandIn", "builder.addGate", "builder.withGateEntries"}},
			{name: "authz_denial_response.go", only: []string{"explainDenial"}},
			{name: "authz_jwt.go", except: []string{
				"LoggedClaim", "Provider.subjectFormat", "builder.issuerInput", "builder.subjectFilters",
				"loggedPayloads",
			}},
			{name: "authz_malformed_requests.go"},
			{name: "authz_rbac_conditions.go"},
			{name: "authz_rbac_http.go"},
			{name: "authz_rbac_paths.go", except: []string{
				"exceptSegments", "lowering.atOrBelow", "lowering.exceptPredicates", "lowering.excepted",
			}},
			{name: "authz_rbac_tcp.go"},
			{name: "authz_rbac_tree.go", except: []string{
				"Rule.oversized", "builder.sharedMalformedChecks", "encodedMatch", "lowering.callers",
				"lowering.encodedPathsOf", "lowering.oversizedRules", "lowering.pathsOf",
			}},
			{name: "config_canonical.go", except: []string{
				"Destination.equal", "Gateway.canonical", "GatewayIngress.canonical", "KubernetesCall.equal",
				"SiteRule.canonical", "byService", "canonicalGatewayAccess", "compareClusters", "equalApartFromPorts", "equalConfigs",
				"equalDestinations", "equalEach", "equalKubernetes", "equalStrings", "isCanonical", "sameSlice",
			}},
			{name: "config_names.go", only: []string{"GateKey", "GateKeys", "domainPrefix", "namespacesPrefix", "payloadKey"}},
			{name: "config_validate_rules.go", only: []string{"metadataExpr", "parseCEL", "useNormalized", "wholeNumber"}},
			{name: "egress_rbac.go", except: []string{"builder.ifAccepted", "builder.keepEgress", "builder.keepExternalHosts"}},
			{name: "envoy_filters.go", only: []string{
				"builder.addExtension", "builder.extensionByECDS", "builder.filterConfig", "builder.httpFilterByECDS",
				"builder.networkFilterByECDS", "denyAllNetwork", "filterChain",
			}},
			{name: "envoy_health_check_outlier_detection.go", only: []string{"builder.healthFilter", "healthResponder"}},
			{name: "envoy_listener.go", only: []string{"newListener"}},
			{name: "envoy_matcher.go", except: []string{
				"builder.eachAction", "builder.flattenBelow", "builder.withinDepth", "depthOf", "eachBranch",
			}},
			{name: "envoy_routes.go", only: []string{"everyPath"}},
			{name: "inbound_listener.go", except: []string{
				"builder.closeUnused", "builder.inboundTCPFilters", "builder.servePerConnection",
			}},
			{name: "inbound_nonmesh.go", only: []string{"builder.addTLSInspector", "builder.plaintextChain"}},
			{name: "inbound_nonmesh_exceptions.go", only: []string{
				"Inbound.blockedForAll", "Plaintext.conditions", "builder.exceptionMatcher",
				"builder.exceptionPolicies", "builder.exceptions", "builder.plaintextBlocks",
				"sourcePrincipals",
			}},
			{name: "runtime.go", only: []string{"Runtime"}},
		},
	}
}

// source is one package, parsed and type-checked.
type source struct {
	dir     string
	fset    *token.FileSet
	files   map[string]*ast.File
	content map[string][]byte
	info    *types.Info
	pkg     *types.Package
}

// read parses and type-checks the package in a directory of the module.
func read(root, dir string) (*source, error) {
	var listed struct{ GoFiles []string }
	exports := map[string]string{}
	out, err := run(root, "go", "list", "-export", "-deps", "-json=ImportPath,Export,GoFiles", "./"+dir)
	if err != nil {
		return nil, err
	}
	for d := json.NewDecoder(bytes.NewReader(out)); ; {
		var p struct {
			ImportPath, Export string
			GoFiles            []string
		}
		if err := d.Decode(&p); errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			return nil, err
		}
		exports[p.ImportPath] = p.Export
		if p.ImportPath == module+dir {
			listed.GoFiles = p.GoFiles
		}
	}
	s := &source{
		dir: dir, fset: token.NewFileSet(), files: map[string]*ast.File{}, content: map[string][]byte{},
		info: &types.Info{Types: map[ast.Expr]types.TypeAndValue{}, Uses: map[*ast.Ident]types.Object{}},
	}
	var all []*ast.File
	for _, name := range listed.GoFiles {
		path := filepath.Join(root, dir, name)
		text, err := os.ReadFile(path)
		if err != nil {
			return nil, err
		}
		f, err := parser.ParseFile(s.fset, path, text, parser.SkipObjectResolution)
		if err != nil {
			return nil, err
		}
		all = append(all, f)
		s.files[name], s.content[name] = f, text
	}
	open := func(path string) (io.ReadCloser, error) { return os.Open(exports[path]) }
	s.pkg, err = (&types.Config{Importer: importer.ForCompiler(s.fset, "gc", open)}).Check(module+dir, s.fset, all, s.info)
	return s, err
}

// text returns the source of a node.
func (s *source) text(file string, n ast.Node) string {
	return string(s.content[file][s.offset(n.Pos()):s.offset(n.End())])
}

func (s *source) offset(p token.Pos) int { return s.fset.Position(p).Offset }

// insertion is text to insert into a file. Insertions may nest, but don't overlap otherwise.
type insertion struct {
	at, from, to int // the insertion offset, and the start and end offsets of the wrapped node
	open         bool
	order        int
	text         string
}

// write returns the file's content with all insertions applied.
func write(content []byte, list []insertion) []byte {
	slices.SortStableFunc(list, func(a, b insertion) int {
		switch {
		case a.at != b.at:
			return a.at - b.at
		case a.open != b.open && a.open: // closing insertions come before opening ones
			return 1
		case a.open != b.open:
			return -1
		case a.open && a.to != b.to: // the outer node opens first
			return b.to - a.to
		case !a.open && a.from != b.from: // the outer node closes last
			return b.from - a.from
		case a.open:
			return a.order - b.order
		default:
			return b.order - a.order
		}
	})
	var out []byte
	last := 0
	for _, i := range list {
		out = append(append(out, content[last:i.at]...), i.text...)
		last = i.at
	}
	return append(out, content[last:]...)
}

// run returns the output of a command.
func run(dir, name string, args ...string) ([]byte, error) {
	var stderr bytes.Buffer
	c := exec.Command(name, args...)
	c.Dir, c.Stderr = dir, &stderr
	out, err := c.Output()
	if err != nil {
		return nil, fmt.Errorf("%s %v: %w\n%s", name, args, err, stderr.Bytes())
	}
	return out, nil
}
