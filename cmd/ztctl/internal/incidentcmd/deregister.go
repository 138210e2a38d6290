package incidentcmd

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/proxywait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func (a runner) newDeregister() *cobra.Command {
	req := &ztv1.DeregisterInstanceRequest{}
	var w proxywait.Options
	cmd := &cobra.Command{
		Use:   "deregister INSTANCE",
		Short: "Remove an enrolled proxy",
		Long: `deregister removes an enrolled instance. Callers stop using its endpoint, its
streams to the control plane are closed, and its certificates are no longer
renewed. To rejoin the mesh, the instance must enroll again with a new join
token. If you also remove its workload, the workload's name cannot be reused
until the instance's last certificate has expired.

The exit code is 4 if a caller in the instance's namespace may still send calls
to it after --timeout. A retry waits for every proxy in the mesh if the servers
no longer know the instance's workload.

SPIRE tracks hosts rather than instances. If SPIRE issues the workload's
certificates, also stop the process, or ban its host with
"spire-server agent ban".

INSTANCE is an instance ID from "ztctl status", or a unique prefix of an ID.
With -n, it must be an instance that "ztctl status" lists for that namespace.`,
		Example: "  ztctl deregister 9d7e2c41f0a84b6c8e55aa10b3f2d4c6",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.WithClient(func(c *client.Client) (err error) {
				if req.Instance, err = a.resolveInstance(cmd.Context(), c, args[0], req.IdempotencyKey != ""); err != nil {
					return err
				}
				resp, err := app.Mutate(cmd.Context(), a.App, c.DeregisterInstance, req)
				if err != nil {
					return err
				}
				a.Note("instance %s was deregistered", req.Instance)
				a.Note("its open connections continue, and its certificate works until it expires; to end both, run: ztctl block %s --instance %s --reason TEXT",
					cmp.Or(resp.GetChange().GetWorkload(), "WORKLOAD"), req.Instance)
				return proxywait.AwaitRemoval(cmd.Context(), a.App, c, w, proxywait.Removal{What: "the deregistration", Change: resp.Change, Output: resp})
			})
		},
	}
	w.Flags(cmd)
	app.IdempotencyKeyFlag(cmd, &req.IdempotencyKey)
	return cmd
}

// resolveInstance returns the ID of the instance whose ID starts with the given prefix. A complete ID is
// returned without querying the server, because the server's status response omits instances whose workload
// has been removed. With -n, however, the instance must be in the status, which shows its namespace. Only a retry is
// exempt, because the first attempt may have removed the instance.
func (a runner) resolveInstance(ctx context.Context, c *client.Client, prefix string, retry bool) (string, error) {
	complete := len(prefix) >= 32
	if complete && a.Settings.Scope == "" {
		return prefix, nil
	}
	st, err := app.Call(ctx, a.App, c.GetStatus, &ztv1.GetStatusRequest{})
	if err != nil {
		return "", err
	}
	var found []string
	for _, p := range st.Proxies {
		switch {
		case prefix == "" || !strings.HasPrefix(p.Instance, prefix):
		case a.InScope(p.Workload):
			found = append(found, p.Instance)
		case complete:
			return "", a.RequireScope("the instances of", p.Workload)
		}
	}
	switch {
	case complete && retry:
		return prefix, nil
	case len(found) == 1:
		a.ReplaceArg(prefix, found[0])
		return found[0], nil
	case len(found) == 0 && a.Settings.Scope != "":
		return "", cli.WithHint(fmt.Errorf("no instance in namespace %s matches %q", a.Settings.Scope, prefix),
			"run \"ztctl status\" to list the instance IDs; for an instance of a removed workload, omit -n")
	case len(found) == 0:
		return "", cli.WithHint(fmt.Errorf("no instance matches %q", prefix), "run \"ztctl status\" to list the instance IDs")
	default:
		return "", cli.WithHint(fmt.Errorf("%q matches %d instances", prefix, len(found)), "specify one of these IDs: %s", strings.Join(found[:min(len(found), app.MaxInstances)], ", "))
	}
}
