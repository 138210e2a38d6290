//go:build system

package cost_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/fleet"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	patience    = 3 * time.Minute
	trustDomain = "shop.example"
	inNamespace = "ZT_COST_NAMESPACE"
	gatewayPort = 8480

	// hardLimit keeps a broken product from exhausting the machine.
	hardLimit = 2 << 30
)

// enterNamespace reruns the current test in a new network namespace, so that no lookup of an external host leaves the machine,
// and returns false. It returns true in that second run.
func enterNamespace(t *testing.T) bool {
	t.Helper()
	if os.Getenv(inNamespace) != "" {
		return true
	}
	t.Parallel()
	cmd := exec.CommandContext(t.Context(), "unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc",
		"sh", "-c", `ip link set lo up && "$@"`, "sh", os.Args[0], "-test.run", "^"+t.Name()+"$", "-test.v", "-test.timeout", "0")
	cmd.Env = append(os.Environ(), inNamespace+"=1", "GOGC=") // the Makefile's GOGC would inflate the server's memory
	out, err := cmd.CombinedOutput()
	if t.Logf("%s", out); err != nil {
		t.Fatalf("the test failed in its namespace: %v (it needs root, unshare and iproute2)", err)
	}
	return false
}

// An object is a part of a document.
type object = map[string]any

func document(kind, name string, spec object) string {
	namespace, name, _ := strings.Cut(name, "/")
	text, err := json.Marshal(object{"apiVersion": "ztmesh.dev/v1alpha1", "kind": kind, "metadata": object{"namespace": namespace, "name": name}, "spec": spec})
	if err != nil {
		panic(err)
	}
	return "---\n" + string(text) + "\n"
}

// each returns the results of a function for the numbers below n.
func each[T any](n int, f func(i int) T) []T {
	out := make([]T, n)
	for i := range out {
		out[i] = f(i)
	}
	return out
}

func numbered(format string, n int) []string {
	return each(n, func(i int) string { return fmt.Sprintf(format, i) })
}

func list(s ...string) []string { return s }

func provider() object {
	return object{"issuer": "https://id.corp.example", "audiences": list("api"), "jwks": object{"uri": "https://id.corp.example/keys"}}
}

func gateway() object {
	return object{
		"listeners": []object{{"host": "*.corp.example", "scheme": "http", "port": gatewayPort, "namespaces": list("shop", "wiki")}},
		"egress":    object{"namespaces": list("shop")},
	}
}

// redirect returns the route of the namespace wiki, which shares the gateway with shop.
func redirect(host string) string {
	return document("EdgeRoute", "wiki/web", object{
		"gateways": list("edge/public"), "hosts": list("wiki.corp.example"), "schemes": list("http"), "rules": []object{{"redirect": object{"host": host}}},
	})
}

// world is a server and the proxies of shop/web, of its caller bank/teller, and of a shared gateway.
type world struct {
	*fleet.Test
	agents map[string]*zttest.Process // by workload
}

var workloads = list("shop/web", "bank/teller", "edge/public")

func newWorld(t *testing.T) *world {
	t.Helper()
	w := &world{fleet.NewNormalTest(t, patience), map[string]*zttest.Process{}}
	w.Check(unix.Setrlimit(unix.RLIMIT_DATA, &unix.Rlimit{Cur: hardLimit, Max: hardLimit})) // each program inherits the limit
	w.Check(w.Begin(w.Context(), trustDomain, []*fleet.Server{{Name: "ztd-1", Host: w.Block.At(1)}}))
	return w
}

// address returns the address at which a workload's proxy accepts calls from peers and clients.
func (w *world) address(workload string) string {
	return w.Block.At(10 + slices.Index(workloads, workload))
}

// egress returns the address at which a workload's proxy accepts the calls of its application.
func (w *world) egress(workload string) string {
	return w.Block.At(20 + slices.Index(workloads, workload))
}

func (w *world) startProxies() {
	w.T.Helper()
	binary, err := envoy.Find()
	w.Check(err)
	for _, workload := range workloads {
		_, name, _ := strings.Cut(workload, "/")
		w.agents[workload] = w.Agent(name, append(w.ServerFlags(),
			"--workload", workload, "--token-file", w.WorkloadToken(name, workload), "--envoy", binary, "--envoy-concurrency", "1", "--drain-timeout", "0s",
			"--address", w.address(workload), "--egress-address", w.egress(workload))...)
	}
	w.settle()
}

func (w *world) settle() {
	w.T.Helper()
	w.Settle(each(len(workloads), func(i int) string { return w.address(workloads[i]) })...)
}

// submit applies whole namespaces without waiting for the proxies. It returns the problems if the server rejects the documents.
func (w *world) submit(yaml string) []*ztv1.Problem {
	w.T.Helper()
	_, err := w.API(0).Apply(w.Context(), fleet.Documents(yaml), grpc.MaxCallRecvMsgSize(1<<30))
	for _, detail := range status.Convert(err).Details() {
		if problems, ok := detail.(*ztv1.Problems); ok {
			return problems.Problems
		}
	}
	w.Check(err)
	return nil
}

// mustSubmit is like submit, but fails the test if the server rejects the documents.
func (w *world) mustSubmit(yaml string) {
	w.T.Helper()
	if problems := w.submit(yaml); problems != nil {
		w.T.Fatalf("the server rejected the documents: %v", problems[0])
	}
}

// ztctl runs a command as the first admin, and returns its output and exit code.
func (w *world) ztctl(stdin string, args ...string) (string, int) {
	w.T.Helper()
	cmd := exec.CommandContext(w.Context(), w.Program("ztctl"), append(list("--config", w.Path("ztd-1.admin.yaml")), args...)...)
	cmd.Env, cmd.Stdin = w.Env, strings.NewReader(stdin)
	out, err := cmd.CombinedOutput()
	if exit := new(exec.ExitError); !errors.As(err, &exit) {
		w.Check(err)
	}
	return string(out), cmd.ProcessState.ExitCode()
}

var memoryField = regexp.MustCompile(`(VmHWM|RssFile):\s*(\d+) kB`)

// peakMiB returns the sum of the highest memory use of a process and its descendants. It omits the pages of their executables, which
// the kernel can reclaim.
func (w *world) peakMiB(p *zttest.Process) (mib int) {
	w.T.Helper()
	for _, pid := range append(zttest.Descendants(p.PID()), p.PID()) {
		text, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
		w.Check(err)
		for _, field := range memoryField.FindAllStringSubmatch(string(text), -1) {
			n, err := strconv.Atoi(field[2])
			if w.Check(err); field[1] == "RssFile" {
				n = -n
			}
			mib += n >> 10
		}
	}
	return mib
}
