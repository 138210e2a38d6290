package findings

import (
	"flag"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/doctable"
)

var update = flag.Bool("update", false, "rewrite the table of rules in the manual")

// TestGeneratedTables checks that the manual's table of audit rules is current.
func TestGeneratedTables(t *testing.T) {
	rows := [][]string{{"Rule", "Severity", "Input", "Finding", "NIST clauses"}}
	for _, r := range Rules() {
		input := "cluster"
		if r.needs == sourceSpec {
			input = "spec"
		}
		var clauses []string
		for _, reference := range r.References {
			clauses = append(clauses, strings.SplitN(reference, " ", 4)[3]) // without the publication
		}
		rows = append(rows, []string{"`" + r.ID + "`", string(r.Severity), input, r.Title + ".", strings.Join(clauses, ", ")})
	}
	doctable.Check(t, "../../docs/reference/audit-rules.md", "Rules", rows, *update)
}
