// Package policycmd implements the ztctl commands that write and check spec files: init, onboard, import, validate,
// lint, test and schema.
package policycmd

import (
	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
)

// runner adds this package's commands to the application as methods.
type runner struct{ *app.App }

// Commands returns the commands of the help group "Write policy". The schema command prints specSchema.
func Commands(shared *app.App, specSchema []byte) []*cobra.Command {
	a := runner{shared}
	return []*cobra.Command{a.newInit(), a.newOnboard(), a.newImport(), a.newValidate(), a.newLint(), a.newTest(), a.newSchema(specSchema)}
}
