package main

import (
	"bytes"
	"context"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// TestChurn checks that instances come and go on three servers while changes reach exactly the expected proxies.
func TestChurn(t *testing.T) {
	b := &bench{
		load: workload{services: 30, proxies: 1}, rounds: 1, repeat: 1, servers: 3, timeout: defaultTimeout, profiles: t.TempDir(),
		churnRate: 2, churnFor: time.Second, only: []string{churn}, progress: t.Logf,
	}
	if err := b.validate(); err != nil {
		t.Fatal(err)
	}
	r, err := b.run(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	for experiment, reached := range map[string]int{cold: 30, churnGrant: 2, churnEndpoint: callersPerService} {
		if row := r.find(kindMesh, experiment); row == nil || row.Reached != reached {
			t.Errorf("%s did not reach %d proxies: %+v", experiment, reached, row)
		}
	}
	if r.Churn.Achieved == 0 || r.Churn.RSSPerServer == 0 || r.Churn.FailedChanges+r.Churn.FailedConnections > 0 {
		t.Errorf("churn: %+v", r.Churn)
	}
	if info, err := os.Stat(filepath.Join(b.profiles, "churn.pprof")); err != nil || info.Size() == 0 {
		t.Errorf("no profile: %v", err)
	}
	var out bytes.Buffer
	if err := r.figures(b.load, &out); err != nil || !strings.Contains(out.String(), "churn-endpoint-p99") {
		t.Errorf("figures: %v\n%s", err, out.String())
	}
}

// TestInvalidChurn checks that options that cannot be measured are rejected.
func TestInvalidChurn(t *testing.T) {
	for want, change := range map[string]func(*bench){
		"--servers must":       func(b *bench) { b.servers = 0 },
		"--against none":       func(b *bench) { b.baselines = []string{kindFloor} },
		"needs one server":     func(b *bench) { b.only = []string{reconnect} },
		"--churn must":         func(b *bench) { b.churnRate = -1 },
		"set --churn":          func(b *bench) { b.churnRate, b.only = 0, []string{churn} },
		"--churn-for must":     func(b *bench) { b.churnFor = 0 },
		"at least 28 services": func(b *bench) { b.load.services = 27 },
	} {
		b := &bench{load: workload{services: 28, proxies: 1}, rounds: 1, repeat: 1, servers: 3, churnRate: 1, churnFor: time.Second}
		if err := b.validate(); err != nil {
			t.Fatal(err)
		}
		change(b)
		if err := b.validate(); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

// TestFailedConnections checks that a failed connection is counted during churn, and is an error at other times.
func TestFailedConnections(t *testing.T) {
	l, err := net.Listen("tcp", anyPort)
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	ctx, stop := context.WithCancel(t.Context())
	go func() {
		defer stop()
		for range 2 { // the second attempt shows that the proxy has noticed the first failure
			if c, err := l.Accept(); err == nil {
				c.Close()
			}
		}
	}()
	f := newProxyGroup()
	f.keepConnected(ctx, f.newProxy(instance{ID: "a"}), l.Addr().String(), nil)
	for _, busy := range []bool{true, false} {
		if _, err := f.await(t.Context(), nil, busy); (err == nil) != busy {
			t.Errorf("busy %t: got error %v", busy, err)
		}
	}
	for _, want := range []bool{true, false} {
		if got, err := f.handle(t.Context(), request{Op: "failures"}); err != nil || (got.Failures > 0) != want {
			t.Errorf("got %d failures and error %v, want failures: %t", got.Failures, err, want)
		}
	}
}
