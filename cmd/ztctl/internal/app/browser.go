package app

import (
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
)

// systemBrowser returns a callback that opens a URL in a web browser. It returns nil if this machine
// has no display.
func systemBrowser() func(url string) error {
	commands := browserCommands(runtime.GOOS, os.Getenv)
	if len(commands) == 0 {
		return nil
	}
	return func(url string) (err error) {
		for _, words := range commands {
			words = withURL(words, url)
			cmd := exec.Command(words[0], words[1:]...)
			if err = cmd.Start(); err == nil {
				go func() { _ = cmd.Wait() }() // the process may run until the browser exits
				return nil
			}
		}
		return fmt.Errorf("%w; set BROWSER to the command that opens your browser", err)
	}
}

// browserCommands returns the commands to try, each as a list of words. By convention, BROWSER has the syntax of
// PATH, and each of its commands can have arguments.
func browserCommands(system string, getenv func(string) string) (commands [][]string) {
	for _, command := range filepath.SplitList(getenv("BROWSER")) {
		if _, err := exec.LookPath(command); err == nil { // the path of a program can contain spaces
			commands = append(commands, []string{command})
		} else if words := strings.Fields(command); len(words) > 0 {
			commands = append(commands, words)
		}
	}
	switch {
	case len(commands) > 0:
		return commands
	case system == "darwin":
		return [][]string{{"open"}}
	case system == "windows":
		return [][]string{{"rundll32", "url.dll,FileProtocolHandler"}}
	case cmp.Or(getenv("DISPLAY"), getenv("WAYLAND_DISPLAY")) != "":
		return [][]string{{"xdg-open"}}
	}
	return nil
}

// withURL replaces each %s in a command with a URL. If there is none, it appends the URL.
func withURL(words []string, url string) []string {
	out := make([]string, len(words))
	for i, w := range words {
		out[i] = strings.ReplaceAll(w, "%s", url)
	}
	if slices.Equal(out, words) {
		out = append(out, url)
	}
	return out
}
