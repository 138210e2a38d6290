package main

import (
	"errors"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/rogpeppe/go-internal/testscript"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
)

// world holds the servers, proxies and listeners that one script started. They are stopped when the script
// ends.
type world struct {
	t         testing.TB
	mesh      *mesh.Mesh // nil until a server starts
	servers   map[string]*mesh.Server
	envoys    map[string]*envoy.Process
	listeners []net.Listener
}

type worldKey struct{}

func newWorld(env *testscript.Env) {
	// testscript.Run guarantees that this is a testing.TB.
	w := &world{t: env.T().(testing.TB), servers: map[string]*mesh.Server{}, envoys: map[string]*envoy.Process{}}
	env.Values[worldKey{}] = w
	env.Defer(func() {
		for _, p := range w.envoys {
			if err := p.Stop(5 * time.Second); err != nil {
				env.T().Log(err)
			}
		}
		for _, l := range w.listeners {
			l.Close()
		}
	})
}

func worldOf(ts *testscript.TestScript) *world { return ts.Value(worldKey{}).(*world) }

// server starts and stops the servers of one cluster. Each server's data directory is named after the server:
//
//	server init NAME             create a cluster, but do not start it
//	server start NAME            create and start a single-server cluster
//	server join NAME TOKENFILE   add a server to the cluster
//	server restore NAME BACKUP   create a new cluster from a backup; the old cluster must be stopped
//	server stop NAME             stop a server
//
// Starting or joining a server sets $NAME_NODE and $NAME_ADMIN to its node and admin addresses.
func server(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) < 2 {
		ts.Fatalf("usage: server init|start|join|restore|stop NAME")
	}
	w, name := worldOf(ts), args[1]
	switch args[0] {
	case "init":
		_, err := controlplane.Init(w.t.Context(), controlplane.InitConfig{
			DataDir: ts.MkAbs(name), TrustDomain: "shop.example", Logger: slog.New(slog.DiscardHandler),
		})
		ts.Check(err)
	case "start":
		w.mesh = mesh.New(w.t, mesh.Config{Tune: mesh.ExpectJoins})
		w.started(ts, name, w.mesh.Servers[0])
	case "join":
		w.started(ts, name, w.mesh.Join(strings.TrimSpace(ts.ReadFile(args[2]))))
	case "restore":
		of := w.mesh.Servers[0]
		s := w.mesh.Restore(ts.MkAbs(args[2]), of.Keys())
		w.servers[name] = s
		// Admin credentials remain valid in the restored cluster.
		all, err := identity.LoadContexts(controlplane.DefaultAdminFile(of.Dir))
		ts.Check(err)
		all.Contexts[0].Servers = []string{s.Addresses().Admin}
		ts.Check(identity.SaveContexts(controlplane.DefaultAdminFile(ts.MkAbs(name)), all))
	case "stop":
		w.servers[name].Stop()
	default:
		ts.Fatalf("no server command %q", args[0])
	}
}

func (w *world) started(ts *testscript.TestScript, name string, s *mesh.Server) {
	w.servers[name] = s
	ts.Check(os.Symlink(s.Dir, ts.MkAbs(name)))
	ts.Check(os.Symlink(controlplane.DefaultAdminFile(s.Dir), controlplane.DefaultAdminFile(ts.MkAbs(name))))
	ts.Setenv(name+"_NODE", s.Addresses().Node)
	ts.Setenv(name+"_ADMIN", s.Addresses().Admin)
	path := controlplane.DefaultAdminFile(s.Dir)
	if _, err := os.Stat(path); err == nil {
		w.mesh.Until("the credential names the server", func() bool {
			all, err := identity.LoadContexts(path)
			return err == nil && slices.Contains(all.Contexts[0].Servers, s.Addresses().Admin)
		})
	}
}

// eventually implements the script command "eventually REGEXP COMMAND...". It repeats the command until its
// combined stdout and stderr match the regular expression.
func eventually(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) < 2 {
		ts.Fatalf("usage: eventually REGEXP COMMAND...")
	}
	re, err := regexp.Compile("(?m)" + args[0])
	ts.Check(err)
	ts.Check(poll.For(mesh.Patience, "output that matches "+args[0], poll.Paced(func() error {
		_ = ts.Exec(args[1], args[2:]...) // the exit code is ignored
		if out := ts.ReadFile("stdout") + ts.ReadFile("stderr"); !re.MatchString(out) {
			return errors.New(out)
		}
		return nil
	})))
}

