package agent_test

import (
	"context"
	"crypto/ecdsa"
	"crypto/x509"
	"errors"
	"io/fs"
	"maps"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

// halfLifeAhead returns the current time plus 30 seconds. An agent that uses this clock renews one-minute
// certificates every second.
func halfLifeAhead() time.Time { return time.Now().Add(30 * time.Second) }

// TestEnvoy enrolls an instance with a join token and checks that its proxy presents the workload
// certificate. This must still be true after a renewal, after Envoy is killed, and after the agent restarts
// without a token or server address.
func TestEnvoy(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "60s")
	web := start(t, c.config(t, "shop/web"))
	webDir := web.cfg.DataDir
	web.waitServing(t)

	cfg := withEnvoy(t, c.config(t, "shop/orders"))
	cfg.Now = halfLifeAhead
	orders := start(t, cfg)
	enrolled := orders.waitServing(t)
	addr := net.JoinHostPort(cfg.Address, "8080")
	presented := func() (cert *x509.Certificate) {
		t.Helper()
		mesh.Until(t, "Envoy accepts a connection from web", func() bool {
			var err error
			cert, err = dial(t, webDir, addr)
			return err == nil
		})
		return cert
	}

	first := presented()
	if got := c.instances("shop/orders"); len(got) != 1 || got[0].Instance != enrolled.Instance || got[0].Address != cfg.Address || !got[0].Connected {
		t.Errorf("registered instances: %v", got)
	}
	mesh.Until(t, "Envoy presents a renewed certificate", func() bool {
		now := presented()
		return now.SerialNumber.Cmp(first.SerialNumber) != 0 && !now.PublicKey.(*ecdsa.PublicKey).Equal(first.PublicKey)
	})

	pid := orders.envoyPID(t, 1)
	check(t, syscall.Kill(pid, syscall.SIGKILL))
	second := orders.envoyPID(t, 2)
	presented()

	orders.stop()
	if orders.err != nil {
		t.Errorf("the agent stopped with %v", orders.err)
	}
	if alive(pid) || alive(second) {
		t.Error("an Envoy is still running after its agent has stopped")
	}

	check(t, os.Remove(cfg.TokenFile))
	again := start(t, agent.Config{DataDir: cfg.DataDir, Envoy: cfg.Envoy})
	if now := again.waitServing(t); now.Instance != enrolled.Instance || now.Address != cfg.Address {
		t.Errorf("after a restart the agent is %+v, before it was %+v", now, enrolled)
	}
	presented()
	if got := c.instances("shop/orders"); len(got) != 1 {
		t.Errorf("registered instances after a restart: %v", got)
	}

	for _, r := range []*running{web, orders, again} {
		if text := r.log.String(); strings.Contains(text, "PRIVATE KEY") || strings.Contains(text, "zt1.") {
			t.Error("the log contains a secret")
		}
	}
}

// TestServerDown checks that an agent starts and serves while the control plane is down, and renews its
// certificates once the control plane is back.
func TestServerDown(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "60s")
	cfg := withEnvoy(t, c.config(t, "shop/orders"))
	cfg.Now = halfLifeAhead
	r := start(t, cfg)
	r.secrets(t)
	r.stop()
	c.Servers[0].Stop()

	r = start(t, cfg)
	before := r.secrets(t)
	mesh.Until(t, "a renewal fails", r.renewalFailed)
	if now := r.secrets(t); !maps.Equal(now, before) {
		t.Errorf("without a server, the secrets changed from %v to %v", before, now)
	}
	c.Servers[0].Start()
	mesh.Until(t, "a renewal succeeds", func() bool { return !maps.Equal(r.secrets(t), before) })
	if r.envoyPID(t, 1); len(r.lines("envoy started")) != 1 {
		t.Error("the Envoy was restarted")
	}
}

// TestFilesArePrivate checks that the data directory contains exactly the expected files, and that only their
// owner can access them.
func TestFilesArePrivate(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "1h")
	r := start(t, c.config(t, "shop/web"))
	r.secrets(t)
	mesh.Until(t, "the enrolment has finished", func() bool {
		_, err := os.Stat(filepath.Join(r.cfg.DataDir, "enrolling.json"))
		return errors.Is(err, fs.ErrNotExist)
	})
	want := map[string]bool{
		".": true, "accepted.xds": true, "agent.json": true, "bootstrap.json": true, "lock": true, "node.pem": true, "roots.pem": true,
		"portal.sock": true, "reserve": true, "sds.sock": true, "svid.pem": true, "xds.sock": true,
	}
	check(t, filepath.WalkDir(r.cfg.DataDir, func(path string, d fs.DirEntry, err error) error {
		check(t, err)
		info, err := d.Info()
		check(t, err)
		if info.Mode().Perm()&0o077 != 0 {
			t.Errorf("%s has mode %v", path, info.Mode())
		}
		name, err := filepath.Rel(r.cfg.DataDir, path)
		if !want[name] {
			t.Errorf("unexpected file %s", name)
		}
		delete(want, name)
		return err
	}))
	if len(want) > 0 {
		t.Errorf("missing: %v", want)
	}
	for _, name := range []string{"agent.json", "bootstrap.json"} {
		if b := must(os.ReadFile(filepath.Join(r.cfg.DataDir, name)))(t); strings.Contains(string(b), "PRIVATE KEY") {
			t.Errorf("%s contains a private key", name)
		}
	}
}

// TestStopWhileNoServerAnswers checks that an agent keeps trying to enroll until a server is up, and that it
// can stop while all servers are down.
func TestStopWhileNoServerAnswers(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "1h")
	cfg := c.config(t, "shop/web")
	c.Servers[0].Stop()
	r := start(t, cfg)
	mesh.Until(t, "it has tried to enrol", func() bool { return len(r.lines("no server enrols now")) > 0 })
	c.Servers[0].Start()
	r.waitServing(t)
	c.Servers[0].Stop()
}

func TestEnvoyMissing(t *testing.T) {
	t.Parallel()
	cfg := agent.Config{DataDir: mesh.ShortDir(t), Envoy: agent.Envoy{Path: "/nowhere/envoy"}}
	if err := start(t, cfg).waitError(t); !strings.Contains(err.Error(), "/nowhere/envoy") {
		t.Error(err)
	}
}

// TestRunAfterCancel checks that Run returns no error if its context was canceled before the call.
func TestRunAfterCancel(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "1h")
	cfg := withEnvoy(t, c.config(t, "shop/web"))
	a := must(agent.New(cfg))(t)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	check(t, a.Run(ctx))
}
