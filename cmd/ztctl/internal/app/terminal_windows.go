package app

import (
	"io"
	"os"

	"golang.org/x/sys/windows"
	"golang.org/x/term"
)

// enableEscapes asks the console to interpret the escape sequences for colors and progress lines.
func enableEscapes() {
	for _, stream := range []*os.File{os.Stdout, os.Stderr} {
		var mode uint32
		if console := windows.Handle(stream.Fd()); windows.GetConsoleMode(console, &mode) == nil {
			_ = windows.SetConsoleMode(console, mode|windows.ENABLE_VIRTUAL_TERMINAL_PROCESSING) // only the display is affected
		}
	}
}

// OpenTerminal opens the console's input for prompting the user. It returns nil unless stderr is a console. Stdin must
// be a console too, unless the command reads its input from stdin and sets stdinTaken.
func OpenTerminal(stdinTaken bool) *os.File {
	if !term.IsTerminal(int(os.Stderr.Fd())) || !stdinTaken && !term.IsTerminal(int(os.Stdin.Fd())) {
		return nil
	}
	terminal, err := os.OpenFile("CONIN$", os.O_RDWR, 0)
	if err != nil {
		return nil
	}
	return terminal
}

// ReadWriter returns the input and the output of a terminal that OpenTerminal returned. A console has a separate
// handle for each.
func ReadWriter(terminal *os.File) io.ReadWriter {
	return struct {
		io.Reader
		io.Writer
	}{terminal, os.Stderr}
}
