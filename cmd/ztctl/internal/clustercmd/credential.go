package clustercmd

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/term"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/proxywait"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/disk/textfile"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func (a runner) newCredential() *cobra.Command {
	cmd := &cobra.Command{
		Use: "credential", Short: "Manage API keys, gateway certificates and other secrets", Args: cli.KnownCommand, RunE: app.ShowHelp,
		Long: `A Credential document describes a secret, such as an API key, that proxies add
to the requests for an external service. It can also describe the certificate or
the OpenID Connect client secret of a gateway. The document never contains the
value. These commands set and erase values, and show their age and users. No
command displays a value.

To see the documents themselves, run "ztctl get credentials".`,
		Example: "  ztctl credential list",
	}
	cmd.AddCommand(a.newCredentialSet(), a.newCredentialUndo(), a.newCredentialUnset(), a.newCredentialRefresh(), a.newCredentialRenew(), a.newCredentialList())
	return cmd
}

// valueOptions are the flags of the commands that change a credential's value.
type valueOptions struct {
	file           string
	cert, key      string
	dryRun         bool
	yes            bool
	idempotencyKey string
	wait           proxywait.Options
}

func (o *valueOptions) flags(cmd *cobra.Command) {
	cmd.Flags().BoolVar(&o.dryRun, "dry-run", false, "check the request, but change nothing")
	o.wait.Flags(cmd)
	cmd.MarkFlagsMutuallyExclusive("dry-run", "no-wait")
}

func (a runner) newCredentialSet() *cobra.Command {
	var o valueOptions
	cmd := &cobra.Command{
		Use: "set NAMESPACE/NAME", Short: "Set or rotate the value of a Credential",
		Long: `set stores the value of a Credential, and waits until every proxy that needs the
value uses it. You can then revoke the previous value at its issuer. If a proxy
is disconnected or does not confirm the value in time, set exits with code 4.
Apply the Credential and its Service first. For a day, "ztctl credential undo"
restores the value that set has replaced.

The value is read from standard input, or from the file given by --from-file. On
a terminal, set prompts for the value without displaying it. The value cannot be
an argument, because other users and the shell's history would see it. The
text can be UTF-8 or UTF-16. Trailing newlines and blank lines are removed.

For a header Credential, provide the value without the Credential's prefix. For
an OAuth Credential, provide the client secret. For an AWS Credential, provide a
shared credentials file, the CSV file from the AWS console, lines such as
AWS_ACCESS_KEY_ID=..., or the output of "aws configure export-credentials" or
"aws iam create-access-key". For a loginClient Credential, provide the client
secret, which only the servers use.

For a certificate or clientCertificate Credential, pass PEM files to --cert and
--key, or provide one PEM bundle that contains both. Put the certificate before
its intermediates. The key must be an unencrypted RSA or ECDSA key. Replacing a
certificate interrupts no call.

The value is valid only for the current hosts, ports, TLS settings and gateways.
It is not sent to a host that is added later. Another change to those settings
suspends the value until you undo the change or set the value again.

This command requires the editor role for the Credential's namespace.`,
		Example: `  ztctl credential set shop/pay
  ztctl credential set shop/pay --from-file pay.key
  ztctl credential set edge/wild --cert fullchain.pem --key privkey.pem
  aws configure export-credentials | ztctl credential set shop/invoices`,
		Args: func(cmd *cobra.Command, args []string) error {
			if len(args) > 1 {
				return cli.WithHint(errors.New("the value cannot be an argument, because other users and the shell's history would see it"),
					"pass the value on standard input or with --from-file; if you have just typed a real secret, replace it")
			}
			return cobra.ExactArgs(1)(cmd, args)
		},
		RunE: func(cmd *cobra.Command, args []string) error { return a.setCredential(cmd.Context(), args[0], o) },
	}
	cmd.Flags().StringVar(&o.file, "from-file", "", "read the value from this `FILE` instead of standard input")
	cmd.Flags().StringVar(&o.cert, "cert", "", "read a certificate chain from this PEM `FILE`")
	cmd.Flags().StringVar(&o.key, "key", "", "read the private key for --cert from this PEM `FILE` (default: the --cert file)")
	cmd.MarkFlagsMutuallyExclusive("from-file", "cert")
	cmd.MarkFlagsMutuallyExclusive("from-file", "key")
	app.IdempotencyKeyFlag(cmd, &o.idempotencyKey)
	o.flags(cmd)
	return cmd
}

