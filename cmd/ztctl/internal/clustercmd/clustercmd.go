// Package clustercmd implements the ztctl commands that operate a cluster: members, backup, ca, key, bundle, budget,
// bootstrap, token and credential.
package clustercmd

import (
	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
)

// runner adds this package's commands to the application as methods.
type runner struct{ *app.App }

// Commands returns the commands of the help group "Operate".
func Commands(shared *app.App) []*cobra.Command {
	a := runner{shared}
	return []*cobra.Command{a.newMembers(), a.newBackup(), a.newCA(), a.newKey(), a.newBundle(), a.newBudget(), a.newBootstrap(), a.newToken(), a.newCredential()}
}
