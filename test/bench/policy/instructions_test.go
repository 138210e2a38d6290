package policy_test

import (
	"context"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/loadgen"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/xds"
)

const (
	warmUpRequests  = 50
	countedRounds   = 5
	countedRequests = 200 // in each round
)

// benchmarkInstructions reports the user-space instructions that each proxy executes for a small request. Unlike
// times, these counts barely depend on other load on the machine. Only the default mode is counted, because each proxy
// takes tens of seconds to start under Valgrind.
func benchmarkInstructions(b *testing.B) {
	w := smallWorks()[0]
	run := func(name string, start func(*bed) *pair) {
		b.Run(name, func(b *testing.B) {
			for b.Loop() {
				d := newBed(b)
				d.app = newTransferApp(b)
				c := d.useCallgrind()
				caller, callee := c.perRequest(start(d), w)
				fmt.Printf("path-instructions-%s: thousands per request: caller's Envoy %.1f, callee's %.1f, both %.1f\n",
					name, caller/1000, callee/1000, (caller+callee)/1000)
			}
		})
	}
	run("by-hand", func(d *bed) *pair { return d.documented(false) })
	run("mesh", func(d *bed) *pair { return d.meshed(w) })
}

// callgrind counts the instructions of proxies that run under Valgrind's tool of that name.
type callgrind struct {
	*bed
	dir string // holds the profiles, and the pipes that control Valgrind
}

// useCallgrind makes the proxies that start next run under Callgrind. They start without instrumentation, which is
// several times as fast.
func (d *bed) useCallgrind() callgrind {
	d.b.Helper()
	valgrind, err := exec.LookPath("valgrind")
	if err != nil {
		d.b.Fatalf("counting instructions requires Valgrind; install it, for example with \"apt-get install valgrind\": %v", err)
	}
	c := callgrind{bed: d, dir: mesh.ShortDir(d.b)}
	d.launcher = []string{
		valgrind, "--tool=callgrind", "--quiet", "--instr-atstart=no", "--separate-threads=yes",
		"--callgrind-out-file=" + filepath.Join(c.dir, "profile.%p"), c.pipes(),
	}
	return c
}

func (c callgrind) pipes() string { return "--vgdb-prefix=" + filepath.Join(c.dir, "pipe") }

// perRequest returns the instructions per request, for requests that take turns on one connection. The results
// are the medians of several rounds, which exclude work that happens only once. For example, the first request that the
// decision log samples causes a TLS handshake with the server, and no warm-up is certain to include that request.
func (c callgrind) perRequest(p *pair, w work) (caller, callee float64) {
	c.b.Helper()
	c.command(p, "instrumentation", "on")
	// Valgrind translates all code again, and the first requests can fail on a busy machine.
	err := c.ask(p, w, warmUpRequests)
	for end := time.Now().Add(mesh.Patience); err != nil && time.Now().Before(end); {
		err = c.ask(p, w, warmUpRequests)
	}
	c.check(err)
	var callers, callees loadgen.Series
	for range countedRounds {
		c.command(p, "zero")
		c.check(c.ask(p, w, countedRequests))
		c.command(p, "dump")
		callers = append(callers, c.workerTotal(p.caller)/countedRequests)
		callees = append(callees, c.workerTotal(p.callee)/countedRequests)
	}
	c.command(p, "instrumentation", "off")
	_, caller, _ = callers.Quartiles()
	_, callee, _ = callees.Quartiles()
	return caller, callee
}

// ask sends requests on a new connection.
func (c callgrind) ask(p *pair, w work, requests int) error {
	client, err := loadgen.Dial(net.JoinHostPort(p.caller.address, fmt.Sprint(xds.EgressPort)), nil, []loadgen.Request{w.request})
	if err != nil {
		return err
	}
	defer loadgen.Load{client}.Close()
	for range requests {
		if err := client.Ask(); err != nil {
			return err
		}
	}
	return nil
}

// command runs one of Callgrind's monitor commands in both proxies.
func (c callgrind) command(p *pair, words ...string) {
	c.b.Helper()
	ctx, cancel := context.WithTimeout(c.b.Context(), mesh.Patience)
	defer cancel()
	for _, target := range []*proxy{p.caller, p.callee} {
		args := append([]string{c.pipes(), fmt.Sprint("--pid=", target.process.PID())}, words...)
		if out, err := exec.CommandContext(ctx, "vgdb", args...).CombinedOutput(); err != nil {
			c.b.Fatalf("vgdb %v: %v\n%s", words, err, out)
		}
	}
}

var profileTotal = regexp.MustCompile(`(?m)^totals: (\d+)`)

// workerTotal consumes a proxy's dump and returns the instructions of its busiest thread, which is the only worker. The
// other threads flush logs and statistics on timers, so their work per request depends on the speed of the machine.
func (c callgrind) workerTotal(p *proxy) float64 {
	c.b.Helper()
	files, err := filepath.Glob(filepath.Join(c.dir, fmt.Sprintf("profile.%d.*", p.process.PID())))
	c.check(err)
	most := 0.0
	for _, file := range files {
		text, err := os.ReadFile(file)
		c.check(err)
		c.check(os.Remove(file))
		if m := profileTotal.FindSubmatch(text); m != nil {
			n, err := strconv.ParseFloat(string(m[1]), 64)
			c.check(err)
			most = max(most, n)
		}
	}
	if most == 0 {
		c.b.Fatalf("Callgrind counted no instructions in the profiles %v", files)
	}
	return most
}
