package main

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestChangeDuringPrompt changes the cluster while ztctl waits for an answer. The answer must not cover that change.
func TestChangeDuringPrompt(t *testing.T) {
	t.Parallel()
	const (
		web   = "{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: %s, name: web}, spec: {}}\n---\n"
		key   = "{apiVersion: ztmesh.dev/v1alpha1, kind: Credential, metadata: {namespace: shop, name: %s}, spec: {hosts: [pay.example], header: {name: x-key}}}\n---\n"
		asked = "Type yes to commit: "
	)
	m := mesh.New(t, mesh.Config{})
	shop := fmt.Sprintf(web, "shop")
	old := strconv.FormatUint(m.Submit(shop).Revision, 10)
	m.Submit(shop + fmt.Sprintf(key, "first") + fmt.Sprintf(key, "second"))
	set := func(name string) {
		must(m.Admin().SetCredential(t.Context(), &ztv1.SetCredentialRequest{Credential: name, Value: []byte("secret")}))
	}
	set("shop/first")

	rollback := startOnTerminal(t, m, "", "rollback", old)
	rollback.await(asked)
	m.Submit(fmt.Sprintf(web, "bank"))
	rollback.answer("yes")
	rollback.await("stale base")
	rollback.exits(app.ExitStale)

	apply := startOnTerminal(t, m, shop, "apply", "-f", "-")
	apply.await("credential shop/first")
	apply.await(asked)
	set("shop/second")
	apply.answer("yes")
	apply.await("credential shop/second")
	apply.await(asked)
	apply.answer("no")
	apply.exits(app.ExitError)

	stored := must(m.Admin().ListCredentials(t.Context(), &ztv1.ListCredentialsRequest{})).Credentials
	if len(stored) != 2 || stored[0].Version == 0 || stored[1].Version == 0 {
		t.Errorf("after two abandoned changes, the Credentials are %v, want two with values", stored)
	}
}

// terminalRun is a ztctl process on a pseudo-terminal.
type terminalRun struct {
	t      *testing.T
	cmd    *exec.Cmd
	user   *os.File // the user's side of the terminal
	unread []byte
}

// startOnTerminal runs ztctl on a new terminal. If input is not empty, it is piped to standard input.
func startOnTerminal(t *testing.T, m *mesh.Mesh, input string, args ...string) *terminalRun {
	t.Helper()
	fd := must(unix.Open("/dev/ptmx", unix.O_RDWR|unix.O_NOCTTY|unix.O_NONBLOCK|unix.O_CLOEXEC, 0))
	user := os.NewFile(uintptr(fd), "ptmx")
	t.Cleanup(func() { user.Close() })
	if err := unix.IoctlSetPointerInt(fd, unix.TIOCSPTLCK, 0); err != nil {
		t.Fatal(err)
	}
	terminal := must(os.OpenFile(fmt.Sprint("/dev/pts/", must(unix.IoctlGetInt(fd, unix.TIOCGPTN))), os.O_RDWR|unix.O_NOCTTY, 0))
	defer terminal.Close()
	cmd := exec.CommandContext(t.Context(), "ztctl", args...)
	cmd.Env = []string{"HOME=" + t.TempDir(), "ZTCTL_CONFIG=" + m.Contexts(m.Servers...)}
	cmd.Stdin, cmd.Stdout, cmd.Stderr = terminal, terminal, terminal
	if input != "" {
		cmd.Stdin = strings.NewReader(input)
	}
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true, Setctty: true, Ctty: 1}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	return &terminalRun{t: t, cmd: cmd, user: user}
}

// await consumes the terminal's output up to and including the given text.
func (r *terminalRun) await(text string) {
	r.t.Helper()
	if err := r.user.SetReadDeadline(time.Now().Add(mesh.Patience)); err != nil {
		r.t.Fatal(err)
	}
	for buffer := make([]byte, 4096); !bytes.Contains(r.unread, []byte(text)); {
		n, err := r.user.Read(buffer)
		if r.unread = append(r.unread, buffer[:n]...); err != nil {
			r.t.Fatalf("%v printed %q (%v), want %q", r.cmd.Args, r.unread, err, text)
		}
	}
	_, r.unread, _ = bytes.Cut(r.unread, []byte(text))
}

func (r *terminalRun) answer(line string) { must(fmt.Fprintln(r.user, line)) }

func (r *terminalRun) exits(want int) {
	r.t.Helper()
	if err := r.cmd.Wait(); r.cmd.ProcessState.ExitCode() != want {
		r.t.Fatalf("%v ended with %v, want exit code %d", r.cmd.Args, err, want)
	}
}
