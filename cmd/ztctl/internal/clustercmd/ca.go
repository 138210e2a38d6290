package clustercmd

import (
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/proxywait"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func (a runner) newCA() *cobra.Command {
	cmd := &cobra.Command{
		Use: "ca", Short: "Inspect and rotate the certificate authority", Args: cli.KnownCommand, RunE: app.ShowHelp,
		Long: `ca manages the cluster's certificate authority. The root certificate's key signs
admin certificates, host certificates and each server's intermediate
certificate. The intermediates sign workload certificates.

  ztctl ca status   Show the roots, the intermediates and who depends on them.
  ztctl ca rotate   Replace the root without downtime.
  ztctl ca renew    Replace the intermediates and the certificates they signed.`,
		Example: "  ztctl ca status\n  ztctl ca rotate --dry-run",
	}
	cmd.AddCommand(a.newCAStatus(), a.newCARotate(), a.newCAStep("taint", "Reissue all certificates signed by an old root",
		`taint asks all agents to renew their certificates now. In a large fleet, the
renewals are spread over several minutes. Without taint, each certificate is
renewed halfway through its lifetime. "ztctl ca rotate" runs this step
automatically.

This command requires the admin role.`),
		a.newCAStep("revoke", "Stop trusting an old root",
			`revoke removes an old root from all trust bundles. If any clients still have
certificates issued under that root, revoke lists them and changes nothing. With
--force, revoke lists them and continues, and those clients must enroll again.
The exit code is 4 if a proxy has not confirmed the revocation after --timeout.

This command requires the admin role.`), a.newCARenew())
	return cmd
}

func (a runner) newCAStatus() *cobra.Command {
	return &cobra.Command{
		Use: "status", Short: "Show the CA certificates and the clients that still need an old root", Args: cobra.NoArgs,
		Long: `status shows each root certificate and each server's intermediate certificate.
The ROOT column contains the root's ID, which join tokens use as their pin.

The AFFECTED column counts the clients that are blocking the next step of a root
rotation. They are listed below the tables, each with a reason.

status also warns about each root and federated trust bundle that expires soon.`,
		Example: "  ztctl ca status\n  ztctl ca status -o json",
		RunE: func(cmd *cobra.Command, _ []string) error {
			ca, err := a.getCA(cmd.Context(), false)
			if err != nil {
				return err
			}
			return a.Print(ca, func() error { return a.printCA(ca) })
		},
	}
}

// getCA reads the state of the certificate authority. If rotating is true, getCA waits for unavailable servers,
// because the servers reconnect to each other when a rotation replaces their certificates.
func (a runner) getCA(ctx context.Context, rotating bool) (ca *ztv1.GetCAResponse, err error) {
	var opts []grpc.CallOption
	if rotating {
		opts = append(opts, client.WaitForServers())
	}
	err = a.WithClient(func(c *client.Client) error {
		ca, err = c.GetCA(ctx, &ztv1.GetCARequest{}, opts...)
		return a.ExplainError(err)
	})
	return ca, err
}

func (a runner) printCA(ca *ztv1.GetCAResponse) error {
	var roots, servers [][]string
	for _, r := range ca.Roots {
		state := r.State
		if r.Tainted {
			state += ", being replaced"
		}
		roots = append(roots, []string{r.Id, state, r.Signer, r.NotAfter.AsTime().Format(time.DateOnly), app.NumberOrEmpty(uint64(len(r.Affected)))})
	}
	for _, i := range ca.Intermediates {
		if i.Error != "" {
			servers = append(servers, []string{i.Server, "", "", i.Error})
			continue
		}
		servers = append(servers, []string{i.Server, shortID(i.Root), i.NotAfter.AsTime().UTC().Format(time.RFC3339), cmp.Or(i.Warning, "ok")})
	}
	if err := a.PrintTable("ROOT STATE SIGNER ENDS AFFECTED", roots); err != nil {
		return err
	}
	fmt.Fprintln(a.Out)
	if err := a.PrintTable("SERVER ROOT INTERMEDIATE-ENDS STATE", servers); err != nil {
		return err
	}
	for _, r := range ca.Roots {
		if len(r.Affected) > 0 {
			fmt.Fprintf(a.Out, "\nroot %s cannot be %s yet because of these clients:\n", shortID(r.Id), nextState(r))
			for _, x := range r.Affected {
				fmt.Fprintln(a.Out, "  "+affectedLine(x))
			}
		}
	}
	a.PrintStatusWarnings(ca.Warnings)
	return nil
}