func (a runner) newCredentialUndo() *cobra.Command {
	var o valueOptions
	cmd := &cobra.Command{
		Use: "undo NAMESPACE/NAME", Short: "Restore the previous value of a Credential", Args: cobra.ExactArgs(1),
		Long: `undo restores the value that "ztctl credential set" replaced within the last day,
and waits for the proxies as set does. The restored value is valid only for the
settings for which it was set. The two values change places, so a second undo
reverses the first.

This command requires the editor role for the Credential's namespace.`,
		Example: "  ztctl credential undo shop/pay --dry-run\n  ztctl credential undo shop/pay",
		RunE:    func(cmd *cobra.Command, args []string) error { return a.undoCredential(cmd.Context(), args[0], o) },
	}
	app.IdempotencyKeyFlag(cmd, &o.idempotencyKey)
	o.flags(cmd)
	return cmd
}

func (a runner) newCredentialUnset() *cobra.Command {
	var o valueOptions
	cmd := &cobra.Command{
		Use: "unset NAMESPACE/NAME", Short: "Erase the value of a Credential", Args: cobra.ExactArgs(1),
		Long: `unset erases the value of a Credential, and waits until every proxy has
discarded it. Calls that need the value then fail with status 503. Without a
certificate, a gateway rejects HTTPS connections to the certificate's hosts. If
a proxy is disconnected or does not confirm in time, unset exits with code 4.

The previous value is erased too, and nothing restores either one. In a
terminal, unset asks for confirmation unless you pass --yes.

The secret itself stays valid, and older backups still contain it. If it may
have leaked, also revoke it at its issuer.

This command requires the editor role for the Credential's namespace.`,
		Example: "  ztctl credential unset shop/pay --dry-run\n  ztctl credential unset shop/pay",
		RunE:    func(cmd *cobra.Command, args []string) error { return a.unsetCredential(cmd.Context(), args[0], o) },
	}
	app.YesFlag(cmd, &o.yes)
	o.flags(cmd)
	return cmd
}

func (a runner) newCredentialRefresh() *cobra.Command {
	var w proxywait.Options
	cmd := &cobra.Command{
		Use: "refresh NAMESPACE/NAME", Short: "Read the value of a Credential from Vault or Kubernetes now", Args: cobra.ExactArgs(1),
		Long: `The servers read the source of a Credential every 30 seconds. This command makes
them read it now, and waits until every proxy that needs the value is using it.
You can then revoke the previous value at its issuer.

If the source cannot be read or has no usable value, refresh exits with code 1.
If a proxy is disconnected or does not confirm the value in time, refresh exits
with code 4.

This command requires the editor role for the Credential's namespace.`,
		Example: "  ztctl credential refresh shop/pay",
		RunE:    func(cmd *cobra.Command, args []string) error { return a.refreshCredential(cmd.Context(), args[0], w) },
	}
	w.Flags(cmd)
	return cmd
}

// credentialRef parses the name of a Credential. Its error does not quote the argument, which may be a secret.
func (a runner) credentialRef(name string) (spec.Ref, error) {
	ref, err := spec.ParseRef(name, a.Settings.Namespace)
	if err != nil {
		return ref, cli.WithHint(errors.New("the argument must be the name of a Credential, as NAMESPACE/NAME"), "run \"ztctl credential list\" to see the names")
	}
	return ref, nil
}

// credentialToChange is like credentialRef, but rejects a Credential outside the namespace that -n selects.
func (a runner) credentialToChange(name string) (spec.Ref, error) {
	ref, err := a.credentialRef(name)
	if err != nil {
		return ref, err
	}
	return ref, a.RequireScope("credential", ref.String())
}

