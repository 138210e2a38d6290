package main

import (
	"bytes"
	"context"
	"io"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/protoadapt"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/fakeadmin"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// flaky is a fake admin API that simulates lost responses. Each call to Apply or CreateToken returns the next
// error in errs. The tests need a fake because a real server cannot be told to lose a response.
type flaky struct {
	ztv1.UnimplementedAdminServiceServer
	errs   []error
	keys   []string // idempotency keys received, excluding dry runs
	tokens int
	ended  []string // IDs of the logins that EndSessions has ended
	hangs  bool     // whether dry runs hang without a response
}

func (*flaky) WatchReceipt(req *ztv1.WatchReceiptRequest, s grpc.ServerStreamingServer[ztv1.WatchReceiptResponse]) error {
	if err := s.Send(&ztv1.WatchReceiptResponse{Revision: req.Revision, Proxies: []*ztv1.ProxyReceipt{{State: "sent"}}, Counts: &ztv1.ReceiptCounts{Affected: 1, Sent: 1}}); err != nil {
		return err
	}
	<-s.Context().Done()
	return s.Context().Err()
}

func (f *flaky) next() error {
	if len(f.errs) == 0 {
		return nil
	}
	err := f.errs[0]
	f.errs = f.errs[1:]
	return err
}

func (f *flaky) ListDocuments(context.Context, *ztv1.ListDocumentsRequest) (*ztv1.ListDocumentsResponse, error) {
	return &ztv1.ListDocumentsResponse{Namespaces: map[string]uint64{"bank": 3}}, nil
}

func (f *flaky) Apply(ctx context.Context, req *ztv1.ApplyRequest) (*ztv1.ApplyResponse, error) {
	if f.hangs && req.DryRun {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	if req.DryRun {
		return &ztv1.ApplyResponse{}, nil
	}
	f.keys = append(f.keys, req.IdempotencyKey)
	return &ztv1.ApplyResponse{Revision: 7}, f.next()
}

func (f *flaky) CreateToken(_ context.Context, req *ztv1.CreateTokenRequest) (*ztv1.CreateTokenResponse, error) {
	f.tokens++
	f.keys = append(f.keys, req.IdempotencyKey)
	return &ztv1.CreateTokenResponse{Token: "t"}, f.next()
}

// EndSessions ignores the Exact field, like an older server.
func (f *flaky) EndSessions(_ context.Context, req *ztv1.EndSessionsRequest) (*ztv1.EndSessionsResponse, error) {
	resp := &ztv1.EndSessionsResponse{}
	for _, s := range []*ztv1.Session{{Id: "1", Subject: "id-anna", Username: "anna"}, {Id: "2", Subject: "id-mallory", Username: "id-anna"}} {
		if req.Id == s.Id || req.User == s.Subject || req.User == s.Username {
			if resp.Sessions = append(resp.Sessions, s); !req.DryRun {
				f.ended = append(f.ended, s.Id)
			}
		}
	}
	return resp, nil
}

// serveFlaky serves f and returns the path of a contexts file that lists two servers: an address with no
// listener, followed by the address of f.
func serveFlaky(t *testing.T, f *flaky) (contexts string) {
	t.Helper()
	t.Setenv("XDG_CACHE_HOME", t.TempDir())
	all := &identity.Contexts{}
	all.Put(fakeadmin.Serve(t, f))
	contexts = filepath.Join(t.TempDir(), "contexts.yaml")
	if err := identity.SaveContexts(contexts, all); err != nil {
		t.Fatal(err)
	}
	return contexts
}

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

const oneWorkload = "apiVersion: ztmesh.dev/v1alpha1\nkind: Workload\nmetadata: {namespace: shop, name: web}\nspec: {}\n"

func runFlaky(t *testing.T, f *flaky, args ...string) (code int, stdout, stderr string) {
	t.Helper()
	var out, errs bytes.Buffer
	a := &app{in: strings.NewReader(oneWorkload), out: &out, err: &errs, now: time.Now}
	code = a.main(t.Context(), append(args, "--config", serveFlaky(t, f)), nil)
	return code, out.String(), errs.String()
}

func TestApplyAsksAgainWithTheSameKey(t *testing.T) {
	unknown := status.Error(codes.DeadlineExceeded, "outcome unknown")
	away := status.Error(codes.Unavailable, "no leader")
	f := &flaky{errs: []error{unknown, away}}
	code, out, stderr := runFlaky(t, f, "apply", "-f", "-", "--no-wait")
	if code != exitOK || !strings.Contains(out, "revision 7 committed") {
		t.Fatalf("exit %d\n%s%s", code, out, stderr)
	}
	if len(f.keys) != 3 || len(f.keys[0]) != 32 || len(slices.Compact(f.keys)) != 1 {
		t.Fatalf("keys = %q, want three times the same", f.keys)
	}
}

func TestApplyReportsAnUnknownOutcome(t *testing.T) {
	f := &flaky{errs: slices.Repeat([]error{status.Error(codes.DeadlineExceeded, "outcome unknown")}, 1000)}
	code, _, stderr := runFlaky(t, f, "apply", "-f", "-", "--no-wait", "--request-timeout", "2s")
	if code != exitUnknown || !strings.Contains(stderr, "the outcome is not known") ||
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
	if code != exitError || !strings.Contains(stderr, "each call is limited to 200ms; use --request-timeout") || len(f.keys) > 0 {
		t.Errorf("exit code %d, %s", code, stderr)
	}
}

// TestNoLeaderIsNoUnknownOutcome checks that the outcome is not reported as unknown if the server responds
// that it changed nothing.
func TestNoLeaderIsNoUnknownOutcome(t *testing.T) {
	none := must(status.New(codes.Unavailable, "no leader").WithDetails(protoadapt.MessageV1Of(&ztv1.NothingChanged{}))).Err()
	f := &flaky{errs: slices.Repeat([]error{none}, 1000)}
	code, _, stderr := runFlaky(t, f, "token", "create", "--server", "--request-timeout", "2s")
	if code != exitError || strings.Contains(stderr, "not known") || len(slices.Compact(f.keys)) != 1 {
		t.Fatalf("exit %d\n%s", code, stderr)
	}
	f.errs = append([]error{status.Error(codes.Unavailable, "going away")}, slices.Repeat([]error{none}, 1000)...)
	if code, _, stderr = runFlaky(t, f, "token", "create", "--server", "--request-timeout", "2s"); code != exitUnknown {
		t.Fatalf("after an answer that was lost, exit %d\n%s", code, stderr)
	}
}

// TestCommandToRunNext checks that the suggested retry command is quoted so that a shell parses it into the
// original arguments.
func TestCommandToRunNext(t *testing.T) {
	a := &app{args: []string{"block", "shop/web", "--reason", "it's \"INC-42\" $HOME"}}
	if got, want := a.retryCommand("k1"), `ztctl block shop/web --reason 'it'\''s "INC-42" $HOME' --idempotency-key k1`; got != want {
		t.Errorf("%s\nwant %s", got, want)
	}
	a.args = []string{"apply", "-f", "shop", "--idempotency-key=k0"}
	if got, want := a.retryCommand("k0"), "ztctl apply -f shop --idempotency-key=k0"; got != want {
		t.Errorf("%s\nwant %s", got, want)
	}
	for _, args := range [][]string{{"block", "--for", "1h", "w"}, {"block", "--for=1h", "w"}} {
		if got := strings.Join(replaceFlag(args, "--for", "--until", "T"), " "); got != "block --until T w" {
			t.Error(got)
		}
	}
}

func TestApplyRefusedIsNotRepeated(t *testing.T) {
	f := &flaky{errs: []error{status.Error(codes.PermissionDenied, "no")}}
	if code, _, stderr := runFlaky(t, f, "apply", "-f", "-"); code != exitError || len(f.keys) != 1 || !strings.Contains(stderr, "ztctl: no\n") {
		t.Fatalf("exit %d after %d applies\n%s", code, len(f.keys), stderr)
	}
}

// TestEmptyCommitsNothingWithAnOlderServer checks that apply --empty commits nothing if the server is too old
// to support --empty.
func TestEmptyCommitsNothingWithAnOlderServer(t *testing.T) {
	f := &flaky{}
	if code, _, stderr := runFlaky(t, f, "apply", "-f", "-", "--empty", "bank"); code != exitError || len(f.keys) != 0 || !strings.Contains(stderr, "namespace bank was not emptied") {
		t.Fatalf("exit %d after %d applies\n%s", code, len(f.keys), stderr)
	}
}

// TestCreateTokenAsksAgainWithTheSameKey checks that a retry cannot create a second join token.
func TestSessionEndSparesNamesakesWithAnOlderServer(t *testing.T) {
	for _, test := range []struct {
		args, ended string
		code        int
	}{{"corp:id-anna", "1", exitOK}, {"corp:id-anna --dry-run", "", exitOK}, {"corp:anna", "", exitError}, {"corp:id-mallory", "2", exitOK}} {
		f := &flaky{}
		code, stdout, stderr := runFlaky(t, f, strings.Fields("session end --provider corp --subject "+test.args)...)
		if ended := strings.Join(f.ended, " "); code != test.code || ended != test.ended || strings.Contains(stdout, "2 logins") {
			t.Errorf("session end --subject %s exited with %d and ended %q, want %d and %q\n%s%s", test.args, code, ended, test.code, test.ended, stdout, stderr)
		}
	}
}

func TestCreateTokenAsksAgainWithTheSameKey(t *testing.T) {
	f := &flaky{errs: []error{status.Error(codes.Unavailable, "going away")}}
	code, _, stderr := runFlaky(t, f, "token", "create", "--server")
	if code != exitOK || f.tokens != 2 || len(f.keys[0]) != 32 || f.keys[0] != f.keys[1] {
		t.Fatalf("exit %d after %d calls with %q\n%s", code, f.tokens, f.keys, stderr)
	}
}

// writer adapts a function to the io.Writer interface.
type writer func(string)

func (w writer) Write(b []byte) (int, error) { w(string(b)); return len(b), nil }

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
		a := &app{in: strings.NewReader(oneWorkload), out: &bytes.Buffer{}, err: notes, now: time.Now}
		if code := a.main(t.Context(), append(args, "--config", path), nil); code != exitOK || strings.Count(errs.String(), "waiting") != 1 {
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
		a := &app{in: strings.NewReader(oneWorkload), out: &bytes.Buffer{}, err: notes, now: time.Now}
		if code := a.main(ctx, append(args, "--config", path), nil); code != exitError || !strings.HasSuffix(errs.String(), "\nztctl: interrupted\n") {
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

func TestPeopleGetColourAndProgramsDoNot(t *testing.T) {
	changes := []*ztv1.Change{{Action: "change", Kind: "Grant", Namespace: "shop", Name: "g", Before: "a: 1\n", After: "a: 2\n"}}
	for _, color := range []bool{true, false} {
		var out bytes.Buffer
		(&app{out: &out, color: color}).printChanges(changes)
		plain := strings.NewReplacer(red, "", green, "", bold, "", "\x1b[0m", "").Replace(out.String())
		if want := "~ Grant shop/g\n    @@ -1,1 +1,1 @@\n    -a: 1\n    +a: 2\n0 added, 1 changed, 0 removed\n"; plain != want {
			t.Errorf("got:\n%s\nwant:\n%s", plain, want)
		}
		if got := plain != out.String(); got != color {
			t.Errorf("coloured = %v, want %v", got, color)
		}
	}
}

// TestInterruptedWaitIsUnconfirmed checks that Ctrl-C while waiting for proxies reports the change as
// committed.
func TestInterruptedWaitIsUnconfirmed(t *testing.T) {
	ctx, interrupt := context.WithCancel(t.Context())
	person := &impatient{interrupt: interrupt}
	a := &app{in: strings.NewReader(oneWorkload), out: &bytes.Buffer{}, err: person, now: time.Now, progress: true}
	code := a.main(ctx, []string{"apply", "-f", "-", "--config", serveFlaky(t, &flaky{})}, nil)
	for _, want := range []string{"waiting for revision 7: 1 affected proxy: 1 sent", "ztctl: revision 7 is committed, but not all proxies have confirmed it (1 affected proxy"} {
		if !strings.Contains(person.String(), want) {
			t.Errorf("stderr lacks %q:\n%s", want, person)
		}
	}
	if code != exitUnconfirmed {
		t.Errorf("exit %d, want %d", code, exitUnconfirmed)
	}
}

// impatient calls interrupt as soon as something is written to it.
type impatient struct {
	bytes.Buffer
	interrupt func()
}

func (i *impatient) Write(b []byte) (int, error) {
	if len(b) > 0 {
		defer i.interrupt()
	}
	return i.Buffer.Write(b)
}