// shortID returns a prefix of a root's ID. Every command accepts this prefix in place of the full ID.
func shortID(id string) string { return id[:min(16, len(id))] }

func nextState(r *ztv1.Root) string {
	if r.State == "prepared" {
		return "used"
	}
	return "revoked"
}

func affectedLine(x *ztv1.Affected) string {
	text := x.Kind + " " + x.Name
	if x.Workload != "" {
		text += " (" + x.Workload + ")"
	}
	text += ": " + x.Reason
	if x.Until != nil {
		text += ", until " + x.Until.AsTime().UTC().Format(time.RFC3339) + " at the latest"
	}
	return app.Printable(text)
}

// noteAffected lists on stderr the clients that would lose access.
func (a runner) noteAffected(affected []*ztv1.Affected) {
	for _, x := range affected {
		a.Note("  %s", affectedLine(x))
	}
}

// newCAStep returns the command for a rotation step that acts on an old root.
func (a runner) newCAStep(step, short, long string) *cobra.Command {
	req := &ztv1.ChangeCARequest{Step: step}
	var w proxywait.Options
	cmd := &cobra.Command{
		Use: step + " [ROOT]", Short: short, Long: long, Args: cobra.MaximumNArgs(1),
		Example: "  ztctl ca " + step + " --dry-run\n  ztctl ca " + step + " 3f9c2a71",
		RunE: func(cmd *cobra.Command, args []string) error {
			req.Root = strings.Join(args, "")
			return a.stepCA(cmd.Context(), req, w)
		},
	}
	cmd.Flags().BoolVar(&req.DryRun, "dry-run", false, "show the clients that would lose access, but change nothing")
	if step == "revoke" {
		cmd.Flags().BoolVar(&req.Force, "force", false, "continue even if the listed clients would lose access")
		w.Flags(cmd)
	}
	app.IdempotencyKeyFlag(cmd, &req.IdempotencyKey)
	return cmd
}

// stepCA runs one rotation step, and prints the response if the output format is JSON or YAML.
func (a runner) stepCA(ctx context.Context, req *ztv1.ChangeCARequest, w proxywait.Options) error {
	resp, err := a.changeCA(ctx, req)
	if err != nil {
		return err
	}
	if req.Step != "revoke" || !resp.Done {
		return a.Print(resp, func() error { return nil })
	}
	return a.WithClient(func(c *client.Client) error {
		return proxywait.AwaitRemoval(ctx, a.App, c, w, proxywait.Removal{What: "the revocation", Change: resp.Change, Output: resp})
	})
}

// changeCA runs one step of a root rotation and reports the result. If req.Force is set, the step runs even
// if clients will lose access, so changeCA first prints a list of those clients.
func (a runner) changeCA(ctx context.Context, req *ztv1.ChangeCARequest) (resp *ztv1.ChangeCAResponse, err error) {
	err = a.WithClient(func(c *client.Client) error {
		if req.Force && !req.DryRun {
			would, err := app.Call(ctx, a.App, c.ChangeCA, &ztv1.ChangeCARequest{Step: req.Step, Root: req.Root, DryRun: true})
			if err != nil {
				return err
			}
			if len(would.Affected) > 0 {
				a.Note("forcing the %s step; these clients will lose access:", req.Step)
				a.noteAffected(would.Affected)
			}
		}
		resp, err = app.Mutate(ctx, a.App, c.ChangeCA, req)
		return err
	})
	switch {
	case err != nil:
		return nil, err
	case resp.Done:
		a.Note("%s", doneText[req.Step])
	case req.DryRun && len(resp.Affected) == 0:
		a.Note("the %s step would not affect any client; nothing was changed", req.Step)
	default:
		a.Note("the %s step would cause these clients to lose access:", req.Step)
		a.noteAffected(resp.Affected)
		if !req.DryRun {
			return nil, app.WithExitCode(app.ExitUnconfirmed, cli.WithHint(errWouldBreak, "wait until \"ztctl ca status\" lists no affected clients, or add --force"))
		}
	}
	return resp, nil
}

// errWouldBreak reports that a step of a root rotation was not run, because the step would have caused a
// client to lose access.
var errWouldBreak = errors.New("nothing was changed")

var doneText = map[string]string{
	"prepare":  "a new root was prepared and is being added to the proxies' trust bundles",
	"activate": "the new root is signing certificates; the old root is still trusted",
	"taint":    "all certificates issued under the old root are being replaced",
	"revoke":   "the old root was revoked",
	"cancel":   "the prepared root was removed",
}

