package main

import (
	"testing"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
)

// TestEveryCommandDeclaresNamespaceUse checks that no command can ignore -n by accident.
func TestEveryCommandDeclaresNamespaceUse(t *testing.T) {
	declared := map[string]int{}
	for _, commands := range namespaceUses {
		for _, name := range commands {
			declared[name]++
		}
	}
	var walk func(*cobra.Command)
	walk = func(cmd *cobra.Command) {
		name := commandName(cmd)
		if cmd.Runnable() && declared[name] != 1 {
			t.Errorf("namespaceUses lists %q %d times, want once", name, declared[name])
		}
		delete(declared, name)
		for _, sub := range cmd.Commands() {
			walk(sub)
		}
	}
	walk((program{&app.App{}}).root(nil))
	for name := range declared {
		t.Errorf("namespaceUses lists %q, which is not a command", name)
	}
}
