package app

import (
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// StaleFlag adds the --stale flag, which lets any server respond to a read without contacting the leader.
func StaleFlag(cmd *cobra.Command, stale *bool) {
	cmd.Flags().BoolVar(stale, "stale", false, "let any server respond from its local state, which may be out of date; does not require a quorum")
}

// PrintStaleness prints how out of date the result of a stale read may be. The line appears above the table.
func (a *App) PrintStaleness(s *ztv1.Staleness) { a.writeStaleness(a.Out, s) }

// PrintDocumentStaleness is like PrintStaleness, but for commands that print documents. For JSON and YAML
// output it writes to stderr, so that stdout remains parsable.
func (a *App) PrintDocumentStaleness(s *ztv1.Staleness) {
	if a.Settings.Output == "table" {
		a.writeStaleness(a.Out, s)
	} else {
		a.writeStaleness(a.Err, s)
	}
}

func (a *App) writeStaleness(w io.Writer, s *ztv1.Staleness) {
	if s == nil {
		return
	}
	heard := "has not heard from a leader since it started"
	if s.Age != nil {
		heard = "last heard from a leader " + s.Age.AsDuration().Round(time.Millisecond).String() + " ago"
	}
	fmt.Fprintf(w, "stale: revision %d from server %s, which %s\n", s.Revision, Printable(s.Server), heard)
}