func (a runner) newCARotate() *cobra.Command {
	var dryRun, force, cancel bool
	var signer string
	var timeout time.Duration
	cmd := &cobra.Command{
		Use: "rotate", Short: "Replace the root certificate without downtime", Args: cobra.NoArgs,
		Long: `rotate creates a new root and distributes it to every proxy. After all proxies
have accepted the new root, the cluster starts signing with it and reissues all
certificates that were issued under the old root. Finally, rotate revokes the
old root.

rotate starts each step only when no client would lose access, and lists the
clients that it is waiting for. You can safely interrupt it at any time. The
mesh keeps working, and the next rotate resumes at the same step.

The servers also rotate a built-in root automatically before it expires. If such
a rotation is in progress, rotate completes it and then starts another, so that
the final root always has a key that did not exist when you ran the command.

With --force, rotate waits at most --timeout for each step. It then lists the
clients that will lose access and continues.

This command requires the admin role.`,
		Example: "  ztctl ca rotate --dry-run\n  ztctl ca rotate\n  ztctl ca rotate --cancel",
		RunE: func(cmd *cobra.Command, _ []string) error {
			if cancel {
				return a.stepCA(cmd.Context(), &ztv1.ChangeCARequest{Step: "cancel", DryRun: dryRun}, proxywait.Options{})
			}
			return a.rotateCA(cmd.Context(), signer, dryRun, force, timeout)
		},
	}
	f := cmd.Flags()
	f.BoolVar(&dryRun, "dry-run", false, "show the next step and the clients that it would affect, but change nothing")
	f.BoolVar(&force, "force", false, "after waiting for --timeout (default 5m), run each step even if clients would lose access")
	f.StringVar(&signer, "signer", "", "location of the new root's key: \"ztmesh\" for the servers, or \"file\" or \"vault\" for the "+
		"CA set by ztd's --upstream-ca flag (default: the upstream CA, if configured)")
	app.CompleteFlag(cmd, "signer", "ztmesh", "file", "vault")
	f.BoolVar(&cancel, "cancel", false, "remove a prepared root that is not signing certificates yet")
	f.DurationVar(&timeout, "timeout", 0, "how long to wait for proxies and agents (default: until all are ready)")
	return cmd
}

// rotationPause is how often "ztctl ca rotate" polls the progress of the fleet.
const rotationPause = 500 * time.Millisecond

// forceAfter is how long "ztctl ca rotate --force" waits by default before it forces a step.
const forceAfter = 5 * time.Minute

// rotateCA runs the remaining steps of a root rotation. Unless force is set, it starts each step only when no
// client would lose access.
func (a runner) rotateCA(parent context.Context, signer string, dryRun, force bool, timeout time.Duration) error {
	ctx, cancel := parent, context.CancelFunc(func() {})
	if timeout > 0 && !force {
		ctx, cancel = context.WithTimeout(parent, timeout)
	}
	defer cancel()
	var named []string // the clients last reported as blocking the step
	waitingSince := time.Now()
	for begun := false; ; begun = true {
		ca, err := a.getCA(ctx, begun)
		if err != nil {
			return a.rotationPaused(parent, ctx, err)
		}
		step, waitsFor := nextStep(ca, begun)
		if !begun && len(ca.Roots) > 1 && isAutomatic(newestRoot(ca)) {
			a.Note("an automatic rotation is in progress; it is completed first, and then the root is rotated again")
		}
		switch {
		case step == "":
			return a.Print(ca, func() error { return a.printCA(ca) })
		case dryRun:
			return a.stepCA(ctx, &ztv1.ChangeCARequest{Step: step, DryRun: true}, proxywait.Options{})
		case len(waitsFor) == 0 || force && time.Since(waitingSince) >= cmp.Or(timeout, forceAfter):
			_, err := a.changeCA(ctx, &ztv1.ChangeCARequest{Step: step, Force: force && len(waitsFor) > 0, Signer: signer})
			if err == nil {
				named, waitingSince = nil, time.Now()
				continue
			}
			if a.stepIsObsolete(ctx, step) {
				continue
			}
			if !errors.Is(err, errWouldBreak) { // errWouldBreak means that a new client appeared after getCA, so keep waiting
				return a.rotationPaused(parent, ctx, err)
			}
		}
		var names []string
		for _, x := range waitsFor {
			names = append(names, x.Kind+x.Name+x.Reason)
		}
		if !slices.Equal(names, named) {
			a.Note("the %s step is waiting for these clients (%d):", step, len(waitsFor))
			a.noteAffected(waitsFor[:min(len(waitsFor), 10)])
			if more := len(waitsFor) - 10; more > 0 {
				a.Note("  and %d more; run \"ztctl ca status\" for the full list", more)
			}
			named = names
		}
		if wait.Sleep(ctx, rotationPause) != nil {
			return a.rotationPaused(parent, ctx, ctx.Err())
		}
	}
}