// runEnvoy implements the script command "envoy start|stop DIR". It starts or stops a real Envoy with the
// files that ztctl bootstrap wrote to DIR. Stopping Envoy saves its output in DIR/output.log.
func runEnvoy(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) != 2 {
		ts.Fatalf("usage: envoy start|stop DIR")
	}
	w, dir := worldOf(ts), ts.MkAbs(args[1])
	switch args[0] {
	case "start":
		p, err := envoy.Start(envoy.Config{
			Bootstrap: []byte(ts.ReadFile(filepath.Join(dir, "bootstrap.json"))), Dir: dir, Admin: filepath.Join(dir, "admin.sock"),
		})
		ts.Check(err)
		w.envoys[dir] = p
	case "stop":
		ts.Check(w.envoys[dir].Stop(5 * time.Second))
		ts.Check(os.WriteFile(filepath.Join(dir, "output.log"), []byte(w.envoys[dir].Log()), 0o600))
		delete(w.envoys, dir)
	default:
		ts.Fatalf("no envoy command %q", args[0])
	}
}

// port implements the script command "port free|taken VARIABLE ADDRESS". It sets the variable to a port on
// the address that is either free or stays in use until the script ends.
func port(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) != 3 {
		ts.Fatalf("usage: port free|taken VARIABLE ADDRESS")
	}
	l, err := net.Listen("tcp", net.JoinHostPort(args[2], "0"))
	ts.Check(err)
	_, number, err := net.SplitHostPort(l.Addr().String())
	ts.Check(err)
	ts.Setenv(args[1], number)
	if args[0] == "free" {
		ts.Check(l.Close())
		return
	}
	w := worldOf(ts)
	w.listeners = append(w.listeners, l)
}

// expand implements the script command "expand FILE...". It replaces each ${VARIABLE} in the files with its
// value.
func expand(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) == 0 {
		ts.Fatalf("usage: expand FILE...")
	}
	for _, f := range args {
		ts.Check(os.WriteFile(ts.MkAbs(f), []byte(os.Expand(ts.ReadFile(f), ts.Getenv)), 0o600))
	}
}

// loopback implements the script command "loopback VARIABLE...". It sets each variable to a loopback address
// that no other test uses.
func loopback(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) == 0 {
		ts.Fatalf("usage: loopback VARIABLE...")
	}
	for _, name := range args {
		ts.Setenv(name, worldOf(ts).mesh.Loopback())
	}
}

// runApp implements the script command "app VARIABLE". It starts an application that responds to every
// request, and sets the variable to its address.
func runApp(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) != 1 {
		ts.Fatalf("usage: app VARIABLE")
	}
	ts.Setenv(args[0], worldOf(ts).mesh.NewApp())
}

// request implements the script command "request [until] STATUS METHOD EGRESS-ADDRESS HOST PATH". It sends a
// request through a proxy's egress address and checks the response status. With "until", it retries until the
// status matches. If the address has a port, the request goes to that port without TLS.
func request(ts *testscript.TestScript, neg bool, args []string) {
	again := len(args) > 0 && args[0] == "until"
	if again {
		args = args[1:]
	}
	if neg || len(args) != 5 {
		ts.Fatalf("usage: request [until] STATUS METHOD EGRESS-ADDRESS HOST PATH")
	}
	want := regexp.MustCompile("^(" + args[0] + ")$")
	address := args[2]
	if _, _, err := net.SplitHostPort(address); err != nil {
		address = net.JoinHostPort(address, strconv.Itoa(spec.EgressPort))
	}
	ask := func() string {
		c, err := net.DialTimeout("tcp", address, mesh.Patience)
		if err != nil {
			return err.Error()
		}
		defer c.Close()
		a, err := mesh.Exchange(c, mesh.Request(args[1], args[3], args[4]))
		if err != nil {
			return err.Error()
		}
		return strconv.Itoa(a.Status)
	}
	if again {
		mesh.Until(worldOf(ts).t, strings.Join(args, " "), func() bool { return want.MatchString(ask()) })
	} else if got := ask(); !want.MatchString(got) {
		ts.Fatalf("%s: %s", strings.Join(args[1:], " "), got)
	}
}
