package agent_test

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestTokens checks that an agent without a suitable join token does not enroll, and that its error explains
// why.
func TestTokens(t *testing.T) {
	t.Parallel()
	c, other := newCluster(t, "1h"), newCluster(t, "1h")
	used := c.config(t, "shop/web")
	start(t, used).waitServing(t)
	for _, tt := range []struct {
		name, want string
		change     func(*agent.Config)
	}{
		{"used", "ztctl token create --workload shop/web", func(cfg *agent.Config) { cfg.TokenFile = used.TokenFile }},
		{"for another workload", "ztctl token create --workload shop/orders", func(cfg *agent.Config) { cfg.Workload = "shop/orders" }},
		{"for another cluster", "this server and the join token or pin belong to different clusters", func(cfg *agent.Config) { cfg.TokenFile = other.tokenFile(t, "shop/web", "") }},
		{"address of another instance", "belongs to another instance", func(cfg *agent.Config) {
			cfg.Address, cfg.Servers = used.Address, []string{relay(t, c.node(), nil)}
		}},
		{"no file", "no such file", func(cfg *agent.Config) { cfg.TokenFile += ".none" }},
		{"not a token", "not a join token of the form", func(cfg *agent.Config) { check(t, os.WriteFile(cfg.TokenFile, []byte("hello"), 0o600)) }},
	} {
		t.Run(tt.name, func(t *testing.T) {
			cfg := c.config(t, "shop/web")
			tt.change(&cfg)
			r := start(t, cfg)
			if err := r.waitError(t); !strings.Contains(err.Error(), tt.want) {
				t.Errorf("got error %q, want one that contains %q", err, tt.want)
			}
			if _, err := agent.ReadStatus(cfg.DataDir, time.Now()); !errors.Is(err, agent.ErrNotEnrolled) {
				t.Errorf("status: %v", err)
			}
		})
	}
	if got := c.instances("shop/web"); len(got) != 1 {
		t.Errorf("%d instances are registered", len(got))
	}
}

// TestLostAnswer stops an agent after the server has enrolled it but before the response arrives. The
// restarted agent must enroll as the same instance with the same join token.
func TestLostAnswer(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "1h")
	cfg := c.config(t, "shop/web")
	cfg.Address = "" // the server sees the address of the relay
	cut := make(chan struct{})
	direct := cfg.Servers
	cfg.Servers = []string{relay(t, c.node(), cut)}
	r := start(t, cfg)
	select {
	case <-cut:
	case <-time.After(mesh.Patience):
		t.Fatal("the server sent no response")
	}
	r.stop()
	if _, err := agent.ReadStatus(cfg.DataDir, time.Now()); !errors.Is(err, agent.ErrNotEnrolled) {
		t.Fatalf("status after the agent stopped: %v", err)
	}
	registered := c.instances("shop/web")
	if len(registered) != 1 {
		t.Fatalf("%d instances are registered", len(registered))
	}
	cfg.Servers = direct
	if s := start(t, cfg).waitServing(t); s.Instance != registered[0].Instance {
		t.Errorf("enrolled as instance %s, want %s", s.Instance, registered[0].Instance)
	}
	if n := len(c.instances("shop/web")); n != 1 {
		t.Errorf("%d instances are registered", n)
	}
}

// TestEnrolledAgain checks that a deregistered instance re-enrolls as soon as a new join token is available,
// without an agent restart.
func TestEnrolledAgain(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "60s")
	cfg := c.config(t, "shop/web")
	cfg.Now = halfLifeAhead
	r := start(t, cfg)
	before := r.waitServing(t)
	mesh.Retry(c.Mesh, "a deregistration", func() (*ztv1.DeregisterInstanceResponse, error) {
		return c.Admin().DeregisterInstance(t.Context(), &ztv1.DeregisterInstanceRequest{Instance: before.Instance})
	})
	mesh.Until(t, "a renewal is refused", r.renewalFailed)
	c.tokenFile(t, "shop/web", cfg.TokenFile)
	mesh.Until(t, "it is registered again", func() bool { return len(c.instances("shop/web")) == 1 })
	if got := c.instances("shop/web")[0].Instance; got != before.Instance {
		t.Errorf("registered as %s, before as %s", got, before.Instance)
	}
	r.waitServing(t)
}

