// Package rolloutcmd implements the ztctl commands that preview, commit, inspect and undo changes to the stored spec:
// plan, apply, get, history, receipt, rollback, shadow and promote.
package rolloutcmd

import (
	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
)

// runner adds this package's commands to the application as methods.
type runner struct{ *app.App }

// Commands returns the commands of the help group "Roll out".
func Commands(shared *app.App) []*cobra.Command {
	a := runner{shared}
	return []*cobra.Command{a.newPlan(), a.newApply(), a.newGet(), a.newHistory(), a.newReceipt(), a.newRollback(), a.newShadow(), a.newPromote()}
}
