package envoyproc

import (
	"bytes"
	"context"
	"io"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/listenerdrain"
)

// The args method returns Envoy's command-line arguments. They disable hot restart, so that proxies share no
// memory, need no base ID, and can run on one host in any number. They also shorten the access log's flush
// interval from ten seconds to one, so that an operator can see promptly why a request was denied.
func (s *Supervisor) args() []string {
	args := []string{
		"--disable-hot-restart", "--log-level", s.options.LogLevel,
		"--file-flush-interval-msec", "1000",
	}
	if levels := componentLevels(s.options.LogLevel); levels != "" {
		args = append(args, "--component-log-level", levels)
	}
	args = append(args, s.drainArgs()...)
	if s.options.Concurrency > 0 {
		args = append(args, "--concurrency", strconv.Itoa(s.options.Concurrency))
	}
	return args
}

// drainArgs returns the arguments that let a replaced listener keep its connections for a working day, but make it tell its
// HTTP clients at once to reconnect. Envoy rejects a repeated flag, so they omit the flags that a wrapper script passes.
func (s *Supervisor) drainArgs() (args []string) {
	executable := s.executable()
	for _, flag := range [][]string{{"--drain-time-s", strconv.Itoa(int(listenerdrain.Time.Seconds()))}, {"--drain-strategy", "immediate"}} {
		if !s.passesFlag(executable, flag) {
			args = append(args, flag...)
		}
	}
	return args
}

// passesFlag reports whether an executable is a script that gives Envoy a flag, even if its caller does so too.
func (s *Supervisor) passesFlag(executable string, flag []string) bool {
	if !isScript(executable) {
		return false
	}
	if script, err := os.ReadFile(executable); err != nil || !bytes.Contains(script, []byte(flag[0])) {
		return false
	}
	ctx, cancel := context.WithTimeout(context.Background(), adminPatience)
	defer cancel()
	var out strings.Builder
	cmd := exec.CommandContext(ctx, executable, append(flag, "--mode", "validate")...) // ends at once, for lack of a configuration
	cmd.Stdout, cmd.Stderr, cmd.WaitDelay = &out, &out, time.Second
	return s.runToEnd(cmd) != nil && strings.Contains(out.String(), "("+flag[0]+")")
}

// envoyVariables matches the environment variables that Envoy or its libraries may need. Credentials, forward proxies and
// tracing need none, because Envoy receives those settings in its configuration.
var envoyVariables = regexp.MustCompile(`^(PATH|HOME|TMPDIR|LANG|LC_\w+|TZ|TZDIR|SSL_CERT_(FILE|DIR)|` +
	`LOCALDOMAIN|RES_OPTIONS|HOSTALIASES|LD_\w+|GLIBC_TUNABLES|TCMALLOC_\w+|ENVOY_\w+)=`)

// envoyEnvironment returns the environment for an Envoy executable. Envoy handles untrusted input and can copy any
// variable into a header, so it must not inherit the agent's secrets. A wrapper script is the operator's own code, and
// may need any variable. The result is never nil, which would select the agent's whole environment.
func envoyEnvironment(executable string) []string {
	wrapper := isScript(executable)
	return slices.DeleteFunc(append([]string{}, os.Environ()...), func(v string) bool {
		// Only the agent may send status notifications to systemd.
		return strings.HasPrefix(v, "NOTIFY_SOCKET=") || !wrapper && !envoyVariables.MatchString(v)
	})
}

func isScript(path string) bool {
	f, err := os.Open(path)
	if err != nil {
		return false
	}
	defer f.Close()
	var start [2]byte
	_, err = io.ReadFull(f, start[:])
	return err == nil && string(start[:]) == "#!"
}
