package main

import (
	"bytes"
	"context"
	"io"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/identity"
)

func TestApplyAsksAgainWithTheSameKey(t *testing.T) {
	unknown := status.Error(codes.DeadlineExceeded, "outcome unknown")
	away := status.Error(codes.Unavailable, "no leader")
	f := &flaky{errs: []error{unknown, away}}
	code, out, stderr := runFlaky(t, f, "apply", "-f", "-", "--no-wait")
	if code != app.ExitOK || !strings.Contains(out, "revision 7 committed") {
		t.Fatalf("exit %d\n%s%s", code, out, stderr)
	}
	if len(f.keys) != 3 || len(f.keys[0]) != 32 || len(slices.Compact(f.keys)) != 1 {
		t.Fatalf("keys = %q, want three times the same", f.keys)
	}
}

func TestApplyReportsAnUnknownOutcome(t *testing.T) {
	f := &flaky{errs: slices.Repeat([]error{status.Error(codes.DeadlineExceeded, "outcome unknown")}, 1000)}
	code, _, stderr := runFlaky(t, f, "apply", "-f", "-", "--no-wait", "--request-timeout", "2s")
	if code != app.ExitUnknown || !strings.Contains(stderr, "the outcome is not known") ||
		!strings.Contains(stderr, ": ztctl apply -f - --no-wait --request-timeout 2s --config ") ||
		!strings.Contains(stderr, " --idempotency-key "+f.keys[0]+" (with the same input)") {
		t.Fatalf("exit %d\n%s", code, stderr)
	}
}

// TestDryRunEnds checks that a dry run times out if the server accepts the call but never responds. The
// outcome is not reported as unknown, because a dry run changes nothing.
func TestDryRunEnds(t *testing.T) {
	f := &flaky{hangs: true}
	code, _, stderr := runFlaky(t, f, "apply", "-f", "-", "--dry-run", "--request-timeout", "200ms")
	if code != app.ExitError || !strings.Contains(stderr, "each call is limited to 200ms; use --request-timeout") || len(f.keys) > 0 {
		t.Errorf("exit code %d, %s", code, stderr)
	}
}

// TestBlockWaitsForNoDryRun checks that a pipeline commits a new Block next to a ServiceRoute while dry runs hang.
func TestBlockWaitsForNoDryRun(t *testing.T) {
	const head = "---\napiVersion: ztmesh.dev/v1alpha1\nmetadata: {namespace: shop, name: web}\n"
	file := filepath.Join(t.TempDir(), "shop.yaml")
	text := oneWorkload + head + "kind: ServiceRoute\nspec: {service: web, rules: [{timeout: 5s}]}\n" + head + "kind: Block\nspec: {workloads: [web], reason: incident}\n"
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	f := &flaky{hangs: true}
	if code, _, stderr := runFlaky(t, f, "apply", "-f", file, "--no-wait"); code != 0 || len(f.keys) != 1 {
		t.Errorf("exit code %d after %d commits, want one commit\n%s", code, len(f.keys), stderr)
	}
}

func TestApplyRefusedIsNotRepeated(t *testing.T) {
	f := &flaky{errs: []error{status.Error(codes.PermissionDenied, "no")}}
	if code, _, stderr := runFlaky(t, f, "apply", "-f", "-"); code != app.ExitError || len(f.keys) != 1 || !strings.Contains(stderr, "ztctl: no\n") {
		t.Fatalf("exit %d after %d applies\n%s", code, len(f.keys), stderr)
	}
}

// TestEmptyCommitsNothingWithAnOlderServer checks that apply --empty commits nothing if the server is too old
// to support --empty.
func TestEmptyCommitsNothingWithAnOlderServer(t *testing.T) {
	f := &flaky{}
	if code, _, stderr := runFlaky(t, f, "apply", "-f", "-", "--empty", "bank"); code != app.ExitError || len(f.keys) != 0 || !strings.Contains(stderr, "namespace bank was not emptied") {
		t.Fatalf("exit %d after %d applies\n%s", code, len(f.keys), stderr)
	}
}

