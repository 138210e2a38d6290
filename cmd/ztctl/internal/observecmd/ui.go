package observecmd

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"os"
	"path/filepath"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/console"
	"github.com/ztmesh/ztmesh/internal/version"
)

// uiOptions are the flags of `ztctl ui`.
type uiOptions struct {
	listen    string
	noBrowser bool
	assets    string
	config    string // set only by the --config flag, never by the environment
}

func (a runner) newUI() *cobra.Command {
	var o uiOptions
	cmd := &cobra.Command{
		Use:   "ui",
		Short: "Open the web console",
		Long: `ui serves the web console on this machine and opens it in your browser. The
console shows a map of the mesh with its live traffic, denied requests and their
fixes, recent changes, audit findings and the state of the cluster. It runs
until you press Ctrl-C.

The console is read-only. It calls the servers with your credential, so it shows
only the data that your role can read.

The console listens only on a loopback address. The printed address contains a
random token, and anyone on this machine who has the token can read what you
can. To use the console from another machine, forward its port with SSH.`,
		Example: `  ztctl ui
  ztctl ui --context staging
  ztctl ui --no-browser --listen 127.0.0.1:9000
  ssh -t -L 7480:127.0.0.1:7480 bastion ztctl ui --listen 127.0.0.1:7480`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if cmd.Flags().Changed("config") {
				o.config = a.Settings.Config
			}
			return a.ui(cmd.Context(), o)
		},
	}
	f := cmd.Flags()
	f.StringVar(&o.listen, "listen", "", "loopback `ADDRESS` to listen on, as HOST:PORT (default: a random port on 127.0.0.1)")
	f.BoolVar(&o.noBrowser, "no-browser", false, "print the address without opening a browser")
	f.StringVar(&o.assets, "assets", "", "serve the console's files from this `DIR`, for work on the console itself")
	f.Lookup("assets").Hidden = true
	return cmd
}

func (a runner) ui(ctx context.Context, o uiOptions) error {
	listener, err := console.Listen(o.listen)
	if errors.Is(err, console.ErrNotLoopback) {
		return cli.WithHint(fmt.Errorf("--listen %w", err), "to use the console from another machine, keep it on a loopback address and "+
			"forward the port with \"ssh -L 7480:127.0.0.1:7480 HOST ztctl ui --listen 127.0.0.1:7480\"")
	} else if err != nil {
		return cli.WithHint(fmt.Errorf("--listen %w", err), "specify a free port, as in --listen 127.0.0.1:9000, or omit the flag")
	}
	defer listener.Close()
	server, err := a.newConsole(o)
	if err != nil {
		return err
	}
	defer server.Close()
	address := server.URL(listener.Addr())
	result := struct {
		URL     string `json:"url"`
		Address string `json:"address"`
		Token   string `json:"token"`
	}{address, listener.Addr().String(), server.Token()}
	if err := a.Print(result, func() error {
		_, err := fmt.Fprintln(a.Out, address)
		return err
	}); err != nil {
		return err
	}
	if a.Browse != nil && !o.noBrowser {
		remove, err := a.openPrivately(address)
		defer remove()
		if err != nil {
			a.Note("cannot open a browser: %v", err)
		}
	}
	a.Note("the console is running at the address above; press Ctrl-C to stop it")
	return server.Serve(ctx, listener)
}

// newConsole returns a console for the selected context.
func (a runner) newConsole(o uiOptions) (*console.Server, error) {
	first, err := a.Connect()
	if err != nil {
		return nil, err
	}
	// The console and the commands that it shows must stay with this cluster, even if the user switches to
	// another context in the meantime.
	var flags []string
	if a.Settings.Token == "" || a.Settings.Context != "" {
		a.Settings.Context = first.Context().Name
		flags = append(flags, "--context", a.Settings.Context)
	}
	if o.config != "" {
		flags = append(flags, "--config", app.RealPath(o.config))
	}
	var assets fs.FS
	if o.assets != "" {
		assets = os.DirFS(o.assets)
	}
	return console.New(first, console.Config{
		Reconnect: a.Connect,
		Hints:     cli.Hints, Flags: flags, Timeout: a.Settings.RequestTimeout, Version: version.Of(""), Assets: assets,
	}), nil
}

// openPrivately opens a URL in the browser without putting the URL on a command line, which other users of this
// machine could read. The browser instead opens a private file that redirects to the URL. The returned function
// removes that file.
// A sandboxed browser, such as a Snap package, may be unable to read the file. Its user must open the printed URL.
func (a runner) openPrivately(address string) (remove func(), err error) {
	dir, err := os.MkdirTemp("", "ztctl-ui-")
	if err != nil {
		return func() {}, err
	}
	remove = func() { os.RemoveAll(dir) }
	path := filepath.Join(dir, "open.html")
	if err := os.WriteFile(path, console.Redirect(address), 0o600); err != nil {
		return remove, err
	}
	return remove, a.Browse((&url.URL{Scheme: "file", Path: path}).String())
}