// stepIsObsolete reports whether the rotation has moved past a step that has just failed, for example because
// the leader ran the same step automatically.
func (a runner) stepIsObsolete(ctx context.Context, step string) bool {
	ca, err := a.getCA(ctx, true)
	if err != nil {
		return false
	}
	next, _ := nextStep(ca, step != "prepare")
	return next != step
}

// newestRoot returns the prepared root, or the signing root if no root is prepared.
func newestRoot(ca *ztv1.GetCAResponse) *ztv1.Root {
	return ca.Roots[max(0, slices.IndexFunc(ca.Roots, func(r *ztv1.Root) bool { return r.State == "prepared" }))]
}

// isAutomatic reports whether an automatic rotation created a root.
func isAutomatic(r *ztv1.Root) bool {
	cert, err := x509.ParseCertificate(r.Certificate)
	return err == nil && identity.IsAutomaticRoot(cert)
}

// nextStep returns the next step of the root rotation, and the clients that would lose access if the step ran
// now.
//
// If no rotation is in progress, the cluster's state does not show whether a rotation has just finished or
// has yet to start. The caller therefore sets the begun parameter once it has run a step. With no rotation in
// progress, nextStep returns "" if begun is true, and the first step if begun is false. Completing an
// automatic rotation does not count, because its key may be as old as the key that the admin wants to replace.
func nextStep(ca *ztv1.GetCAResponse, begun bool) (step string, waitsFor []*ztv1.Affected) {
	if len(ca.Roots) == 1 {
		if begun && !isAutomatic(ca.Roots[0]) {
			return "", nil
		}
		return "prepare", nil
	}
	signing, r := ca.Roots[0].Id, ca.Roots[1] // there are never more than two roots
	switch {
	case r.State == "prepared":
		return "activate", r.Affected
	case r.Tainted:
		return "revoke", r.Affected
	}
	for _, i := range ca.Intermediates {
		if i.Error == "" && i.Root != signing {
			waitsFor = append(waitsFor, &ztv1.Affected{Kind: "server", Name: i.Server, Reason: "its intermediate has not been renewed yet"})
		}
	}
	return "taint", waitsFor
}

// rotationPaused returns the error for a rotation that stopped before its last step.
func (a runner) rotationPaused(parent, ctx context.Context, err error) error {
	const advice = "the mesh keeps working in the meantime; run \"ztctl ca rotate\" again to resume"
	switch {
	case parent.Err() != nil:
		a.Note("%s", advice)
		return parent.Err()
	case ctx.Err() != nil:
		return app.WithExitCode(app.ExitUnconfirmed, cli.WithHint(errors.New("the root rotation is not complete yet"), advice))
	}
	return app.DefaultHint(err, advice)
}

func (a runner) newCARenew() *cobra.Command {
	return &cobra.Command{
		Use: "renew [SERVER]", Short: "Replace the servers' intermediate CAs and reissue workload certificates", Args: cobra.MaximumNArgs(1),
		Long: `renew replaces the intermediate certificate and key that SERVER uses to sign
workload certificates. Without SERVER, it renews the intermediates of all
servers. The proxies connected to those servers then receive new certificates.

An intermediate is valid for 7 days, and each server renews its intermediate
automatically halfway through that period.

This command requires the admin role.`,
		Example: "  ztctl ca renew\n  ztctl ca renew ztd-2",
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.WithClient(func(c *client.Client) error {
				req := &ztv1.RenewIntermediateRequest{}
				if len(args) > 0 {
					id, err := a.ResolveMember(cmd.Context(), c, args[0])
					if err != nil {
						return err
					}
					req.Server = id
				}
				resp, err := app.Mutate(cmd.Context(), a.App, c.RenewIntermediate, req)
				if err != nil {
					return err
				}
				failed := 0
				for _, i := range resp.Intermediates {
					if i.Error != "" {
						failed++
						a.Note("server %s: %s", app.Printable(i.Server), app.Printable(i.Error))
					}
				}
				a.Note("intermediates renewed: %d", len(resp.Intermediates)-failed)
				err = a.Print(resp, func() error { return nil })
				if failed > 0 {
					err = errors.Join(err, app.WithExitCode(app.ExitUnconfirmed, cli.WithHint(errors.New("some servers did not renew their intermediates"), "check the servers with \"ztctl members\", then run this command again")))
				}
				return err
			})
		},
	}
}
