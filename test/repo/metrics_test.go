package repo_test

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"io/fs"
	"maps"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/doctable"
)

// TestGeneratedTables checks that the manual's tables of the servers' metrics are current. It reads the source, because
// no single server has every metric. TestMetricsDocumented in package controlplane compares the tables with a server.
func TestGeneratedTables(t *testing.T) {
	metrics := declaredMetrics(t, "controlplane", "store", "xds")
	for _, section := range []struct {
		heading  string
		prefixes []string // a metric belongs to the first section that matches
	}{
		{"Traffic metrics", []string{"traffic_requests", "traffic_request_duration", "traffic_connections", "traffic_bytes"}},
		{"Services and workloads", []string{"traffic_info", "api_service", "api_certificate", "api_expiring", "api_gateway_certificate"}},
		{"Cluster and storage", []string{"controlplane", "store"}},
		{"API and logins", []string{"api", "refusals", "logins"}},
		{"Proxy connections", []string{"serve"}},
		{"Traffic reports and records", []string{"decisions", "records", "meter"}},
		{"External systems", []string{"kubernetes", "federation", "spire"}},
	} {
		rows := [][]string{doctable.MetricColumns()}
		for _, name := range slices.Sorted(maps.Keys(metrics)) {
			if slices.ContainsFunc(section.prefixes, func(p string) bool { return strings.HasPrefix(name, "zt_"+p+"_") || name == "zt_"+p }) {
				rows = append(rows, metrics[name])
				delete(metrics, name)
			}
		}
		doctable.Check(t, "docs/reference/metrics.md", section.heading, rows, *update)
	}
	for name := range metrics {
		t.Errorf("the metric %s belongs to no section of the manual; add its prefix to this test", name)
	}
}

// declaredMetrics returns a table row for each metric that the packages below the given directories declare.
func declaredMetrics(t *testing.T, dirs ...string) map[string][]string {
	t.Helper()
	metrics := map[string][]string{}
	visit := func(name string, d fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case d.IsDir():
			return skipFolder(name)
		case !strings.HasSuffix(name, ".go") || strings.HasSuffix(name, "_test.go"):
			return nil
		}
		file, err := parser.ParseFile(token.NewFileSet(), name, nil, parser.SkipObjectResolution)
		if err != nil {
			return err
		}
		assigned := map[string]ast.Expr{} // the latest value of each variable
		ast.Inspect(file, func(n ast.Node) bool {
			switch n := n.(type) {
			case *ast.AssignStmt:
				assigned[types.ExprString(n.Lhs[0])] = n.Rhs[0]
			case *ast.CallExpr:
				if metric, row := metricOf(n, assigned); row != nil {
					metrics[metric] = row
				}
			}
			return true
		})
		return nil
	}
	for _, dir := range dirs {
		if err := filepath.WalkDir(dir, visit); err != nil {
			t.Fatal(err)
		}
	}
	return metrics
}

// metricOf returns the name and the table row of the metric that a call declares, if any. Such a call has a name, a help
// text and optional labels as consecutive arguments, or starts with the client library's options.
func metricOf(call *ast.CallExpr, assigned map[string]ast.Expr) (string, []string) {
	args := call.Args
	if len(args) > 0 {
		if options := fieldsOf(args[0]); options["Name"] != nil {
			args = slices.Concat([]ast.Expr{options["Name"], options["Help"]}, args[1:], []ast.Expr{options["ConstLabels"]})
		}
	}
	at := slices.IndexFunc(args, func(e ast.Expr) bool { return strings.HasPrefix(constantString(e), "zt_") })
	if at < 0 || at+1 == len(args) || !strings.HasSuffix(constantString(args[at+1]), ".") {
		return "", nil
	}
	var labels []string
	for _, e := range args[at+2:] {
		if variable, ok := e.(*ast.Ident); ok {
			e = assigned[variable.Name]
		}
		labels = append(labels, stringsOf(e)...)
	}
	kind := "gauge"
	for _, other := range []string{"counter", "histogram"} {
		if strings.Contains(strings.ToLower(types.ExprString(call.Fun)), other) {
			kind = other
		}
	}
	slices.Sort(labels)
	name := constantString(args[at])
	return name, doctable.Metric(name, labels, kind, constantString(args[at+1]))
}

// fieldsOf returns the values of a struct literal, by field name.
func fieldsOf(e ast.Expr) map[string]ast.Expr {
	fields := map[string]ast.Expr{}
	if literal, ok := e.(*ast.CompositeLit); ok {
		for _, element := range literal.Elts {
			if field, ok := element.(*ast.KeyValueExpr); ok {
				fields[types.ExprString(field.Key)] = field.Value
			}
		}
	}
	return fields
}

// stringsOf returns a string literal, the elements of a slice literal, or the keys of a map literal.
func stringsOf(e ast.Expr) (out []string) {
	switch e := e.(type) {
	case *ast.CompositeLit:
		for _, element := range e.Elts {
			out = append(out, stringsOf(element)...)
		}
	case *ast.KeyValueExpr:
		return stringsOf(e.Key)
	case *ast.BasicLit:
		return []string{constantString(e)}
	}
	return out
}

// constantString returns the value of a string literal or of a concatenation of literals, and otherwise "".
func constantString(e ast.Expr) string {
	switch e := e.(type) {
	case *ast.BasicLit:
		text, _ := strconv.Unquote(e.Value) // a number yields ""
		return text
	case *ast.BinaryExpr:
		return constantString(e.X) + constantString(e.Y)
	}
	return ""
}
