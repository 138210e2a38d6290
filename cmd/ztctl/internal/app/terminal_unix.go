//go:build unix

package app

import (
	"io"
	"os"

	"golang.org/x/sys/unix"
	"golang.org/x/term"
)

// enableEscapes does nothing, because Unix terminals always interpret escape sequences.
func enableEscapes() {}

// OpenTerminal opens the controlling terminal for prompting the user. It returns nil if the session is not
// interactive, as in scripts, pipelines and background jobs. To detect an interactive session, it normally
// checks whether stdin is a terminal. A command that reads its input from stdin sets stdinTaken, and
// OpenTerminal then checks stderr instead.
func OpenTerminal(stdinTaken bool) *os.File {
	stream := os.Stdin
	if stdinTaken {
		stream = os.Stderr
	}
	if !term.IsTerminal(int(stream.Fd())) {
		return nil
	}
	terminal, err := os.OpenFile("/dev/tty", os.O_RDWR, 0)
	if err != nil {
		return nil
	}
	if foreground, err := unix.IoctlGetInt(int(terminal.Fd()), unix.TIOCGPGRP); err != nil || foreground != unix.Getpgrp() {
		terminal.Close()
		return nil
	}
	return terminal
}

// ReadWriter returns the input and the output of a terminal that OpenTerminal returned.
func ReadWriter(terminal *os.File) io.ReadWriter { return terminal }