func (a runner) setCredential(ctx context.Context, name string, o valueOptions) error {
	ref, err := a.credentialToChange(name)
	if err != nil {
		return err
	}
	return a.WithClient(func(c *client.Client) error {
		value, err := a.readValue(ctx, c, ref, o)
		if err != nil {
			return err
		}
		req := &ztv1.SetCredentialRequest{Credential: ref.String(), Value: value, DryRun: true}
		resp, err := app.Mutate(ctx, a.App, c.SetCredential, req) // only a dry run reports the previous version
		if err != nil {
			return err
		}
		switch status := resp.Credential; {
		case spec.IsGatewayCredential(status.GetType()):
			if len(status.GetUsers()) == 0 {
				a.Note("warning: no EdgeGateway uses %s yet", ref)
			}
		case len(status.GetServices()) == 0 && ref.Namespace != spec.MeshNamespace:
			a.Note("warning: no Service uses %s yet; a Service with a private CA or without TLS will need the value to be set again", ref)
		}
		previous, version := "", resp.Credential.GetVersion()
		if version > 0 {
			previous = fmt.Sprintf("version %d of %s", version, ref)
		} else if resp.Credential.GetSuspended() {
			previous = "the suspended value of " + ref.String()
		}
		if o.dryRun {
			if previous != "" {
				a.Note("the value would replace %s", previous)
			}
			return a.printValueChange(resp.Credential, "the value is valid for %s; nothing was stored (--dry-run)", ref)
		}
		req.DryRun, req.IdempotencyKey = false, o.idempotencyKey
		if resp, err = app.Mutate(ctx, a.App, c.SetCredential, req); err != nil {
			return err
		}
		if version > 0 && resp.Credential.GetVersion() == version {
			a.Note("warning: an earlier call with this --idempotency-key has set the value, so this value was not stored")
		} else if previous != "" && resp.Credential.GetPreviousUntil() != nil {
			a.Note("replaced %s; to restore it within a day, run: ztctl credential undo %s", previous, ref)
		} else if previous != "" {
			a.Note("replaced %s; no rollback restores that value", previous)
		}
		return a.awaitHolders(ctx, c, o.wait, resp.Credential, resp.BeforeProxies)
	})
}

func (a runner) undoCredential(ctx context.Context, name string, o valueOptions) error {
	ref, err := a.credentialToChange(name)
	if err != nil {
		return err
	}
	return a.WithClient(func(c *client.Client) error {
		resp, err := app.Mutate(ctx, a.App, c.UndoCredential, &ztv1.UndoCredentialRequest{Credential: ref.String(), DryRun: o.dryRun, IdempotencyKey: o.idempotencyKey})
		if err != nil {
			return err
		}
		status := resp.Credential
		a.Note("the previous value was set by %s at %s", app.Printable(status.GetSetBy()), status.GetSetAt().AsTime().UTC().Format(time.RFC3339))
		if status.GetProblem() != "" {
			a.Note("warning: %s\n  hint: %s", app.Printable(status.Problem), app.Printable(status.Hint))
		}
		if o.dryRun {
			return a.printValueChange(status, "%s has a previous value; nothing was restored (--dry-run)", ref)
		}
		return a.awaitHolders(ctx, c, o.wait, status, false)
	})
}

func (a runner) unsetCredential(ctx context.Context, name string, o valueOptions) error {
	ref, err := a.credentialToChange(name)
	if err != nil {
		return err
	}
	return a.WithClient(func(c *client.Client) error {
		req := &ztv1.UnsetCredentialRequest{Credential: ref.String(), DryRun: true}
		resp, err := app.Mutate(ctx, a.App, c.UnsetCredential, req)
		if err != nil {
			return err
		}
		loss, users := "", phrase.Count(len(resp.Credential.GetUsers()), "user", "users")
		if resp.Credential.GetVersion() > 0 || resp.Credential.GetSuspended() {
			loss = fmt.Sprintf("this command erases the value of credential %s, which has %s; no rollback restores the value", ref, users)
		}
		if err := app.ConfirmErasure(ctx, o.yes || o.dryRun, func() (string, error) { return loss, nil }); err != nil {
			return err
		}
		if loss != "" {
			a.Note("warning: %s", loss)
		}
		if o.dryRun {
			return a.printValueChange(resp.Credential, "%s has %s; nothing was erased (--dry-run)", ref, users)
		}
		req.DryRun = false
		if resp, err = app.Mutate(ctx, a.App, c.UnsetCredential, req); err != nil {
			return err
		}
		return a.awaitHolders(ctx, c, o.wait, resp.Credential, false)
	})
}

