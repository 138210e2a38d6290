//go:build soak && linux

package soak

import (
	"context"
	"fmt"
	"os"
	"os/signal"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/trial"
)

// An activity is repeated for the whole run. It receives a number that it has not received before.
type activity struct {
	name  string
	every time.Duration
	do    func(ctx context.Context, n int) error

	// These fields belong to the goroutine that runs the activity.
	due            time.Time
	passed, failed int
	failures       []string // the first few
}

// repeat runs activities one at a time until the end. Each runs at least once, unless ctx is canceled.
func repeat(ctx context.Context, end time.Time, activities ...*activity) {
	for {
		a := activities[0]
		for _, other := range activities {
			if other.due.Before(a.due) {
				a = other
			}
		}
		if !a.due.IsZero() && (a.due.After(end) || time.Now().After(end)) {
			return
		}
		select {
		case <-ctx.Done():
			return
		case <-time.After(time.Until(a.due)):
			a.once(ctx)
		}
	}
}

func (a *activity) once(ctx context.Context) {
	a.due = time.Now().Add(a.every)
	limited, cancel := context.WithTimeout(ctx, 2*patience)
	defer cancel()
	switch err := a.do(limited, a.passed+a.failed); {
	case err == nil:
		a.passed++
	case ctx.Err() == nil:
		if a.failed++; a.failed <= 5 {
			failure := fmt.Sprintf("%s %s: %v", time.Now().Format(time.TimeOnly), a.name, err)
			a.failures = append(a.failures, failure)
			fmt.Println("failed:", failure)
		}
	}
}

// TestSoak runs for ZT_MINUTES minutes, and writes its samples to the file ZT_SAMPLES.
func TestSoak(t *testing.T) {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	t.Cleanup(stop) // runs last, so that a second signal does not interrupt the cleanup
	length := time.Duration(trial.Number(t, "ZT_MINUTES", 60)) * time.Minute
	m := startMesh(ctx, t)
	if length >= shortestJudged {
		m.Check(m.fillTokenCaches(ctx))
	}
	s := newSampler(m, length)
	lanes := [][]*activity{
		{{name: "sample", every: min(10*time.Second, length/12), do: s.sample}},
		{{name: "HTTP through sidecars", every: 250 * time.Millisecond, do: m.requests}},
		{{name: "TCP through sidecars", every: time.Second, do: m.connection}},
		{{name: "egress gateway", every: time.Second, do: m.external}},
		{{name: "login, WebSocket, logout", every: 5 * time.Second, do: m.visit}},
		{ // One administrator makes all changes, because a root rotation replaces the credential.
			{name: "grant", every: 20 * time.Second, do: m.grant},
			{name: "workload, instance, Block", every: time.Minute, do: m.instance},
			{name: "server restart", every: 2 * time.Minute, do: m.restartServer},
			{name: "gateway certificate", every: 2 * time.Minute, do: m.replaceCertificate},
			{name: "intermediate rotation", every: 3 * time.Minute, do: m.command("ca", "renew")},
			{name: "key rotation", every: 4 * time.Minute, do: m.rotateKey},
			{name: "root rotation", every: 5 * time.Minute, do: m.command("ca", "rotate")},
		},
	}
	var running sync.WaitGroup
	for _, lane := range lanes {
		running.Go(func() { repeat(ctx, s.began.Add(length), lane...) })
	}
	running.Wait()
	s.report(length >= shortestJudged && ctx.Err() == nil)
	for _, lane := range lanes {
		for _, a := range lane {
			fmt.Printf("%-26s %6d passed %6d failed\n", a.name, a.passed, a.failed)
			for _, failure := range a.failures {
				t.Error(failure)
			}
		}
	}
	if ctx.Err() != nil {
		// A failed test keeps its directory, so stop the processes and remove it here.
		m.stop()
		os.RemoveAll(m.Dir)
		t.Error("the run was interrupted")
	}
}
