// Package doctable keeps the generated tables in the manual's written pages current.
package doctable

import (
	"os"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

const (
	startMarker = "<!-- generated -->\n"
	endMarker   = "<!-- end generated -->\n"
	// The packages run one at a time, because two of them rewrite the same page.
	updateCommand = "go test -p 1 ./test/repo ./agent/internal/metrics ./controlplane/findings -run TestGeneratedTables -update"
)

// Check fails the test unless the first generated table below a heading has the given rows. The first row holds the
// column names. If update is true, Check rewrites the table instead.
func Check(t *testing.T, page, heading string, rows [][]string, update bool) {
	t.Helper()
	text, err := os.ReadFile(page)
	if err != nil {
		t.Fatal(err)
	}
	_, section, _ := strings.Cut(string(text), "# "+heading+"\n")
	introduction, rest, _ := strings.Cut(section, startMarker)
	got, _, found := strings.Cut(rest, endMarker)
	if !found || strings.Contains(introduction, "\n#") {
		t.Fatalf("%s has no markers for a generated table below the heading %q", page, heading)
	}
	if want := markdown(rows); update {
		updated := string(text[:len(text)-len(rest)]) + want + rest[len(got):]
		if err := os.WriteFile(page, []byte(updated), 0o644); err != nil {
			t.Fatal(err)
		}
	} else if diff := cmp.Diff(got, want); diff != "" {
		t.Errorf("the table below %q in %s is out of date; run %q (-page +generated):\n%s", heading, page, updateCommand, diff)
	}
}

// markdown returns a table between blank lines, which separate it from the markers.
func markdown(rows [][]string) string {
	var b strings.Builder
	for i, row := range rows {
		b.WriteString("\n|")
		for _, cell := range row {
			b.WriteString(" " + strings.ReplaceAll(cell, "|", `\|`) + " |")
		}
		if i == 0 {
			b.WriteString("\n|" + strings.Repeat("---|", len(row)))
		}
	}
	return b.String() + "\n\n"
}

// MetricColumns names the columns of the rows that Metric returns.
func MetricColumns() []string { return []string{"Metric", "Type", "Description"} }

// Metric returns the table row of a metric. Quoted text in the help, such as a label's value, becomes inline code.
func Metric(name string, labels []string, kind, help string) []string {
	if len(labels) > 0 {
		name += "{" + strings.Join(labels, ",") + "}"
	}
	return []string{"`" + name + "`", kind, strings.ReplaceAll(help, `"`, "`")}
}
