package claims

import (
	"context"
	"errors"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/internal/wire/errinfo"
	"github.com/ztmesh/ztmesh/internal/wire/nodeheader"
	"github.com/ztmesh/ztmesh/internal/zttest/errinfotest"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const home, away, nat, balancer = "10.0.0.1", "10.0.0.2", "192.0.2.1", "192.0.2.9"

var (
	direct    = &logv1.Instance{Id: "i", Address: home, ProvenAddress: home}
	behindNAT = &logv1.Instance{Id: "i", Address: home, DialAddress: nat, ProvenAddress: nat}
	balanced  = &logv1.Instance{Id: "i", Address: home, ProvenAddress: balancer}
)

func agent(session, source, address string) *ztv1.Claimant {
	return &ztv1.Claimant{Session: session, Source: source, Address: address}
}

func proxy(source string) *ztv1.Claimant { return &ztv1.Claimant{Source: source} }

func newRegistry(i *logv1.Instance) *Registry {
	return New(Config{Instance: func(string) (*logv1.Instance, bool) { return i, true }, Changed: func() {}, Logger: slog.New(slog.DiscardHandler), Now: time.Now})
}

func mustHold(t *testing.T, r *Registry, i *logv1.Instance, c *ztv1.Claimant) (context.Context, func()) {
	t.Helper()
	ctx, release, err := r.Hold(t.Context(), i, c)
	if err != nil {
		t.Fatalf("%v cannot hold the instance: %v", c, err)
	}
	return ctx, release
}

// TestWhoIsACopy checks which callers may change an instance that is running, on the holder's server and on
// another server.
func TestWhoIsACopy(t *testing.T) {
	for _, tt := range []struct {
		name           string
		instance       *logv1.Instance
		holder, caller *ztv1.Claimant
		want           codes.Code
	}{
		{"a copy", direct, agent("a", home, home), agent("b", away, away), codes.Aborted},
		{"a copy on the same host", direct, agent("a", home, home), agent("b", home, home), codes.Aborted},
		{"a copy with an older agent", direct, agent("a", home, home), proxy(away), codes.Aborted},
		{"a copy of an older agent", direct, proxy(home), agent("b", away, away), codes.Aborted},
		{"a copy without an agent", direct, proxy(home), proxy(away), codes.Aborted},
		{"a copy behind the same NAT", behindNAT, agent("a", nat, home), agent("b", nat, away), codes.Aborted},
		{"a copy with the same private address", behindNAT, proxy(nat), agent("b", away, home), codes.Aborted},
		{"a copy behind the same load balancer", balanced, agent("a", balancer, home), agent("b", balancer, away), codes.Aborted},
		{"an older copy that moves through a load balancer", balanced, proxy(balancer), agent("", "192.0.2.10", away), codes.Aborted},
		{"an older copy behind the same NAT", behindNAT, agent("a", nat, home), agent("", nat, away), codes.Aborted},
		{"a copy that has taken the address", direct, agent("a@1", away, away), agent("b@2", home, home), codes.Aborted},
		{"an upgraded agent whose Envoy connects directly", direct, proxy(home), agent("a", home, home), codes.OK},
		{"an agent that has been accepted since it connected", direct, agent("a@1", home, home), agent("a", home, home), codes.OK},
		{"a host that changes its address", direct, agent("a", home, home), agent("a", away, away), codes.OK},
		{"another address of a load balancer", balanced, agent("a", balancer, home), agent("a", "192.0.2.10", home), codes.OK},
		{"the same without an agent", balanced, proxy(balancer), proxy("192.0.2.10"), codes.OK},
		{"a server inside the NAT", behindNAT, proxy(nat), proxy(home), codes.OK},
		{"the registered machine", direct, agent("b", away, away), agent("a", home, home), codes.OK},
	} {
		synctest.Test(t, func(t *testing.T) {
			one, other := newRegistry(tt.instance), newRegistry(tt.instance)
			time.Sleep(reconnectTime)
			mustHold(t, one, tt.instance, tt.holder)
			other.Receive("one", one.Subscribe().Take())
			for _, r := range []*Registry{one, other} {
				err := r.MayChange(t.Context(), tt.instance, tt.caller, true)
				if status.Code(err) != tt.want || (len(r.Conflicts()) == 1) != (err != nil) || r.Rejects(tt.instance, tt.caller) != (err != nil) {
					t.Errorf("%s: got %v with conflicts %v, want %v", tt.name, err, r.Conflicts(), tt.want)
				}
				if err != nil && tt.want == codes.Aborted {
					errinfotest.Check(t, err, errinfo.DuplicateInstance)
				}
			}
		})
	}
}

// TestOriginalRestarts checks that a running copy cannot take over while the original restarts, and that it can
// when the original stays away.
func TestOriginalRestarts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, clone := newRegistry(direct), agent("copy", away, away)
		_, stop := mustHold(t, r, direct, agent("first", home, home))
		rejectFor := func(d time.Duration) {
			t.Helper()
			for start := time.Now(); time.Since(start) < d; time.Sleep(5 * time.Second) {
				if err := r.MayChange(t.Context(), direct, clone, true); status.Code(err) != codes.Aborted {
					t.Fatalf("after %v, the copy got %v", time.Since(start), err)
				}
			}
		}
		rejectFor(time.Hour)
		stop()
		rejectFor(maxAbsence - time.Minute)
		_, stop = mustHold(t, r, direct, agent("second", home, home))
		rejectFor(time.Minute)
		stop()
		time.Sleep(maxAbsence)
		mustHold(t, r, direct, clone)
		if err := r.MayChange(t.Context(), direct, clone, true); err != nil || len(r.Conflicts()) > 0 {
			t.Errorf("after the original has gone: %v, conflicts %v", err, r.Conflicts())
		}
	})
}

