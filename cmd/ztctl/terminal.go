package main

import (
	"cmp"
	"fmt"
	"os"
	"sync"
	"time"

	"golang.org/x/term"
)

// Conventions for all ztctl output:
//
//   - Stdout contains only the requested output, so that it can be piped. Progress, hints and
//     errors go to stderr.
//   - An error has the form "ztctl: <what is wrong>", in lower case and without a final period.
//     If the user can fix it, a second line follows: "hint: <what to do>". All problems in a
//     spec are printed, one per line: "file:line:column: code path: message (hint)".
//   - A completed action is reported on one line in the past tense: "token written to t.txt".
//   - Every command can run unattended. A command prompts the user only on a terminal, and --yes
//     skips every request for confirmation.
//   - Tables are sorted, have upper-case headers, and show "-" for an empty cell. Tables show
//     ages ("4m"), whereas JSON and YAML output contains exact times.
//   - Color never carries information that the text lacks. It is used only on terminals, and
//     NO_COLOR disables it.
//   - A secret is printed only by the command that creates it.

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

// watched reports whether standard error is a terminal. A script that was started from a terminal inherits it as standard
// input, but if the script's messages go to a log, nobody may be there to answer a prompt.
func watched() bool { return term.IsTerminal(int(os.Stderr.Fd())) }

const (
	red   = "\x1b[31m"
	green = "\x1b[32m"
	bold  = "\x1b[1m"
)

// paint returns s in the given color, or unchanged if color is disabled.
func (a *app) paint(color, s string) string {
	if !a.color {
		return s
	}
	return color + s + "\x1b[0m"
}

const clearLine = "\r\x1b[K"

// showElapsed displays the current activity and the elapsed seconds on a terminal, starting after one second.
// It returns a function that stops the display. The caller must call that function before writing to stderr.
func (a *app) showElapsed(activity string) (done func()) {
	if !a.progress {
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
				fmt.Fprintf(a.err, clearLine+"%s: %d s", activity, int(time.Since(start).Seconds()))
			case <-stop:
				if time.Since(start) >= time.Second {
					fmt.Fprint(a.err, clearLine)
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