func (a runner) refreshCredential(ctx context.Context, name string, w proxywait.Options) error {
	ref, err := a.credentialToChange(name)
	if err != nil {
		return err
	}
	return a.WithClient(func(c *client.Client) error {
		resp, err := app.Mutate(ctx, a.App, c.RefreshCredential, &ztv1.RefreshCredentialRequest{Credential: ref.String()})
		if err != nil {
			return err
		}
		status := resp.Credential
		if status.GetProblem() == "" {
			if !resp.Changed {
				a.Note("the servers already had the source's current value")
			}
			return a.awaitHolders(ctx, c, w, status, false)
		}
		kept := fmt.Sprintf("%s has no value", ref)
		if status.Version > 0 {
			kept = fmt.Sprintf("version %d of %s stays in use", status.Version, ref)
		} else if status.Suspended {
			kept = fmt.Sprintf("the value of %s stays suspended", ref)
		}
		if err := a.printValueChange(status, "%s", kept); err != nil {
			return err
		}
		return cli.WithHint(errors.New(app.Printable(status.Problem)), "%s", app.Printable(status.Hint))
	})
}

// printValueChange prints the outcome of a command that changes a value: one line, or the Credential's status.
func (a runner) printValueChange(status *ztv1.CredentialStatus, format string, args ...any) error {
	return a.Print(status, func() error {
		_, err := fmt.Fprintf(a.Out, format+"\n", args...)
		return err
	})
}

func (a runner) newCredentialList() *cobra.Command {
	req := &ztv1.ListCredentialsRequest{}
	cmd := &cobra.Command{
		Use: "list [NAMESPACE/NAME]", Short: "Show the age, source and users of each Credential's value", Args: cobra.MaximumNArgs(1),
		Long: `list shows each Credential with the source and age of its value, and with the
workloads and gateways that may use it. PROXIES shows how many of the connected
proxies that need the value have its newest version. Problems and disconnected
proxies are listed below the table. "ztctl status" shows when certificates
expire.

An editor sees only the Credentials of the editor's own namespaces.`,
		Example: "  ztctl credential list\n  ztctl credential list -n shop -o json",
		RunE: func(cmd *cobra.Command, args []string) error {
			if req.Namespace = a.Settings.Namespace; len(args) > 0 {
				ref, err := a.credentialRef(args[0])
				if err != nil {
					return err
				}
				a.WarnOutsideScope(ref.String())
				req.Namespace, req.Name = ref.Namespace, ref.Name
			}
			return a.WithClient(func(c *client.Client) error {
				resp, err := app.Call(cmd.Context(), a.App, c.ListCredentials, req)
				if err != nil {
					return err
				}
				if req.Name != "" && len(resp.Credentials) == 0 {
					return cli.WithHint(fmt.Errorf("credential %s/%s does not exist in a namespace that you can read", req.Namespace, req.Name), "run \"ztctl credential list\" to see the names")
				}
				return a.Print(resp, func() error { return a.printCredentials(resp) })
			})
		},
	}
	app.StaleFlag(cmd, &req.Stale)
	return cmd
}

func (a runner) printCredentials(resp *ztv1.ListCredentialsResponse) error {
	var rows [][]string
	for _, c := range resp.Credentials {
		age, proxies := "no value", ""
		if c.Version > 0 {
			age = a.Age(c.SetAt)
		} else if c.Suspended {
			age = "suspended"
		}
		if c.Version > 0 && len(c.Holders) > 0 {
			proxies = fmt.Sprintf("%d/%d", len(c.Holders)-len(lagging(c)), len(c.Holders))
		}
		rows = append(rows, []string{c.Credential, c.Type, c.Source, age, c.SetBy, proxies, phrase.List(c.Users, 5)})
	}
	if err := a.PrintTable("CREDENTIAL TYPE SOURCE AGE SET-BY PROXIES USERS", rows); err != nil {
		return err
	}
	for _, c := range resp.Credentials {
		if c.Problem != "" {
			fmt.Fprintf(a.Out, "%s: %s\n  hint: %s\n", app.Printable(c.Credential), app.Printable(c.Problem), app.Printable(c.Hint))
		}
		if c.Version > 0 {
			for _, line := range holderProblems(c.Holders) {
				fmt.Fprintf(a.Out, "%s: %s\n", app.Printable(c.Credential), line)
			}
		}
		for _, line := range holderProblems(disconnected(c)) {
			fmt.Fprintf(a.Out, "%s: %s\n", app.Printable(c.Credential), line)
		}
	}
	a.noteUnreachableHolders(resp.Unreachable)
	return nil
}

