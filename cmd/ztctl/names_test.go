package main

import (
	"net"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

// TestEveryValueIsDeclared checks that no argument or flag can lack completion and name warnings by accident.
func TestEveryValueIsDeclared(t *testing.T) {
	exists := map[string]bool{}
	var walk func(*cobra.Command)
	walk = func(cmd *cobra.Command) {
		exists[commandName(cmd)] = true
		if cmd.ValidArgsFunction == nil {
			t.Errorf("the arguments of %q are not declared; add the command or its placeholder to names.go", cmd.UseLine())
		}
		cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
			exists["--"+f.Name], exists[commandName(cmd)+" --"+f.Name] = true, true
			if _, ok := cmd.GetFlagCompletionFunc(f.Name); !ok && f.Value.Type() != "bool" {
				t.Errorf("%s --%s is not declared; add the flag or its placeholder to names.go, or call app.CompleteFlag", cmd.CommandPath(), f.Name)
			}
		})
		for _, sub := range cmd.Commands() {
			walk(sub)
		}
	}
	walk((program{&app.App{}}).root(nil))
	for name := range arguments {
		if !exists[name] {
			t.Errorf("arguments lists %q, which is not a command", name)
		}
	}
	for name := range flags {
		if !exists[name] {
			t.Errorf("flags lists %q, which is not a flag", name)
		}
	}
}

// TestCompletionGivesUp checks that completion ends quietly if a server accepts connections but never responds.
func TestCompletionGivesUp(t *testing.T) {
	t.Setenv("XDG_CACHE_HOME", t.TempDir())
	m := mesh.New(t, mesh.Config{})
	silent := must(net.Listen("tcp", "127.0.0.1:0"))
	defer silent.Close()
	all := must(identity.LoadContexts(m.Contexts(m.Servers[0])))
	all.Contexts[0].Servers = []string{silent.Addr().String()}
	config := filepath.Join(t.TempDir(), "contexts.yaml")
	if err := identity.SaveContexts(config, all); err != nil {
		t.Fatal(err)
	}
	var out, errs strings.Builder
	a := program{&app.App{Out: &out, Err: &errs, Now: time.Now}}
	code := a.main(t.Context(), []string{"__complete", "denied", "--config", config, "--service", ""}, nil)
	if code != app.ExitOK || out.String() != ":4\n" || strings.Count(errs.String(), "\n") != 1 { // cobra writes one line for debugging
		t.Errorf("completion: got exit code %d, stdout %q and stderr %q, want no names and no message", code, &out, &errs)
	}
}
