package main

import (
	"context"
	"io"
	"time"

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