func (a runner) noteUnreachableHolders(servers []string) {
	if len(servers) > 0 {
		a.Note("warning: the proxies that are connected to these unreachable servers cannot be checked: %s", app.Printable(strings.Join(servers, ", ")))
	}
}

// maxValue is the API's size limit for a credential's value.
const maxValue = 64 << 10

// readValue reads a credential's value from files, from the terminal or from standard input.
func (a runner) readValue(ctx context.Context, c *client.Client, ref spec.Ref, o valueOptions) (value []byte, err error) {
	if o.cert != "" || o.key != "" {
		value, err = a.readCertificate(ctx, c, ref, o)
	} else if o.file != "" && o.file != "-" {
		value, err = readValueFile(ctx, "--from-file", o.file)
	} else if terminal := app.OpenTerminal(false); terminal != nil {
		defer terminal.Close()
		value, err = a.promptValue(ctx, c, ref, terminal)
	} else {
		value, err = readValueText(a.In)
	}
	switch {
	case err != nil:
		return nil, err
	case len(value) > maxValue:
		return nil, cli.WithHint(fmt.Errorf("the value is larger than %d bytes", maxValue), "provide only the secret")
	case len(bytes.TrimSpace(value)) == 0:
		return nil, cli.WithHint(errors.New("the value is empty, so nothing was changed"),
			"pass the value on standard input or with --from-file; to erase the value, run \"ztctl credential unset %s\"", ref)
	}
	return value, nil
}

// readCertificate returns the content of the files that --cert and --key name. The name "-" selects standard input.
func (a runner) readCertificate(ctx context.Context, c *client.Client, ref spec.Ref, o valueOptions) (bundle []byte, err error) {
	if o.cert == "" {
		return nil, cli.WithHint(errors.New("--key requires --cert"), "pass the certificate chain to --cert; for a value of another type, use --from-file")
	}
	for _, in := range [][2]string{{"--cert", o.cert}, {"--key", o.key}} {
		var part []byte
		switch flag, name := in[0], in[1]; name {
		case "":
		case "-":
			part, err = readValueText(a.In)
		default:
			part, err = readValueFile(ctx, flag, name)
		}
		if err != nil {
			return nil, err
		}
		bundle = append(append(bundle, part...), '\n')
	}
	kind, err := a.credentialType(ctx, c, ref)
	if err == nil && !spec.IsKeyPairCredential(kind) {
		err = cli.WithHint(fmt.Errorf("--cert requires a certificate or clientCertificate Credential, but %s has the type %s", ref, kind), "pass the value on standard input or with --from-file")
	}
	return bundle, err
}

func (a runner) credentialType(ctx context.Context, c *client.Client, ref spec.Ref) (string, error) {
	resp, err := app.Call(ctx, a.App, c.GetDocument, &ztv1.GetDocumentRequest{Kind: spec.KindCredential, Namespace: ref.Namespace, Name: ref.Name})
	return spec.CredentialType(resp.GetDocument().GetDocument().GetCredential()), err
}

func readValueFile(ctx context.Context, flag, name string) ([]byte, error) {
	f, err := wait.Until(ctx, func() (*os.File, error) { return os.Open(name) }) // opening a pipe waits for its writer
	if failed, ok := errors.AsType[*fs.PathError](err); ok {
		// The name is not quoted, because a user may have passed the secret in its place.
		return nil, cli.WithHint(fmt.Errorf("cannot open the file that %s names: %w", flag, failed.Err), "pass the name of a file that contains the value")
	} else if err != nil {
		return nil, err
	}
	defer f.Close()
	return readValueText(cli.Input(ctx, f))
}

// readValueText reads up to one byte more than the size limit. It converts each input from UTF-16 separately, because
// a certificate and its key may have different encodings.
func readValueText(r io.Reader) ([]byte, error) {
	raw, err := io.ReadAll(io.LimitReader(r, maxValue+1))
	if err != nil || len(raw) > maxValue {
		return raw, err
	}
	return textfile.FromUTF16(raw), nil
}

