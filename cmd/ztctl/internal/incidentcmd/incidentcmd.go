// Package incidentcmd implements the ztctl commands for responding to an incident: block, unblock, session,
// deregister and log.
package incidentcmd

import (
	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
)

// runner adds this package's commands to the application as methods.
type runner struct{ *app.App }

// Commands returns the commands of the help group "Respond to incidents".
func Commands(shared *app.App) []*cobra.Command {
	a := runner{shared}
	return []*cobra.Command{a.newBlock(), a.newUnblock(), a.newSession(), a.newDeregister(), a.newLog()}
}
