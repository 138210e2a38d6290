// Command demo demonstrates ztmesh on the local machine. It starts three servers and five real Envoy proxies
// with sample applications, and sends requests through them. It then changes a grant, kills the leader, and
// removes a grant to show that open connections are terminated. Finally, it adds a gateway at which people log
// in. It exits with status 1 if any result is unexpected.
//
// With --keep, the demo then starts a new mesh for a small company with varied traffic, starts the web console,
// and describes the running processes in the file demo.json.
//
// The demo runs the real binaries as processes in a temporary directory, each on its own loopback address. It
// does not need root privileges. It removes the directory when it finishes, unless it fails, in which case
// the logs are kept.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"

	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
)

// config holds the demo's options.
type config struct {
	bin       string // the directory that contains ztd, ztctl and ztagent
	envoy     string
	keep      bool   // whether to keep the mesh running until the context is canceled
	skipSteps bool   // whether to go straight to the running mesh
	console   string // the console's listen address; empty selects the default
	out       io.Writer
	color     bool
}

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
	context.AfterFunc(ctx, stop) // a second Ctrl-C exits immediately, and the kernel then kills the child processes
	code := command(ctx, os.Args[1:], os.Stdout, os.Stderr)
	stop()
	os.Exit(code)
}

// command runs the whole program and returns the exit code.
func command(ctx context.Context, args []string, stdout, stderr io.Writer) int {
	c := config{out: stdout, color: isTerminal(stdout) && os.Getenv("NO_COLOR") == ""}
	f := flag.NewFlagSet("demo", flag.ContinueOnError)
	f.SetOutput(stderr)
	f.StringVar(&c.bin, "bin", "bin", "`directory` that contains ztd, ztctl and ztagent, as built by \"make build\"")
	f.StringVar(&c.envoy, "envoy", "", "`path` to the Envoy binary (default $ZT_ENVOY, or .tools/envoy/bin/envoy from \"make envoy\")")
	f.BoolVar(&c.keep, "keep", os.Getenv("KEEP") != "", "keep the mesh, its traffic and the web console running until Ctrl-C (same as KEEP=1)")
	f.BoolVar(&c.skipSteps, "skip-steps", false, "skip the scripted requests and failures; implies --keep")
	f.StringVar(&c.console, "console", "", "loopback `address` of the web console (default: the address that \"ztctl ui\" chooses)")
	f.Usage = func() {
		fmt.Fprint(stderr, `demo runs a three-server ztmesh control plane, five real Envoy proxies, and a
gateway with a login on this machine. It sends requests through them and shows
which are allowed or denied, and why. Once the programs are built, it takes less
than a minute. The exit code is 0 if every result is as expected.

  make demo              build the programs and run the demo
  make demo KEEP=1       also keep traffic and the gateway running, and start the web console
  go run ./deploy/demo   run the demo after "make build envoy"

`)
		f.PrintDefaults()
	}
	switch err := f.Parse(args); {
	case errors.Is(err, flag.ErrHelp):
		return 0
	case err != nil:
		return 2
	case f.NArg() > 0:
		fmt.Fprintf(stderr, "demo: unknown argument %q\n", f.Arg(0))
		return 2
	}
	if err := c.findPrograms(); err != nil {
		fmt.Fprintf(stderr, "demo: %v\n", err)
		return 1
	}
	err := run(ctx, c)
	switch {
	case err == nil:
		return 0
	case ctx.Err() != nil:
		fmt.Fprintln(stderr, "demo: interrupted")
		return 130
	}
	fmt.Fprintf(stderr, "demo: %v\n", err)
	return 1
}

// findPrograms makes the program paths absolute and checks that the programs exist.
func (c *config) findPrograms() (err error) {
	if c.bin, err = filepath.Abs(c.bin); err != nil {
		return err
	}
	for _, name := range []string{"ztd", "ztctl", "ztagent"} {
		if _, err := os.Stat(filepath.Join(c.bin, name)); err != nil {
			return fmt.Errorf("%w; run \"make build\", or use --bin to specify the directory that contains the programs", err)
		}
	}
	if c.envoy == "" {
		if c.envoy, err = envoy.Find(); err != nil {
			return err
		}
	}
	c.envoy, err = filepath.Abs(c.envoy)
	return err
}

func isTerminal(w io.Writer) bool {
	f, ok := w.(*os.File)
	if !ok {
		return false
	}
	info, err := f.Stat()
	return err == nil && info.Mode()&os.ModeCharDevice != 0 && os.Getenv("TERM") != "dumb"
}
