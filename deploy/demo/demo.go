package main

import (
	"bytes"
	"context"
	"embed"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/fleet"
)

// The files variable embeds the spec that the demo applies, and the files that the gateway and --keep add to it.
//
//go:embed spec edge company
var files embed.FS

// The demo replaces these placeholders in the embedded files.
const (
	exampleBlock  = "127.0.0."             // the prefix of every address, except localhost
	examplePort   = "11111"                // the port of the external service
	examplePublic = "port: 22222"          // the port of the gateway
	exampleExpiry = "2000-01-01T00:00:00Z" // the expiration of every Exception
)

const (
	trustDomain = "demo.example"
	localhost   = "127.0.0.1"
	// patience limits how long the demo waits for any one condition. A wait usually takes a second or two.
	patience = time.Minute
	// grace is how long a process may take to exit before it is killed.
	grace = 5 * time.Second
)

// demo holds the state of one demo run. It is not safe for concurrent use.
type demo struct {
	config
	*screen
	fleet.Site   // Dir contains all files of the run, with the spec in the subdirectory "spec"
	block        zttest.Block
	servers      []*fleet.Server
	proxies      []*proxy
	apps         []func() // each function stops an application
	externalPort string   // empty until the external service runs
	edge
	counts
}

// counts holds the numbers that the summary reports.
type counts struct {
	rows     int           // checks performed, across all tables
	sent     int           // background requests sent
	failover time.Duration // time from killing the leader to the next commit
	cut      time.Duration // longest time from a commit to the termination of a connection
	failed   []string      // descriptions of the unexpected results
}

// run runs the whole demo. The mesh that keeps running is a new one, because the script's deliberate denials would
// clutter its map, and the killed leader would leave a gap in its metrics.
func run(ctx context.Context, c config) error {
	s := &screen{w: c.out, color: c.color, began: time.Now()}
	if !c.skipSteps {
		if err := runMesh(ctx, c, s, (*demo).script); err != nil || !c.keep {
			return err
		}
		s.step("Start a new mesh without the script's denials and failures")
		s.w = io.Discard // the script has already shown the first steps
	}
	return runMesh(ctx, c, s, func(d *demo, ctx context.Context) error {
		if err := d.startGateway(ctx); err != nil {
			return err
		}
		s.w = c.out
		return d.keepRunning(ctx)
	})
}

// script sends the scripted requests, injects the failures, and prints the result.
func (d *demo) script(ctx context.Context) error {
	for _, step := range []func(context.Context) error{d.sendRequests, d.underTraffic, d.revoke, d.startGateway, d.visit} {
		if err := step(ctx); err != nil {
			return err
		}
	}
	return d.summary()
}

// runMesh starts a mesh and passes it to a function. It always stops the processes that it started, even after an error.
func runMesh(ctx context.Context, c config, s *screen, use func(*demo, context.Context) error) (err error) {
	d := &demo{config: c, screen: s, Site: fleet.Site{Bin: c.bin, Env: fleet.Environment()}}
	if d.Dir, err = os.MkdirTemp("", "ztdemo-"); err != nil {
		return err
	}
	defer func() {
		d.stop()
		if err == nil || ctx.Err() != nil {
			err = errors.Join(err, os.RemoveAll(d.Dir))
			return
		}
		err = fmt.Errorf("%w%s\nthe logs are in %s", err, logTail(err), filepath.Join(d.Dir, "log"))
	}()
	if err := d.prepare(); err != nil {
		return err
	}
	for _, step := range []func(context.Context) error{d.startServers, d.applySpec, d.startProxies} {
		if err := step(ctx); err != nil {
			return err
		}
	}
	return use(d, ctx)
}

// logTail returns the last lines of the log file that err refers to. It returns "" if err does not refer to a
// log file.
func logTail(err error) string {
	var f *zttest.Failure
	if !errors.As(err, &f) {
		return ""
	}
	return fmt.Sprintf("\n--- last lines of %s\n%s\n---", f.Log, zttest.Tail(f.Log, 20))
}

// prepare picks a block of loopback addresses and writes a copy of the spec that uses them.
func (d *demo) prepare() (err error) {
	if d.block, err = zttest.NewBlock(); err != nil {
		return err
	}
	d.Env = append(d.Env, "ZTCTL_CONFIG="+filepath.Join(d.Dir, "ztctl.yaml"))
	for _, name := range []string{"log", "spec"} {
		if err := os.Mkdir(filepath.Join(d.Dir, name), 0o700); err != nil {
			return err
		}
	}
	names, err := fs.Glob(files, "spec/*.yaml")
	if err != nil {
		return err
	}
	for _, name := range names {
		if err := d.writeSpec(name); err != nil {
			return err
		}
	}
	fmt.Fprintf(d.w, "%s three servers and five real Envoy proxies on %s0/24, and a gateway\n", d.paint(bold, "ztmesh demo:"), d.block)
	return nil
}