// promptValue asks for a value without displaying it. An AWS key has several parts, each with its own prompt.
func (a runner) promptValue(ctx context.Context, c *client.Client, ref spec.Ref, terminal *os.File) ([]byte, error) {
	kind, err := a.credentialType(ctx, c, ref)
	if err != nil {
		return nil, err
	}
	switch kind {
	case spec.CredentialCertificate, spec.CredentialClientCertificate:
		return nil, cli.WithHint(errors.New("a certificate cannot be typed at a prompt"), "run \"ztctl credential set %s --cert FILE --key FILE\"", ref)
	case spec.CredentialHeader:
		return promptHidden(ctx, terminal, "Value of "+ref.String())
	case spec.CredentialOAuth, spec.CredentialLoginClient:
		return promptHidden(ctx, terminal, "Client secret of "+ref.String())
	}
	var lines []byte
	for _, part := range [][2]string{
		{"AWS_ACCESS_KEY_ID", "Access key ID"}, {"AWS_SECRET_ACCESS_KEY", "Secret access key"}, {"AWS_SESSION_TOKEN", "Session token (optional)"},
	} {
		text, err := promptHidden(ctx, terminal, part[1])
		if err != nil {
			return nil, err
		}
		lines = fmt.Appendf(lines, "%s=%s\n", part[0], text)
	}
	return lines, nil
}

// promptHidden reads one line without echo. It restores the terminal's settings even if ctx is canceled.
func promptHidden(ctx context.Context, terminal *os.File, prompt string) ([]byte, error) {
	fd := int(terminal.Fd())
	settings, err := term.GetState(fd)
	if err != nil {
		return nil, err
	}
	fmt.Fprintf(app.ReadWriter(terminal), "%s: ", prompt)
	line, err := wait.Until(ctx, func() ([]byte, error) { return term.ReadPassword(fd) })
	fmt.Fprintln(app.ReadWriter(terminal))
	return line, errors.Join(err, term.Restore(fd, settings))
}

// awaitHolders waits until the proxies have a committed change to a value, and prints the result. As for a revision,
// disconnected instances must confirm the change too, unless beforeProxies says that none of them has run yet.
func (a runner) awaitHolders(ctx context.Context, c *client.Client, w proxywait.Options, committed *ztv1.CredentialStatus, beforeProxies bool) error {
	done := "the value of " + committed.GetCredential() + " is erased"
	if committed.GetVersion() > 0 {
		done = fmt.Sprintf("version %d of %s is stored", committed.Version, committed.Credential)
	} else if committed.GetSuspended() {
		done = "the value of " + committed.Credential + " is stored but suspended"
	}
	if w.Skip || committed.GetType() == spec.CredentialLoginClient { // only the servers use a client secret
		return a.printValueChange(committed, "%s", done)
	}
	awaited := func(s *ztv1.CredentialStatus) []*ztv1.CredentialHolder {
		if beforeProxies {
			return lagging(s)
		}
		return append(lagging(s), disconnected(s)...)
	}
	last, unreachable, err := a.pollHolders(ctx, c, w.Timeout, committed, awaited)
	a.noteUnreachableHolders(unreachable)
	if last != nil && len(awaited(last)) == 0 && (last.Version == 0) == (committed.Version == 0) {
		for _, line := range holderProblems(disconnected(last)) {
			a.Note("%s; it will receive the value when it connects", line)
		}
		if len(last.Holders) == 0 {
			return a.printValueChange(last, "%s; no connected proxy needs it", done)
		}
		return a.printValueChange(last, "%s, and confirmed by %s", done, phrase.Count(len(last.Holders), "proxy", "proxies"))
	}
	if perr := a.printValueChange(cmp.Or(last, committed), "%s", done); perr != nil {
		return perr
	}
	hint := "run \"ztctl credential list %s\" to check the proxies"
	switch {
	case ctx.Err() != nil:
		err = fmt.Errorf("interrupted while waiting for the proxies; %s", done)
	case last == nil:
		err = fmt.Errorf("%s, but no server reported which proxies have the change: %w", done, a.ExplainError(err))
	case (last.Version == 0) != (committed.Version == 0):
		err = fmt.Errorf("another change to the value of %s has followed this one", committed.Credential)
	default:
		late, all := awaited(last), len(last.Holders)+len(last.Disconnected)
		if len(last.Disconnected) > 0 {
			hint = "a disconnected proxy may use the previous value until it reconnects; use \"ztctl deregister\" to remove " +
				"an instance that is permanently gone; " + hint
		}
		err = fmt.Errorf("%d of %s did not confirm the change\n%s", len(late), phrase.Count(all, "proxy", "proxies"), strings.Join(holderProblems(withReasons(late)), "\n"))
	}
	return app.WithExitCode(app.ExitUnconfirmed, cli.WithHint(err, hint, committed.Credential))
}

