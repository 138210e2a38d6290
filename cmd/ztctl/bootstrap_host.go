package main

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"os/exec"

	"github.com/ztmesh/ztmesh/internal/preflight"
	"github.com/ztmesh/ztmesh/xds"
)

// checkHost returns an error if Envoy could not run with the files that bootstrap would write to dir. It runs
// before the enrollment, so that a mistake does not consume the join token.
func (o bootstrapOptions) checkHost(ctx context.Context, dir string) error {
	const unused = "; the join token is still unused"
	if err := preflight.Room(dir); err != nil {
		return withHint(err, "free some space, or choose another directory"+unused)
	}
	if err := preflight.SocketPath(o.adminSocket); err != nil {
		return withHint(fmt.Errorf("--admin-socket: %w", err), "set --admin-socket to a short absolute path"+unused)
	}
	if err := preflight.SocketPath(o.spireSocket); o.spireSocket != "" && err != nil {
		return withHint(fmt.Errorf("--spire-socket: %w", err), "move the SPIRE agent's socket"+unused)
	}
	egress := cmp.Or(o.egress, "127.0.0.1")
	if ip, err := netip.ParseAddr(egress); err != nil || !ip.IsLoopback() {
		return fmt.Errorf("--egress-address: %q is not a loopback IP address, such as 127.0.0.2", egress)
	}
	if o.envoy == "" { // Envoy may run in a container, or replace a proxy that still uses the egress address
		return nil
	}
	if err := preflight.Envoy(ctx, o.envoy, (*exec.Cmd).Run); err != nil {
		return withHint(fmt.Errorf("--envoy: %w", err), preflight.GetEnvoy+", and set --envoy to the path of the executable"+unused)
	}
	if err := preflight.Ports(egress, xds.EgressPort); err != nil {
		return withHint(fmt.Errorf("--egress-address: %w", err), "set --egress-address to an unused loopback address, such as 127.0.0.2"+unused)
	}
	return nil
}

// noteMissingEnvoy explains where to get Envoy if the command that bootstrap prints would not find it. A missing
// Envoy is not an error, because Envoy may run in a container.
func (a *app) noteMissingEnvoy(o bootstrapOptions) {
	if _, err := exec.LookPath("envoy"); err != nil && o.envoy == "" {
		a.note("envoy is not on the PATH; if it is not installed elsewhere, %s", preflight.GetEnvoy)
	}
}
