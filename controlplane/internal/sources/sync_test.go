package sources

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

var pay = spec.Ref{Namespace: "shop", Name: "pay"}

// bed runs a Follower with a fake clock. The Credential shop/pay follows the Secret pay. Reads of other Secrets hang.
type bed struct {
	*Follower
	t *testing.T

	mu       sync.Mutex
	state    *state.State
	follower bool
	secret   string
	chains   map[string]string // the TLS Secrets of the namespace certs
	err      error             // of each read
	reads    int
	problems map[string]string
	failing  bool
	warnings int // how often failing was set
}

func withBed(t *testing.T, test func(*testing.T, *bed)) {
	synctest.Test(t, func(t *testing.T) {
		b := &bed{t: t, state: state.New(), secret: "first", problems: map[string]string{}}
		b.commit(&logv1.Entry{Op: &logv1.Entry_Init{Init: &logv1.Init{TrustDomain: "shop.example", ClusterId: "c", Admin: &logv1.Admin{Name: "root", Role: "admin"}}}})
		b.follow("pay", "")
		b.Follower = New(Config{
			Secrets: b.read, Store: b.store, Views: view.NewCache(), Logger: slog.New(slog.DiscardHandler),
			State:        func() (st *state.State) { b.locked(func() { st = b.state }); return st },
			IsLeader:     func() (leads bool) { b.locked(func() { leads = !b.follower }); return leads },
			Report:       func(credential, problem, _ string) { b.locked(func() { b.problems[credential] = problem }) },
			Unrestricted: func(string, bool) {},
			Failing: func(_ string, since time.Time) {
				b.locked(func() {
					if b.failing = !since.IsZero(); b.failing {
						b.warnings++
					}
				})
			},
		})
		ctx, cancel := context.WithCancel(t.Context())
		var running sync.WaitGroup
		running.Go(func() { _ = b.Run(ctx) })
		defer running.Wait()
		defer cancel()
		b.expect("the start", time.Second, 1, "first")
		test(t, b)
	})
}

func (b *bed) locked(f func()) {
	b.mu.Lock()
	defer b.mu.Unlock()
	f()
}

func (b *bed) commit(e *logv1.Entry) {
	b.locked(func() {
		e.Format, e.When = state.FormatOf(e), timestamppb.Now()
		next, r := state.Apply(b.state, b.state.Index()+1, e)
		if b.state = next; r.Err != nil {
			b.t.Error(r.Err)
		}
	})
}

func (b *bed) current() (st *state.State) {
	b.locked(func() { st = b.state })
	return st
}

func (b *bed) apply(kind, namespace, name, body string, checks ...*logv1.CredentialCheck) {
	docs, problems := spec.Parse([]spec.File{{Content: fmt.Appendf(nil,
		"{apiVersion: ztmesh.dev/v1alpha1, kind: %s, metadata: {namespace: %s, name: %s}, spec: {%s}}", kind, namespace, name, body)}})
	if len(docs) != 1 {
		b.t.Fatal(problems)
	}
	lineage := b.current().Lineage()
	b.commit(&logv1.Entry{Op: &logv1.Entry_Apply{Apply: &logv1.Apply{
		Lineage: lineage[:], ValidatedAt: b.current().Revision(), Credentials: checks,
		Puts: []*logv1.Put{{Key: &logv1.Key{Kind: kind, Namespace: namespace, Name: name}, Document: spec.Canonical(docs[0])}},
	}}})
}

func (b *bed) follow(name, more string) {
	b.apply("Credential", "shop", name, "hosts: [a.example], header: {name: x-key}, source: {kubernetes: {cluster: main, secret: "+name+"}}"+more)
}