// TestExpiredCertificates checks that an agent with expired certificates asks for a new join token.
func TestExpiredCertificates(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "1h")
	cfg := c.config(t, "shop/web")
	r := start(t, cfg)
	r.waitServing(t)
	r.stop()

	cfg.Now = func() time.Time { return time.Now().Add(31 * 24 * time.Hour) }
	for name, file := range map[string]string{"a used token": cfg.TokenFile, "no token": ""} {
		cfg.TokenFile = file
		if err := start(t, cfg).waitError(t); !errors.Is(err, agent.ErrNoToken) || !strings.Contains(err.Error(), "ztctl token create --workload shop/web") {
			t.Errorf("%s: %v", name, err)
		}
	}
	s := must(agent.ReadStatus(cfg.DataDir, cfg.Now()))(t)
	if s.Running || s.SVID.SecondsLeft != 0 || s.Node.SecondsLeft != 0 {
		t.Errorf("status: %+v", s)
	}
}

// TestAnotherConfiguration checks that an enrolled agent fails to start with a different workload.
func TestAnotherConfiguration(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "1h")
	cfg := c.config(t, "shop/web")
	r := start(t, cfg)
	r.waitServing(t)
	r.stop()
	cfg.Workload = "shop/orders"
	if err, want := start(t, cfg).waitError(t), "workload shop/web, not shop/orders"; !strings.Contains(err.Error(), want) {
		t.Errorf("%q does not contain %q", err, want)
	}
}

// TestFirstStartNeedsSettings checks that the error from a first start lists every missing setting.
func TestFirstStartNeedsSettings(t *testing.T) {
	t.Parallel()
	err := start(t, agent.Config{DataDir: mesh.ShortDir(t)}).waitError(t)
	for _, want := range []string{"the workload is missing", "the server address is missing", "the token file is missing"} {
		if !errors.Is(err, agent.ErrNotEnrolled) || !strings.Contains(err.Error(), want) {
			t.Errorf("%q does not contain %q", err, want)
		}
	}
}

// TestExpiredRoot checks that an agent explains an expired root, and that it returns as the same instance with
// a new join token after the root has been replaced. The servers stop in the middle of an automatic rotation,
// so the recovery activates the prepared root.
func TestExpiredRoot(t *testing.T) {
	t.Parallel()
	clock := &mesh.Clock{}
	clock.Advance(-3 * time.Hour)
	c := cluster{mesh.New(t, mesh.Config{
		Clock: clock, RootLeft: 2 * time.Hour,
		Tune: func(cfg *controlplane.Config) { cfg.PublicListen = cfg.AdminListen }, // delays the activation
	})}
	c.Apply(fmt.Sprintf(spec, "1h"))
	mesh.Until(t, "a root is prepared", func() bool { return strings.Contains(c.Log.String(), "has prepared root") })
	cfg := c.config(t, "shop/web")
	cfg.Now = clock.Now
	r := start(t, cfg)
	before := r.waitServing(t)
	r.secrets(t)
	r.stop()
	s := c.Servers[0]
	s.Stop()
	clock.Advance(3 * time.Hour)

	stopped := controlplane.Default()
	stopped.DataDir = s.Dir
	done := must(controlplane.Recover(t.Context(), stopped, controlplane.RecoverConfig{}))(t)
	if !strings.Contains(c.Log.String(), "has prepared root "+done.Root.New[:16]) {
		t.Error("the recovery did not use the prepared root")
	}
	s.Start()
	c.ImportAdmin(done.Root.AdminFile)
	if err := start(t, cfg).waitError(t); !strings.Contains(err.Error(), "ztd recover") {
		t.Errorf("without a new join token: %v", err)
	}
	c.tokenFile(t, "shop/web", cfg.TokenFile)
	r = start(t, cfg)
	mesh.Until(t, "the agent enrolls again", func() bool { return len(r.lines("enrolled")) > 0 })
	if after := r.waitServing(t); after.Instance != before.Instance || !after.Node.NotAfter.After(time.Now()) {
		t.Errorf("the agent was %+v and is now %+v", before, after)
	}
}
