// Package app holds what all ztctl commands share: the settings, the cluster client, errors and exit codes, output,
// prompts and spec loading. It defines no command. Code that only one command package uses belongs in that package.
package app

import (
	"context"
	"io"
	"os"
	"time"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity"
)

// App holds the process-level state that all commands share.
type App struct {
	In       io.Reader
	Out, Err io.Writer
	Now      func() time.Time
	Color    bool     // stdout is a terminal with color enabled
	Progress bool     // stderr is a terminal, so progress lines can be redrawn
	Args     []string // command-line arguments

	Browse   func(url string) error // opens a browser; nil if there is no display
	Screen   func() (int, int)      // returns the width and height of stdout; nil if stdout is not a terminal
	Running  context.Context        // canceled when the command is interrupted or exits
	loggedIn identity.Context       // credentials from logging in with ZTCTL_TOKEN; empty until first needed

	// CheckNames implements NameWarnings. It is nil if no warnings are due.
	CheckNames func(ctx context.Context, failure error) []string
	Connected  bool // the command has used the servers
	Streaming  bool // the command runs until it is interrupted, so the warnings about names come first

	Parsed *spec.ParseCache // nil unless the command reads two versions of a spec

	Settings     Settings
	LoadSettings func() error // populates Settings; called after the flags are parsed
}

// New returns an App that uses the process's streams, terminal, clock and browser. Reads from stdin fail once ctx
// is done.
func New(ctx context.Context) *App {
	a := &App{In: cli.Input(ctx, os.Stdin), Out: os.Stdout, Err: os.Stderr, Now: time.Now, Browse: systemBrowser()}
	enableEscapes()
	a.Color = isTerminal(os.Stdout) && os.Getenv("NO_COLOR") == ""
	a.Progress = isTerminal(os.Stderr)
	a.Screen = screenOf(os.Stdout)
	return a
}
