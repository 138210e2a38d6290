package main

import (
	"context"
	"io"
	"os"
	"time"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity"
)

// app holds the process-level state that all commands share.
type app struct {
	in       io.Reader
	out, err io.Writer
	now      func() time.Time
	color    bool     // stdout is a terminal with color enabled
	progress bool     // stderr is a terminal, so progress lines can be redrawn
	args     []string // command-line arguments

	browse   func(url string) error // opens a browser; nil if there is no display
	screen   func() (int, int)      // returns the width and height of stdout; nil if stdout is not a terminal
	running  context.Context        // canceled when the command is interrupted or exits
	loggedIn identity.Context       // credentials from logging in with ZTCTL_TOKEN; empty until first needed

	parsed *spec.ParseCache // nil unless the command reads two versions of a spec

	settings     settingValues
	loadSettings func() error // populates settings; called after the flags are parsed
}

// newApp returns an app that uses the process's streams, terminal, clock and browser. Reads from stdin fail once ctx
// is done.
func newApp(ctx context.Context) *app {
	a := &app{in: cli.Input(ctx, os.Stdin), out: os.Stdout, err: os.Stderr, now: time.Now, browse: systemBrowser()}
	enableEscapes()
	a.color = isTerminal(os.Stdout) && os.Getenv("NO_COLOR") == ""
	a.progress = isTerminal(os.Stderr)
	a.screen = screenOf(os.Stdout)
	return a
}
