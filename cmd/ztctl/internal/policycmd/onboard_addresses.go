package policycmd

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/onboard"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/net/hostaddr"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// addressesFormat is the first log format whose servers accept a Workload's addresses.
const addressesFormat = 6

// hostAddresses returns the addresses in --address, and those that this host has or may take over.
func (a runner) hostAddresses(ctx context.Context, f *onboardFlags) (h onboard.HostAddresses, err error) {
	for _, text := range f.addresses {
		p, err := spec.ParseHostAddresses(text)
		if err != nil {
			return h, fmt.Errorf("--address: %w", err)
		}
		h.Declared = append(h.Declared, p)
	}
	if f.discover {
		if h.Assigned, err = hostaddr.List(); err != nil && !errors.Is(err, errors.ErrUnsupported) {
			return h, cli.WithHint(err, "add --discover-addresses=false, and list the addresses with --address")
		}
		floating, err := onboard.KeepalivedAddresses("/proc", onboard.KeepalivedConfig)
		if h.Declared = append(h.Declared, floating...); err != nil {
			a.Note("warning: %s; run the command as root, or list the floating addresses with --address", app.Printable(err.Error()))
		}
	}
	if !f.Online || f.Copied || len(h.Assigned) < 2 && h.Declared == nil {
		return h, nil
	}
	err = a.WithClient(func(c *client.Client) error {
		st, err := app.Call(ctx, a.App, c.GetStatus, &ztv1.GetStatusRequest{})
		h.Unsupported = slices.ContainsFunc(st.GetServers(), func(m *ztv1.Member) bool { return m.Format > 0 && m.Format < addressesFormat })
		return err
	})
	return h, err
}