// writeSpec copies an embedded file to the spec directory, and replaces its placeholders.
func (d *demo) writeSpec(name string) error {
	b, err := files.ReadFile(name)
	if err != nil {
		return err
	}
	expiry := d.began.UTC().AddDate(0, 0, 30).Truncate(24 * time.Hour).Format(time.RFC3339)
	text := strings.NewReplacer(
		localhost+"/", localhost+"/", exampleBlock, string(d.block), exampleExpiry, expiry, examplePort, d.externalPort, examplePublic, "port: "+d.publicPort,
	).Replace(string(b))
	return os.WriteFile(filepath.Join(d.Dir, "spec", filepath.Base(name)), []byte(text), 0o600)
}

// stop stops the proxies, then the servers, and finally the applications.
func (d *demo) stop() {
	var wg sync.WaitGroup
	for _, p := range d.proxies {
		wg.Go(func() { p.Stop(grace) })
	}
	if d.gateway != nil {
		wg.Go(func() { d.gateway.Stop(grace) })
	}
	wg.Wait()
	for _, s := range d.servers {
		if s.Process != nil {
			wg.Go(func() { s.Stop(grace) })
		}
	}
	wg.Wait()
	d.stopApps()
	for _, s := range d.sites {
		s.Close()
	}
}

func (d *demo) stopApps() {
	for _, stop := range d.apps {
		stop()
	}
	d.apps = nil
}

// show runs a command, and prints the command and its output.
func (d *demo) show(ctx context.Context, name string, args ...string) error {
	d.prompt(name + " " + shellQuote(args))
	out, err := d.Command(ctx, name, args...)
	d.output(out)
	return err
}

// The refused method runs a command that is expected to fail, and prints the command's error. It reports
// whether the command failed.
func (d *demo) refused(ctx context.Context, name string, args ...string) (bool, error) {
	d.prompt(name + " " + shellQuote(args))
	out, err := d.Command(ctx, name, args...)
	if ctx.Err() != nil {
		return false, ctx.Err()
	}
	var failed *exec.ExitError
	if err != nil && !errors.As(err, &failed) {
		return false, err
	}
	d.output(out)
	if err == nil {
		return false, nil
	}
	_, reason, _ := strings.Cut(err.Error(), "\n")
	d.output(reason)
	return true, nil
}

// shellQuote joins arguments and quotes them as a user would in a shell.
func shellQuote(args []string) string {
	out := slices.Clone(args)
	for i, a := range out {
		if strings.ContainsAny(a, " *[]") {
			out[i] = "'" + a + "'"
		}
	}
	return strings.Join(out, " ")
}

// ask runs ztctl and decodes its JSON output.
func (d *demo) ask(ctx context.Context, into any, args ...string) error {
	out, err := d.Command(ctx, "ztctl", append(args, "-o", "json")...)
	if err != nil {
		return err
	}
	return json.Unmarshal([]byte(out), into)
}

// apply applies the spec directory and waits until all proxies have confirmed the change.
func (d *demo) apply(ctx context.Context, message string) error {
	return d.show(ctx, "ztctl", "apply", "-f", "spec", "--timeout", patience.String(), "--message", message)
}

// edit replaces text in a spec file, as a user would in an editor.
func (d *demo) edit(file, old, text string) error {
	d.say("Edit spec/%s: change %q to %q.", file, old, text)
	path := filepath.Join(d.Dir, "spec", file)
	b, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	if !bytes.Contains(b, []byte(old)) {
		return fmt.Errorf("spec/%s does not contain %q", file, old)
	}
	return os.WriteFile(path, bytes.Replace(b, []byte(old), []byte(text), 1), 0o600)
}

// record prints a table, and counts its rows and failures.
func (d *demo) record(header string, lines []line) {
	d.table(header, lines)
	d.rows += len(lines)
	for _, l := range lines {
		if !l.ok {
			d.failed = append(d.failed, strings.Join(l.cells, " | ")+d.accessLog(l.id))
		}
	}
}

// accessLog returns the lines in the proxies' logs that mention a request ID.
func (d *demo) accessLog(id string) string {
	var b strings.Builder
	for _, p := range d.proxies {
		log, err := os.ReadFile(p.Log())
		if id == "" || err != nil {
			continue // nothing to add from this log
		}
		for line := range strings.Lines(string(log)) {
			if strings.Contains(line, id) {
				fmt.Fprintf(&b, "\n    %s: %s", filepath.Base(p.Log()), strings.TrimSpace(line))
			}
		}
	}
	return b.String()
}

// summary prints the final result. It returns an error if any result was unexpected.
func (d *demo) summary() error {
	fmt.Fprintln(d.w)
	if len(d.failed) > 0 {
		return fmt.Errorf("unexpected results:\n  %s", strings.Join(d.failed, "\n  "))
	}
	fmt.Fprintf(d.w, "%s all %d checks had the expected result, and 0 of %d background requests\nwere "+
		"dropped. Writes resumed %.1f s after the leader was killed. Connections "+
		"closed\nwithin %d ms of losing their grant. The demo took %.0f s.\n",
		d.paint(green, "demo passed:"), d.rows, d.sent, d.failover.Seconds(), d.cut.Milliseconds(), time.Since(d.began).Seconds())
	return nil
}
