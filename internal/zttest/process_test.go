package zttest_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest"
)

const patience = time.Minute

// start runs a shell script until the test ends.
func start(t *testing.T, script string) *zttest.Process {
	t.Helper()
	p, err := zttest.Start(zttest.Command{
		Name: "sh", Path: "/bin/sh", Args: []string{"-c", script}, Log: filepath.Join(t.TempDir(), "log"),
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(p.Kill)
	return p
}

// says waits until the last line of p's log equals text.
func says(t *testing.T, p *zttest.Process, text string) error {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	return p.Await(ctx, text, func(context.Context) error {
		if tail := zttest.Tail(p.Log(), 1); tail != text {
			return fmt.Errorf("the last line of its log is %q", tail)
		}
		return nil
	})
}

func TestStop(t *testing.T) {
	p := start(t, `trap 'echo bye; exit 0' TERM; echo up; while :; do sleep 0.01; done`)
	if err := says(t, p, "up"); err != nil {
		t.Fatal(err)
	}
	p.Stop(patience)
	p.Stop(patience) // a second call does nothing
	if got := zttest.Tail(p.Log(), 5); got != "up\nbye" {
		t.Errorf("after SIGTERM the log is %q, want up and bye", got)
	}
}

// TestStopByForce checks that a process that ignores SIGTERM is killed along with its whole process group.
func TestStopByForce(t *testing.T) {
	p := start(t, `trap '' TERM; sleep 1000 & echo $!; wait; wait`)
	child := ""
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	if err := p.Await(ctx, "its child", func(context.Context) error {
		if child = zttest.Tail(p.Log(), 1); child == "" {
			return errors.New("no child yet")
		}
		return nil
	}); err != nil {
		t.Fatal(err)
	}
	p.Stop(10 * time.Millisecond)
	select {
	case <-p.Exited():
	default:
		t.Fatal("the process still runs after Stop")
	}
	for exec.Command("/bin/sh", "-c", "kill -0 "+child).Run() == nil && ctx.Err() == nil {
		// kill -0 also succeeds for a zombie until its new parent reaps it.
		if b, err := os.ReadFile("/proc/" + child + "/stat"); err == nil && strings.Contains(string(b), ") Z ") {
			break
		}
	}
	if ctx.Err() != nil {
		t.Error("the process was killed, but its child still runs")
	}
}

// TestKillDescendants checks that Kill also ends a child that has left the process group, as Envoy does.
func TestKillDescendants(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("only Linux lists a process's children")
	}
	p := start(t, `setsid sh -c 'echo up; exec sleep 1000' & wait`)
	if err := says(t, p, "up"); err != nil {
		t.Fatal(err)
	}
	children := zttest.Children(p.PID())
	if p.Kill(); len(children) != 1 {
		t.Fatalf("got the children %v, want one", children)
	}
	if b, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", children[0])); err == nil && !strings.Contains(string(b), ") Z ") {
		t.Errorf("the child still runs: %s", b)
	}
}

func TestAwaitFailures(t *testing.T) {
	p := start(t, "echo first; echo last; exit 3")
	err := says(t, p, "never")
	var f *zttest.Failure
	if !errors.As(err, &f) || f.Log != p.Log() || !strings.Contains(err.Error(), "sh exited while waiting for never: exit status 3") {
		t.Errorf("got %v", err)
	}

	q := start(t, "exec sleep 1000")
	ctx, cancel := context.WithCancel(t.Context())
	err = q.Await(ctx, "rain", func(context.Context) error { cancel(); return errors.New("sunny") })
	if err == nil || err.Error() != "sh: gave up waiting for rain: sunny" {
		t.Errorf("got the error %v, want that it gave up waiting for rain", err)
	}
}

func TestStartFails(t *testing.T) {
	dir := t.TempDir()
	if _, err := zttest.Start(zttest.Command{Name: "nothing", Path: filepath.Join(dir, "nothing"), Log: filepath.Join(dir, "log")}); err == nil || !strings.HasPrefix(err.Error(), "nothing: ") {
		t.Errorf("got %v", err)
	}
	if _, err := zttest.Start(zttest.Command{Path: "/bin/sh", Log: filepath.Join(dir, "no", "log")}); err == nil {
		t.Error("Start succeeded with a log that cannot be written")
	}
}

// TestOwnGroup checks that a process has its own process group, so that it does not receive the terminal's
// signals.
func TestOwnGroup(t *testing.T) {
	p := start(t, "exec sleep 1000")
	group, err := syscall.Getpgid(p.PID())
	if err != nil || group != p.PID() {
		t.Errorf("process %d is in group %d (%v), want its own group", p.PID(), group, err)
	}
}

func TestApps(t *testing.T) {
	web, err := zttest.NewHTTPApp("orders", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer web.Close()
	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+web.Address()+"/a?b", nil)
	if err != nil {
		t.Fatal(err)
	}
	req.Header.Set("X-Forwarded-Client-Cert", "Hash=1;URI=spiffe://td/ns/shop/sa/web")
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	if b, err := io.ReadAll(resp.Body); string(b) != "orders: GET /a?b from spiffe://td/ns/shop/sa/web\n" || err != nil {
		t.Errorf("got %q, %v", b, err)
	}

	tcp, err := zttest.NewTCPApp("127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	conn, err := net.Dial("tcp", tcp.Address())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if _, err := conn.Write([]byte("x")); err != nil {
		t.Fatal(err)
	}
	b := make([]byte, 1)
	if _, err := io.ReadFull(conn, b); err != nil || b[0] != 'x' {
		t.Errorf("got %q, %v", b, err)
	}
	tcp.Close() // also closes open connections
	if _, err := conn.Read(b); err == nil {
		t.Error("the connection is still open after the application was closed")
	}
}

func TestReadAccess(t *testing.T) {
	file := filepath.Join(t.TempDir(), "log")
	const log = `{"level":"INFO","msg":"of the agent"}
[info] of Envoy
{"log":"ztmesh.access.http","listener":"in/http","caller":"spiffe://td/ns/shop/sa/web","status":200,"matched":"grant:shop/a","requestId":"1"}
{"log":"ztmesh.access.tcp","listener":"out/tcp/1","matched":null}
{"log":"ztmesh.access.tcp","list`
	if err := os.WriteFile(file, []byte(log), 0o600); err != nil {
		t.Fatal(err)
	}
	got, err := zttest.ReadAccess(file)
	if err != nil || len(got) != 2 {
		t.Fatalf("got %v, %v", got, err)
	}
	if a := got[0]; a.Matched != "grant:shop/a" || a.RequestID != "1" || !a.Inbound() || got[1].Inbound() {
		t.Errorf("got %+v", got)
	}
}

func TestBlock(t *testing.T) {
	b, err := zttest.NewBlock()
	if err != nil {
		t.Fatal(err)
	}
	if ip := net.ParseIP(b.At(21)); ip == nil || !ip.IsLoopback() || !strings.HasSuffix(b.At(21), ".21") {
		t.Errorf("%s is not a loopback address that ends in .21", b.At(21))
	}
}
