package app

import (
	"cmp"
	"fmt"
	"os"
	"sync"
	"time"

	"golang.org/x/term"
)

// isTerminal reports whether f is a terminal.
func isTerminal(f *os.File) bool {
	info, err := f.Stat()
	return err == nil && info.Mode()&os.ModeCharDevice != 0 && os.Getenv("TERM") != "dumb"
}

// screenOf returns a function that reports the current width and height of the terminal f. It returns nil if f is
// not a terminal.
func screenOf(f *os.File) func() (int, int) {
	if !isTerminal(f) || !term.IsTerminal(int(f.Fd())) {
		return nil
	}
	return func() (int, int) {
		width, height, _ := term.GetSize(int(f.Fd())) // 0 if the size is unknown
		return cmp.Or(width, 80), cmp.Or(height, 24)
	}
}

// StderrIsTerminal reports whether standard error is a terminal. A script that was started from a terminal inherits it as standard
// input, but if the script's messages go to a log, nobody may be there to answer a prompt.
func StderrIsTerminal() bool { return term.IsTerminal(int(os.Stderr.Fd())) }

const (
	Red   = "\x1b[31m"
	Green = "\x1b[32m"
	Bold  = "\x1b[1m"
)

// Paint returns s in the given color, or unchanged if color is disabled.
func (a *App) Paint(color, s string) string {
	if !a.Color {
		return s
	}
	return color + s + "\x1b[0m"
}

// ClearLine erases the current line of a terminal.
const ClearLine = "\r\x1b[K"

// ShowElapsed displays the current activity and the elapsed seconds on a terminal, starting after one second.
// It returns a function that stops the display. The caller must call that function before writing to stderr.
func (a *App) ShowElapsed(activity string) (done func()) {
	if !a.Progress {
		return func() {}
	}
	start := time.Now()
	stop := make(chan struct{})
	var drawing sync.WaitGroup
	drawing.Go(func() {
		tick := time.NewTicker(time.Second)
		defer tick.Stop()
		for {
			select {
			case <-tick.C:
				fmt.Fprintf(a.Err, ClearLine+"%s: %d s", activity, int(time.Since(start).Seconds()))
			case <-stop:
				if time.Since(start) >= time.Second {
					fmt.Fprint(a.Err, ClearLine)
				}
				return
			}
		}
	})
	return func() {
		close(stop)
		drawing.Wait()
	}
}
