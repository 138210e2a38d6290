//go:build !linux

package intercept

import (
	"context"
	"errors"
	"log/slog"
)

// A Table keeps the rules of one workload in the kernel, on Linux.
type Table struct{}

// Open returns an error: only Linux has nftables.
func Open(*slog.Logger) (*Table, error) {
	return nil, errors.New("applications can be intercepted on Linux only: on this system, let them call the Envoy's listener")
}

func (*Table) Apply(Rules) error         { return nil }
func (*Table) Run(context.Context) error { return nil }
func (*Table) Remove(string) error       { return nil }
func (*Table) Close()                    {}

// String returns a comment for nft: the rules are for Linux only.
func (Rules) String() string { return "# applications can be intercepted on Linux only\n" }

func (Pod) String() string { return Rules{}.String() }

// Load returns an error, like Open.
func (Pod) Load(string) error {
	_, err := Open(nil)
	return err
}