func (b *bed) read(ctx context.Context, _, namespace, name string) (map[string][]byte, map[string]string, error) {
	if namespace == "certs" {
		b.mu.Lock()
		defer b.mu.Unlock()
		return map[string][]byte{"tls.crt": []byte(b.chains[name]), "tls.key": []byte("key")}, nil, nil
	}
	if name != pay.Name {
		<-ctx.Done()
		return nil, nil, ctx.Err()
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.reads++
	return map[string][]byte{"key": []byte(b.secret)}, map[string]string{hostsAnnotation: "a.example"}, b.err
}

// store stores a value without encrypting it.
func (b *bed) store(_ context.Context, req *ztv1.StoreCredentialRequest) error {
	if strings.HasPrefix(string(req.Value), "invalid") {
		return status.Error(codes.InvalidArgument, "the value is not PEM text")
	}
	st := b.current()
	if string(st.CredentialValue(req.Credential).GetSealed()) == string(req.Value) {
		return nil
	}
	op := &logv1.PutCredential{Value: &logv1.CredentialValue{Credential: req.Credential, Sealed: req.Value, Binding: []byte("{}")}, Base: st.NamespaceRevision("shop")}
	if v, err := b.cfg.Views.At(st); err == nil {
		if c, ok := v.Index.Credential(pay); ok {
			op.Value.SetBy = c.Source.String()
			if binding, _ := v.Index.Binding(pay); binding.Token() == req.Binding {
				op.Value.Binding = credentials.EncodeBinding(binding)
			} else {
				op.Value.Binding = st.CredentialValue(req.Credential).GetBinding()
			}
		}
	}
	if len(st.SealedCredentialKey()) == 0 {
		op.SealedKey = []byte("key")
	}
	b.commit(&logv1.Entry{Op: &logv1.Entry_PutCredential{PutCredential: op}})
	return nil
}

// expect lets time pass. It then checks the number of reads since the previous call, and the stored value.
func (b *bed) expect(event string, d time.Duration, reads int, value string) {
	b.t.Helper()
	time.Sleep(d)
	synctest.Wait()
	b.mu.Lock()
	defer b.mu.Unlock()
	if got := string(b.state.CredentialValue(pay.String()).GetSealed()); b.reads != reads || got != value {
		b.t.Errorf("%s after %s: got %d reads and the value %q, want %d and %q", d, event, b.reads, got, reads, value)
	}
	b.reads = 0
}

func TestPolling(t *testing.T) {
	withBed(t, func(_ *testing.T, b *bed) {
		b.locked(func() { b.secret = "second" })
		b.apply("Workload", "shop", "web", "")
		b.expect("a rotation and an unrelated change", 25*time.Second, 0, "first")
		b.expect("that", 5*time.Second, 1, "second")
		b.expect("the first poll", 2*time.Minute, 4, "second")
	})
}

func TestChangesAreReadAtOnce(t *testing.T) {
	withBed(t, func(t *testing.T, b *bed) {
		b.follow("pay", ", rotateAfter: 700h")
		b.expect("an edit", time.Second, 1, "first")
		b.apply("Service", "shop", "pay", "external: {hosts: [a.example], port: 443, credential: pay}")
		b.expect("a new destination", time.Second, 1, "first")
		b.apply("Workload", "shop", "web", "", &logv1.CredentialCheck{
			Credential: pay.String(), BindingHash: state.BindingHash(b.current().CredentialValue(pay.String())), Erase: "an edit that was undone",
		})
		b.expect("an erasure", time.Second, 1, "first")

		b.locked(func() { b.follower, b.secret = true, "second" })
		b.expect("the loss of leadership", time.Minute, 0, "first")
		if _, _, err := b.Refresh(t.Context(), pay); !errors.Is(err, ErrNotFollowed) {
			t.Errorf("refreshing on a follower: got %v, want ErrNotFollowed", err)
		}
		b.locked(func() { b.follower = false })
		b.expect("an election", time.Second, 1, "second")

		b.apply("Mesh", "mesh", "mesh", "trustDomain: shop.example, kubernetes: [{name: main, provider: main, podsBelongTo: {shop: bank}}]")
		b.expect("the Mesh withdrew the source", time.Second, 0, "")
	})
}

// TestRejectedEdits makes edits that the source does not authorize. Each costs a second read for the earlier settings.
func TestRejectedEdits(t *testing.T) {
	withBed(t, func(t *testing.T, b *bed) {
		edit := func(settings, secret string) {
			b.apply("Credential", "shop", "pay", "hosts: [a.example, b.example], "+settings+", source: {kubernetes: {cluster: main, "+secret+"}}")
		}
		b.locked(func() { b.secret = "second" })
		edit("header: {name: x-key}", "secret: pay")
		b.expect("a new host and a rotation", 500*time.Millisecond, 2, "second")
		if problem, _, _ := b.Refresh(t.Context(), pay); !strings.Contains(problem, "b.example") {
			t.Errorf("got the problem %q, want one about b.example", problem)
		}
		b.expect("a refresh", 0, 2, "second")
		edit("header: {name: x-other}", "secret: pay")
		b.expect("another header", 500*time.Millisecond, 2, "second")
		edit("header: {name: x-key}", "secret: pay, key: missing")
		b.expect("another source", 500*time.Millisecond, 1, "second")

		b.apply("Mesh", "mesh", "mesh", "trustDomain: shop.example, kubernetes: [{name: main, provider: main, podsBelongTo: {shop: bank}}]")
		edit("header: {name: x-other}", "secret: pay")
		b.expect("the withdrawal of a suspended value", 500*time.Millisecond, 0, "")
	})
}

func TestRetries(t *testing.T) {
	withBed(t, func(t *testing.T, b *bed) {
		b.locked(func() { b.err = errors.New("unreachable") })
		if problem, _, err := b.Refresh(t.Context(), pay); err != nil || !strings.HasSuffix(problem, "unreachable") {
			t.Errorf("refreshing from an unreachable source: got %q, %v; want its error as the problem", problem, err)
		}
		b.expect("a failure", 16*time.Second, 5, "first") // after 0, 1, 3, 7 and 15 seconds
		b.expect("five failures", 80*time.Second, 3, "first")
		b.locked(func() { b.err, b.secret = nil, "second" })
		b.expect("the recovery", 30*time.Second, 1, "second")
		if problem := b.problems[pay.String()]; problem != "" {
			t.Errorf("after the recovery: got the problem %q, want none", problem)
		}
	})
}

func TestOnlyLastingFailuresWarn(t *testing.T) {
	withBed(t, func(t *testing.T, b *bed) {
		fail := func(d time.Duration) {
			b.locked(func() { b.err = errors.New("unreachable") })
			for range minFailures {
				if _, _, err := b.Refresh(t.Context(), pay); err != nil {
					t.Fatal(err)
				}
			}
			time.Sleep(d)
			synctest.Wait()
		}
		repair := func() {
			b.locked(func() { b.err = nil })
			time.Sleep(pollInterval)
			synctest.Wait()
		}
		for range 3 {
			fail(5 * time.Second)
			repair()
		}
		if b.warnings > 0 {
			t.Errorf("brief failures caused %d warnings, want none", b.warnings)
		}
		for name, end := range map[string]func(){"a repair": repair, "the loss of leadership": func() {
			b.locked(func() { b.follower = true })
			time.Sleep(time.Second)
			synctest.Wait()
		}} {
			b.locked(func() { b.follower = false })
			if fail(16 * time.Second); !b.failing {
				t.Errorf("before %s: a lasting failure caused no warning", name)
			}
			if end(); b.failing {
				t.Errorf("the warning outlasted %s", name)
			}
		}
	})
}

func TestRefreshOvertakesPolls(t *testing.T) {
	withBed(t, func(t *testing.T, b *bed) {
		for i := range 5 * concurrency {
			b.follow(fmt.Sprint("slow-", i), "")
		}
		time.Sleep(2 * time.Minute)
		b.locked(func() { b.secret, b.reads = "second", 0 })
		began := time.Now()
		if problem, _, err := b.Refresh(t.Context(), pay); problem != "" || err != nil || time.Since(began) > 0 {
			t.Errorf("refreshing: got %q, %v after %s; want success without waiting", problem, err, time.Since(began))
		}
		b.expect("a refresh", 0, 1, "second")
	})
}

func TestListenerSecret(t *testing.T) {
	withBed(t, func(_ *testing.T, b *bed) {
		point := func(secret string) {
			b.apply("Credential", "shop", "pay, derivedFrom: {kind: Gateway, namespace: shop, name: g}",
				"hosts: ['*'], certificate: {}, source: {kubernetes: {cluster: main, namespace: certs, secret: "+secret+"}}")
		}
		b.locked(func() { b.chains = map[string]string{"a": "A", "bad": "invalid"} })
		for _, unusable := range []string{"bad", "late"} {
			point("a")
			b.expect("a reference to a Secret", time.Second, 0, "A\nkey")
			point("absent")
			b.expect("a reference to a missing Secret", handoverTime/2, 0, "A\nkey")
			point(unusable)
			b.expect("a reference to the Secret "+unusable, handoverTime/2-time.Second, 0, "A\nkey")
			b.expect("the handover", 5*time.Second, 0, "")
		}
		b.locked(func() { b.chains["late"] = "B" })
		b.expect("the Secret's creation", 3*time.Second, 0, "B\nkey")
		point("a")
		b.expect("a reference to another Secret", time.Second, 0, "A\nkey")
		b.locked(func() { clear(b.chains) })
		b.expect("the Secret's deletion", 35*time.Second, 0, "")
	})
}
