// Command ztbench measures the cost of serving a fleet of proxies. It simulates any number of Envoy proxies
// connected to the control plane and changes the spec. It reports how long the change takes to reach
// the last proxy, how many responses were unnecessary, and how much CPU time and memory the server uses.
//
// A run uses several processes so that their costs can be measured separately. Each server is one process.
// Others simulate the proxies, at most 9,000 each because of the limit on open files. The process that the
// user starts controls the rest by exchanging lines of JSON over their standard streams; see subprocess.go.
//
// Simulated agents and sidecars need addresses other than loopback, so the command then runs again in a network
// namespace of its own; see namespace_linux.go.
//
// Absolute times mean little on a shared machine, so each run also measures the same workload on two baseline
// servers. The "floor" is a bare gRPC server that only sends the same number of bytes on the same streams.
// The "snapshot" baseline uses the SnapshotCache from go-control-plane. Proxies are simulated rather than
// replayed from a recording, because a recording could not adapt its subscriptions when the server's
// responses change. A run can also alternate with the control plane of another version, whose ztbench runs that
// server. The requests and responses of "ztbench server" must therefore stay compatible.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/version"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, stop) // a second signal kills the process immediately
	err := root(os.Stdin, os.Stdout, os.Stderr).ExecuteContext(ctx)
	stop()
	if err != nil {
		if !errors.Is(err, errReported) {
			fmt.Fprintf(os.Stderr, "ztbench: %v\n", err)
		}
		os.Exit(1)
	}
}

// errReported means that a copy of this program has failed and has printed the reason.
var errReported = errors.New("the benchmark failed")

func root(in io.Reader, out, errs io.Writer) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "ztbench",
		Short: "Measure the load that a fleet of Envoy proxies puts on the control plane",
		Long: `ztbench simulates a fleet of Envoy proxies on this machine and changes the spec. It reports how
long the change takes to reach the last proxy, and how much CPU time and memory the server uses.
All traffic stays on the loopback interface. Simulated agents and sidecars run in a network
namespace that has no route out, which requires root or unprivileged user namespaces.`,
		Example: `  ztbench run --workload 100x10
  ztbench run --workload 1000x1 --proxies agents
  ztbench run --workload 250x20 --plaintext --rounds 5
  ztbench run --workload 1000x1 --only cold,reconnect -o json
  ztbench open --workload 500x1 --only instance`,
		SilenceErrors: true,
		SilenceUsage:  true,
		Version:       version.Of(controlplane.Version),
	}
	cmd.SetVersionTemplate("{{.Version}}\n")
	cmd.SetOut(out)
	cmd.SetErr(errs)
	cmd.AddCommand(runCommand(out, errs), openCommand(out, errs), serverCommand(in, out), proxiesCommand(in, out))
	return cmd
}

func runCommand(out, errs io.Writer) *cobra.Command {
	b := &bench{}
	var common commonFlags
	cmd := &cobra.Command{
		Use:   "run",
		Short: "Run a benchmark and print the results",
		Long: `Start a cluster, simulate the proxies that --workload describes, and make each
kind of change --rounds times. For each kind of change, the report shows how long the change took
to reach the last proxy, and its cost in bytes and CPU time.

The report includes the same measurements for two baselines: "floor", a bare gRPC server that only
sends the same number of bytes, and "snapshot", the SnapshotCache from go-control-plane. It ends
by comparing the results with their performance goals.

By default, the proxies are bare: they declare no features and have loopback addresses, so they
receive a fraction of a real configuration. Use --proxies to simulate the intercepting agents of
VMs, the sidecars of pods behind ClusterIPs, or both. The snapshot baseline is then omitted.

With --before, the run alternates between another version's server and this one, and reports the
medians of both and their ratios. If the other server sends no deltas, the simulated agents
decompress its larger responses on the same cores, which adds to its latencies.

The exit code is 0 on success and 1 on any error. Missing a goal is not an error. After an error,
the report has the results so far. If only the other version fails, this one is still measured.`,
		Example: `  ztbench run --workload 100x10
  ztbench run --workload 1000x1 --only cold,reconnect --against none -o json
  ztbench run --workload 1000x1 --proxies agents --plaintext --before old/ztbench --repeat 3
  ztbench run --workload 1000x1 --servers 3 --churn 100 --only churn --against none`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if b.load.kind != bare && !cmd.Flags().Changed("against") {
				b.baselines = []string{kindFloor}
			}
			return common.execute(cmd.Context(), b, b.validate, b.run, out, errs)
		},
	}
	f := cmd.Flags()
	f.StringVarP(&common.load, "workload", "w", "100x10", "fleet size as SERVICESxPROXIES, where PROXIES is the number per service; "+
		"each service has five callers and calls five other services")
	f.Var(&b.load.kind, "proxies", "kind of proxies to simulate: agents, sidecars, mixed or bare")
	f.BoolVar(&b.confirm, "confirm", false, "give each agent its second connection, on which it confirms Envoy's configuration; requires TLS")
	f.IntVar(&b.rounds, "rounds", 10, "number of times to repeat each change")
	f.IntVar(&b.servers, "servers", 1, "number of servers, over which the proxies are spread evenly")
	f.IntVar(&b.churnRate, "churn", 0, "number of instances per second that enroll, fetch their configuration and leave in the churn experiment")
	f.DurationVar(&b.churnFor, "churn-for", 30*time.Second, "duration of the churn experiment")
	f.BoolVar(&b.plain, "plaintext", false, "connect the proxies to the server without TLS, for comparison")
	f.StringSliceVar(&b.only, "only", nil, "run only these experiments: "+strings.Join(experiments, ", "))
	f.StringSliceVar(&b.baselines, "against", []string{kindFloor, kindSnapshot}, "baseline servers to measure for comparison: floor, snapshot or none")
	f.StringVar(&b.profiles, "profile", "", "directory for CPU profiles of the first server during the cold, grant, endpoint, wide and churn experiments")
	common.register(f, b, defaultTimeout)
	return cmd
}

