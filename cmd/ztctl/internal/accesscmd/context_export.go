package accesscmd

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/shell"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/disk/privatefile"
)

func (a runner) newContextExport() *cobra.Command {
	var force bool
	cmd := &cobra.Command{
		Use: "export DIRECTORY", Short: "Write a credential to PEM files for curl and other REST clients", Args: cobra.ExactArgs(1),
		Long: `export writes the credential of the current context, or of the context that
--context names, to three files in DIRECTORY: admin.crt, admin.key and
roots.pem. Only you can read the files (mode 0600). export creates DIRECTORY if
necessary, and contacts no server.

The files are not renewed. Other ztctl commands renew the context itself, so
export it again after a renewal, a login or a root rotation. export replaces
its earlier files for the same private key. To replace other files, pass
--force.`,
		Example: "  ztctl context export api",
		RunE:    func(_ *cobra.Command, args []string) error { return a.exportContext(args[0], force) },
	}
	cmd.Flags().BoolVar(&force, "force", false, "replace existing files that do not belong to this credential")
	return cmd
}

// exportOutput is the JSON and YAML result of an export. The certificate, key and roots are file names.
type exportOutput struct {
	Certificate string   `json:"certificate"`
	Key         string   `json:"key"`
	Roots       string   `json:"roots"`
	Servers     []string `json:"servers"`
}

func (a runner) exportContext(dir string, force bool) error {
	if dir == "" || dir == "-" {
		return cli.WithHint(errors.New("export writes three files, so it needs a directory"), "run \"ztctl context export api\"")
	}
	x, err := a.CurrentContext()
	if err != nil {
		return err
	}
	if err := a.checkCredential(x); err != nil {
		return err
	}
	out := exportOutput{filepath.Join(dir, "admin.crt"), filepath.Join(dir, "admin.key"), filepath.Join(dir, "roots.pem"), x.Servers}
	if !force {
		if err := out.checkReplaceable(x.Key); err != nil {
			return err
		}
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	for _, f := range [][2]string{{out.Key, string(x.Key)}, {out.Certificate, x.Certificate}, {out.Roots, x.Roots}} {
		if err := privatefile.Write(f[0], []byte(f[1])); err != nil {
			return cli.WithHint(fmt.Errorf("cannot write %s: %w", f[0], err), "choose a directory that you can write to")
		}
	}
	return a.Print(out, func() error {
		a.Note("context %q was exported to %s; to call the REST API, run:", x.Name, app.Printable(dir))
		_, err := fmt.Fprintln(a.Out, shell.Join("curl", "--cacert", out.Roots, "--cert", out.Certificate, "--key", out.Key, "https://"+x.Servers[0]+"/v1alpha1/info"))
		return err
	})
}

// checkReplaceable returns an error if one of the files exists, unless an earlier export of the same key wrote them.
func (o exportOutput) checkReplaceable(key identity.ContextKey) error {
	if info, err := os.Stat(o.Key); err == nil && info.Size() == int64(len(key)) {
		if old, err := os.ReadFile(o.Key); err == nil && bytes.Equal(old, []byte(key)) {
			return nil
		}
	}
	for _, name := range []string{o.Key, o.Certificate, o.Roots} {
		if _, err := os.Lstat(name); err == nil {
			return cli.WithHint(fmt.Errorf("%s exists and does not belong to this credential", name), "choose another directory, or pass --force to replace the files")
		} else if !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return nil
}
