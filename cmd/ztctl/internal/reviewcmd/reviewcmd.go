// Package reviewcmd implements the ztctl commands that review the access that a spec allows: can, who-can, what-can,
// audit, suggest and unused.
package reviewcmd

import (
	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
)

// runner adds this package's commands to the application as methods.
type runner struct{ *app.App }

// Commands returns the commands of the help group "Review access".
func Commands(shared *app.App) []*cobra.Command {
	a := runner{shared}
	return []*cobra.Command{a.newCan(), a.newWhoCan(), a.newWhatCan(), a.newAudit(), a.newSuggest(), a.newUnused()}
}