// TestChangesWaitForARestart checks that a change succeeds even if the only server is restarting.
func TestChangesWaitForARestart(t *testing.T) {
	for _, args := range [][]string{{"apply", "-f", "-", "--no-wait"}, {"token", "create", "--server"}} {
		path := serveFlaky(t, &flaky{})
		all := must(identity.LoadContexts(path))
		running := all.Contexts[0].Servers[1]
		down := must(net.Listen("tcp", "127.0.0.91:0")) // no other test uses this address
		down.Close()
		all.Contexts[0].Servers = []string{down.Addr().String()}
		if err := identity.SaveContexts(path, all); err != nil {
			t.Fatal(err)
		}
		var errs strings.Builder
		notes := writer(func(s string) {
			errs.WriteString(s)
			if strings.HasPrefix(s, "waiting up to ") && strings.Contains(s, "nothing is listening at this address") {
				relay(t, down.Addr().String(), running)
			}
		})
		a := program{&app.App{In: strings.NewReader(oneWorkload), Out: &bytes.Buffer{}, Err: notes, Now: time.Now}}
		if code := a.main(t.Context(), append(args, "--config", path), nil); code != app.ExitOK || strings.Count(errs.String(), "waiting") != 1 {
			t.Errorf("%q: exit %d\n%s", args, code, errs.String())
		}
	}
}

// TestInterruptWhileServersRestart checks that Ctrl-C stops the wait for a server, and that the error reports
// the interruption instead of a server failure.
func TestInterruptWhileServersRestart(t *testing.T) {
	for _, args := range [][]string{{"apply", "-f", "-"}, {"token", "create", "--server"}} {
		path := serveFlaky(t, &flaky{})
		all := must(identity.LoadContexts(path))
		all.Contexts[0].Servers = all.Contexts[0].Servers[:1] // keep only the address with no listener
		if err := identity.SaveContexts(path, all); err != nil {
			t.Fatal(err)
		}
		ctx, interrupt := context.WithCancel(t.Context())
		var errs strings.Builder
		notes := writer(func(s string) {
			errs.WriteString(s)
			interrupt() // the first message announces that ztctl is waiting
		})
		a := program{&app.App{In: strings.NewReader(oneWorkload), Out: &bytes.Buffer{}, Err: notes, Now: time.Now}}
		if code := a.main(ctx, append(args, "--config", path), nil); code != app.ExitError || !strings.HasSuffix(errs.String(), "\nztctl: interrupted\n") {
			t.Errorf("%q: exit %d\n%s", args, code, errs.String())
		}
	}
}

// relay forwards connections from one address to another until the test ends.
func relay(t *testing.T, from, to string) {
	l := must(net.Listen("tcp", from))
	t.Cleanup(func() { l.Close() })
	go func() {
		for {
			in, err := l.Accept()
			if err != nil {
				return
			}
			out := must(net.Dial("tcp", to))
			go func() { io.Copy(out, in); out.Close() }()
			go func() { io.Copy(in, out); in.Close() }()
		}
	}()
}

// TestInterruptedWaitIsUnconfirmed checks that Ctrl-C while waiting for proxies reports the change as
// committed.
func TestInterruptedWaitIsUnconfirmed(t *testing.T) {
	ctx, interrupt := context.WithCancel(t.Context())
	person := &impatient{interrupt: interrupt}
	a := program{&app.App{In: strings.NewReader(oneWorkload), Out: &bytes.Buffer{}, Err: person, Now: time.Now, Progress: true}}
	code := a.main(ctx, []string{"apply", "-f", "-", "--config", serveFlaky(t, &flaky{})}, nil)
	for _, want := range []string{"waiting for revision 7: 1 affected proxy: 1 sent", "ztctl: revision 7 is committed, but not all proxies have confirmed it (1 affected proxy"} {
		if !strings.Contains(person.String(), want) {
			t.Errorf("stderr lacks %q:\n%s", want, person)
		}
	}
	if code != app.ExitUnconfirmed {
		t.Errorf("exit %d, want %d", code, app.ExitUnconfirmed)
	}
}

// TestDryRunWithAKeyCommitsNothing checks that --dry-run commits nothing even with an idempotency key.
func TestDryRunWithAKeyCommitsNothing(t *testing.T) {
	f := &flaky{}
	code, out, stderr := runFlaky(t, f, "apply", "-f", "-", "--dry-run", "--idempotency-key", "k")
	if code != app.ExitOK || len(f.keys) > 0 || !strings.Contains(out, "nothing was committed") {
		t.Fatalf("exit %d after %d applies\n%s%s", code, len(f.keys), out, stderr)
	}
}