func openCommand(out, errs io.Writer) *cobra.Command {
	b := &bench{load: workload{kind: agents, namespaceSize: 10, open: true}, servers: 1, confirm: true}
	var common commonFlags
	cmd := &cobra.Command{
		Use:   "open",
		Short: "Measure changes and Blocks in a mesh in which every workload may call every service",
		Long: `Start a cluster with one Grant from anyWorkload to allServices, connect the simulated agents with
TLS, and run these experiments:

  - instance: Add an instance of a service.
  - workload: Add a workload and its first instance.
  - block: Add a workload, and block a caller as soon as the workload is committed.
  - lateblock: Add a workload, and block a caller as soon as the first proxy receives that update.

The times of a Block start with its request. They end when a proxy has ACKed the Block's filter and,
if the server sends it, the caller's closed gate. The rows "-commit" and "-receipt" end with the
response and with the complete receipt. The report says how many proxies were still waiting for the
new workload. If fewer than half were, the Block's goals are "not measured".

A real agent disconnects if its server takes more than a second to answer a ping, but a simulated
agent keeps waiting. The figures "-ping-delay" show the longest wait, including the simulator's own
delays. The report also says if real agents lost their connections.

If the server of --before sends no deltas, the simulated agents decompress its larger responses on
the same cores. That adds to its latencies, but not to its CPU time or bytes.

A server withdraws the instances that have not connected within two minutes of its start, which
keeps a slow cold start from ending. Use --connect-first for a fleet that needs longer.

With --envoy, five real agents and proxies join the mesh. The row "-cut" ends when they cut an open
stream of the blocked caller, and the row "-logout" when two gateways deny a person who logs out at
the same moment. The run fails if a bystander's stream ends.

The exit code is 0 on success and 1 on any error. Missing a goal is not an error. After an error,
the report has the results so far. If only the other version fails, this one is still measured.`,
		Example: `  ztbench open --workload 500x1 --only instance
  ztbench open --workload 2000x1 --envoy envoy --connect-first --before old/ztbench`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return common.execute(cmd.Context(), b, b.validateOpen, b.runOpen, out, errs)
		},
	}
	f := cmd.Flags()
	f.StringVarP(&common.load, "workload", "w", "500x1", "fleet size as SERVICESxPROXIES, where PROXIES is the number per service")
	f.Var(&b.load.kind, "proxies", "kind of proxies to simulate: agents, sidecars or mixed")
	f.IntVar(&b.rounds, "rounds", 1, "number of times to repeat each experiment")
	f.StringSliceVar(&b.only, "only", nil, "run only these experiments: "+strings.Join(openExperiments, ", "))
	f.BoolVar(&b.load.connectFirst, "connect-first", false, "apply the Grant after the proxies have connected, and report that change as \"opening\"")
	f.StringVar(&b.envoy, "envoy", "", "Envoy program for the real proxies; without it, all proxies are simulated")
	f.StringVar(&b.profiles, "profile", "", "directory for CPU profiles of the server during each experiment")
	common.register(f, b, 10*time.Minute)
	return cmd
}

// commonFlags holds the flags of all commands that are not fields of a bench.
type commonFlags struct{ load, format string }

// register adds the flags that have the same meaning in all commands.
func (c *commonFlags) register(f *pflag.FlagSet, b *bench, timeout time.Duration) {
	f.IntVar(&b.load.namespaceSize, "namespace-size", b.load.namespaceSize, "number of services in each namespace; 0 puts all services in one namespace")
	f.StringVar(&b.before, "before", "", "ztbench program of another version, whose server is measured alternately with this one")
	f.IntVar(&b.repeat, "repeat", 1, "number of times to measure each server, each time with a new cluster")
	f.DurationVar(&b.timeout, "timeout", timeout, "timeout for each step")
	f.StringVarP(&c.format, "output", "o", "table", "output format: table or json")
}

// execute checks the flags, runs a benchmark, and prints its report.
func (c *commonFlags) execute(ctx context.Context, b *bench, validate func() error, run func(context.Context) (*report, error), out, errs io.Writer) error {
	size, err := parseWorkload(c.load)
	if err != nil {
		return err
	}
	b.load.services, b.load.proxies = size.services, size.proxies
	if c.format != "table" && c.format != "json" {
		return fmt.Errorf("unknown output format %q; use table or json", c.format)
	}
	if err := validate(); err != nil {
		return err
	}
	if b.load.kind != bare {
		if ran, err := isolate(ctx, os.Args[1:], out, errs); ran || err != nil {
			return err
		}
	}
	b.progress = func(text string, args ...any) { fmt.Fprintf(errs, "ztbench: "+text+"\n", args...) }
	r, err := run(ctx)
	if len(r.Rows) == 0 {
		return err
	}
	if c.format == "json" {
		return errors.Join(err, r.json(out))
	}
	return errors.Join(err, r.table(out), r.figures(b.load, out))
}