// pollHolders reads a Credential's status until no holder is awaited or the timeout expires. It returns the last status,
// which is nil if there was none, the servers that were unreachable, and the last error.
func (a runner) pollHolders(ctx context.Context, c *client.Client, timeout time.Duration, committed *ztv1.CredentialStatus,
	awaited func(*ztv1.CredentialStatus) []*ztv1.CredentialHolder,
) (last *ztv1.CredentialStatus, unreachable []string, err error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	namespace, name, _ := strings.Cut(committed.GetCredential(), "/")
	explain := time.After(proxywait.NackSettleTime) // an earlier problem may refer to the previous value
	pause := wait.Backoff{First: 5 * time.Millisecond, Max: 500 * time.Millisecond, Factor: 1.5}
	for {
		var resp *ztv1.ListCredentialsResponse
		resp, err = c.ListCredentials(ctx, &ztv1.ListCredentialsRequest{Namespace: namespace, Name: name})
		switch {
		case status.Code(err) == codes.PermissionDenied, status.Code(err) == codes.Unauthenticated:
			return last, unreachable, err
		case err != nil:
		case len(resp.Credentials) == 0: // the Credential was deleted
			return &ztv1.CredentialStatus{Credential: committed.Credential}, nil, nil
		default:
			if last, unreachable = resp.Credentials[0], resp.Unreachable; len(awaited(last)) == 0 {
				return last, unreachable, nil
			}
		}
		select {
		case <-ctx.Done():
			return last, unreachable, err
		case <-explain:
			for _, line := range holderProblems(awaited(last)) {
				a.Note("waiting for %s", line)
			}
		case <-time.After(pause.Next()):
		}
	}
}

// lagging returns the connected holders that are not known to use a Credential's current version.
func lagging(c *ztv1.CredentialStatus) []*ztv1.CredentialHolder {
	return slices.DeleteFunc(slices.Clone(c.GetHolders()), func(h *ztv1.CredentialHolder) bool {
		return !h.Unconfirmed && (h.Version == c.Version || c.Version > 0 && h.Version > c.Version)
	})
}

// disconnected returns the disconnected instances that need a Credential's value, each with that fact as its problem.
func disconnected(c *ztv1.CredentialStatus) (out []*ztv1.CredentialHolder) {
	for _, h := range c.GetDisconnected() {
		out = append(out, &ztv1.CredentialHolder{Workload: h.Workload, Instance: h.Instance, Problem: "the proxy is not connected"})
	}
	return out
}

// withReasons returns copies of lagging holders in which every holder has a problem.
func withReasons(late []*ztv1.CredentialHolder) (out []*ztv1.CredentialHolder) {
	for _, h := range late {
		out = append(out, &ztv1.CredentialHolder{Workload: h.Workload, Instance: h.Instance, Problem: cmp.Or(h.Problem, "no confirmation has arrived")})
	}
	return out
}

// holderProblems returns one line for each workload and problem, sorted.
func holderProblems(holders []*ztv1.CredentialHolder) (lines []string) {
	instances := map[[2]string][]string{}
	for _, h := range holders {
		if key := [2]string{h.Workload, h.Problem}; h.Problem != "" {
			instances[key] = append(instances[key], h.Instance)
		}
	}
	for key, ids := range instances {
		lines = append(lines, app.Printable(fmt.Sprintf("%s (%s): %s", key[0], phrase.List(ids, 3), key[1])))
	}
	slices.Sort(lines)
	return lines
}
