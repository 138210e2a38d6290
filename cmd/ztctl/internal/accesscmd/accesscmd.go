// Package accesscmd implements the ztctl commands with which people get access. The commands connect and access reach
// services through a gateway. The commands login, logout, context and admin manage credentials.
package accesscmd

import (
	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
)

// runner adds this package's commands to the application as methods.
type runner struct{ *app.App }

// GatewayCommands returns the commands of the help group "Reach services through a gateway".
func GatewayCommands(shared *app.App) []*cobra.Command {
	a := runner{shared}
	return []*cobra.Command{a.newConnect(), a.newAccess()}
}

// AuthCommands returns the commands of the help group "Authenticate".
func AuthCommands(shared *app.App) []*cobra.Command {
	a := runner{shared}
	return []*cobra.Command{a.newLogin(), a.newLogout(), a.newContext(), a.newAdmin()}
}
