// Package observecmd implements the ztctl commands that show what the proxies are doing: check, status, top, ui,
// why, explain, denied, decisions and plaintext.
package observecmd

import (
	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
)

// runner adds this package's commands to the application as methods.
type runner struct{ *app.App }

// Commands returns the commands of the help group "Troubleshoot".
func Commands(shared *app.App) []*cobra.Command {
	a := runner{shared}
	return []*cobra.Command{a.newCheck(), a.newStatus(), a.newTop(), a.newUI(), a.newWhy(), a.newExplain(), a.newDenied(), a.newDecisions(), a.newPlaintext()}
}
