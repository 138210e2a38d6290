package app

import (
	"errors"
	"fmt"
	"io/fs"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/manual"
)

// CurrentContext returns the context that --context names, or else the current context.
func (a *App) CurrentContext() (identity.Context, error) {
	path, err := a.Settings.ContextsFile()
	if err != nil {
		return identity.Context{}, err
	}
	x, err := client.LoadContext(path, a.Settings.Context)
	return x, a.explainContextError(path, err)
}

// explainContextError adds a hint to an error from loading a context from the file at path.
func (a *App) explainContextError(path string, err error) error {
	var none *client.NoContextError
	switch {
	case !errors.As(err, &none):
		return HintContextsError(path, err)
	case none.FileMissing && a.Settings.Config != "":
		return cli.WithHint(fmt.Errorf("no context: %s (from --config or %s) does not exist", path, EnvName("config")),
			"check the path, or run \"ztctl context import FILE\" to create a contexts file; "+
				"if you just started \"ztd --dev\", wait for it to write the file")
	case none.FileMissing || none.FileEmpty:
		return cli.WithHint(err, "run \"ztctl context import FILE\" with the file that \"ztd init\" wrote next to "+
			"its data directory, or log in with \"ztctl login SERVER --pin PIN\"")
	case none.Name != "":
		return cli.WithHint(err, "run \"ztctl context list\" to list your contexts")
	}
	return cli.WithHint(err, "run \"ztctl context use NAME\" to select a context")
}

// HintContextsError adds a hint to an error from reading a contexts file.
func HintContextsError(path string, err error) error {
	switch {
	case errors.Is(err, identity.ErrContextsMode):
		return cli.WithHint(err, "run \"chmod 600 %s\"; if other users could read the file, ask an admin for a new credential", path)
	case errors.Is(err, fs.ErrPermission):
		return cli.WithHint(err, "run this command as the file's owner, or ask an admin to create a "+
			"credential for you: ztctl admin add NAME --role ROLE --out FILE")
	}
	return err
}

// HintExpired adds a hint to an error about an expired credential. The hint explains how to get a new
// credential. Other errors are returned unchanged.
func (a *App) HintExpired(err error) error {
	var expired *client.ExpiredError
	switch {
	case !errors.As(err, &expired):
		return err
	case expired.Root:
		return cli.WithHint(err, "%s Then run \"ztctl context import FILE\" with the new credential. If the cluster already has a new root, "+
			"log in again with the new root's ID, or ask an admin to run \"ztctl admin add\"", ReplaceExpiredRoot)
	case expired.Login:
		return cli.WithHint(err, "to log in again, run: %s", a.ForSameCluster("ztctl", "login"))
	}
	return cli.WithHint(err, "ask an admin to create a new credential with \"ztctl admin add\", then run \"ztctl context import FILE\"")
}

// ReplaceExpiredRoot is the start of the hints for credentials whose root has expired.
var ReplaceExpiredRoot = "to replace an expired root, stop all servers and run \"ztd recover\" on one of them (" + manual.URL("docs/operations/ca.md") + ")."