// TestMovedMachine checks that a machine that has moved is admitted at once after a clean stop, and shortly
// after its previous connection times out otherwise.
func TestMovedMachine(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, moved := newRegistry(direct), agent("second", away, away)
		time.Sleep(reconnectTime)
		_, stop := mustHold(t, r, direct, agent("first", home, home))
		time.AfterFunc(closeDelay/2, stop)
		if err := r.MayChange(t.Context(), direct, moved, true); err != nil {
			t.Errorf("after a clean stop: %v", err)
		}
		_, stop = mustHold(t, r, direct, agent("first", home, home))
		if err := r.MayChange(t.Context(), direct, moved, true); err == nil {
			t.Error("the machine was admitted while its previous connection was open")
		}
		stop()
		time.Sleep(reconnectTime)
		if err := r.MayChange(t.Context(), direct, moved, true); err != nil {
			t.Errorf("after a timeout: %v", err)
		}
	})
}

// TestServerFails checks that a copy that reconnects first after a server failure cannot change the instance,
// and loses its stream when the original reconnects to another server.
func TestServerFails(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		failed, one, other := newRegistry(direct), newRegistry(direct), newRegistry(direct)
		original, clone := agent("a", home, home), agent("b", away, away)
		mustHold(t, failed, direct, original)
		one.Receive("failed", failed.Subscribe().Take())
		time.Sleep(time.Hour)
		one.Lost("failed")
		stream, _ := mustHold(t, one, direct, clone)
		for _, moves := range []bool{true, false} {
			if err := one.MayChange(t.Context(), direct, clone, moves); !errors.Is(err, ErrReconnecting) {
				t.Errorf("the copy got %v", err)
			}
		}
		other.Receive("one", one.Subscribe().Take())
		mustHold(t, other, direct, original)
		one.Receive("other", other.Subscribe().Take())
		if err := context.Cause(stream); status.Code(err) != codes.Aborted {
			t.Errorf("the copy's stream ended with %v", err)
		}
		other.Receive("one", one.Subscribe().Take())
		if len(other.Conflicts()) != 1 {
			t.Error("the other server does not report the conflict")
		}
		time.Sleep(conflictLife)
		if len(other.Conflicts()) != 0 {
			t.Error("the conflict is still reported after the copy has stopped")
		}
	})
}

// TestOriginalReturns checks that an original that was only disconnected displaces a copy that has moved the
// instance in the meantime, also on a server that has never seen the original.
func TestOriginalReturns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		taken := &logv1.Instance{Id: "i", Address: away, ProvenAddress: away}
		r, original := newRegistry(taken), agent(nodeheader.WithTenure("a", time.Now()), home, home)
		time.Sleep(time.Hour)
		stream, _ := mustHold(t, r, taken, agent(nodeheader.WithTenure("b", time.Now()), away, away))
		for _, other := range []*ztv1.Claimant{agent("third", nat, nat), agent("restarted", home, home)} {
			if err := r.Admit(t.Context(), taken, other); status.Code(err) != codes.Aborted {
				t.Errorf("%v got %v", other, err)
			}
		}
		mustHold(t, r, taken, original)
		if err := context.Cause(stream); status.Code(err) != codes.Aborted {
			t.Errorf("the copy's stream ended with %v", err)
		}
		if err := r.MayChange(t.Context(), taken, original, true); err != nil {
			t.Errorf("the original cannot restore its address: %v", err)
		}
	})
}
