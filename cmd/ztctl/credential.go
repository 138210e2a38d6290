package main

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func (a *app) newCredential() *cobra.Command {
	cmd := &cobra.Command{
		Use: "credential", Short: "Manage API keys, gateway certificates and other secrets", Args: cli.KnownCommand, RunE: showHelp,
		Long: `A Credential document describes a secret, such as an API key, that proxies add
to the requests for an external service. It can also describe the certificate or
the OpenID Connect client secret of a gateway. The document never contains the
value. These commands set and erase values, and show their age and users. No
command displays a value.

To see the documents themselves, run "ztctl get credentials".`,
		Example: "  ztctl credential list",
	}
	cmd.AddCommand(a.newCredentialSet(), a.newCredentialUnset(), a.newCredentialList())
	return cmd
}

// valueOptions are the flags of the commands that change a credential's value.
type valueOptions struct {
	file      string
	cert, key string
	dryRun    bool
	yes       bool
	wait      waitOptions
}

func (o *valueOptions) flags(cmd *cobra.Command) {
	cmd.Flags().BoolVar(&o.dryRun, "dry-run", false, "check the request, but change nothing")
	o.wait.flags(cmd)
	cmd.MarkFlagsMutuallyExclusive("dry-run", "no-wait")
}

func (a *app) newCredentialSet() *cobra.Command {
	var o valueOptions
	cmd := &cobra.Command{
		Use: "set NAMESPACE/NAME", Short: "Set or rotate the value of a Credential",
		Long: `set stores the value of a Credential, and waits until every proxy that needs the
value uses it. You can then revoke the previous value at its issuer. If a proxy
is disconnected or does not confirm the value in time, set exits with code 4.
Apply the Credential and its Service first. set replaces a stored value
without asking, and no rollback restores that value.

The value is read from standard input, or from the file given by --from-file. On
a terminal, set prompts for the value without displaying it. The value cannot be
an argument, because other users and the shell's history would see it. One
trailing newline is removed.

For a header Credential, provide the value without the Credential's prefix. For
an OAuth Credential, provide the client secret. For an AWS Credential, provide a
shared credentials file, lines such as AWS_ACCESS_KEY_ID=..., or the output of
"aws configure export-credentials" or "aws iam create-access-key". For a
loginClient Credential, provide the client secret, which only the servers use.

For a certificate Credential, pass PEM files to --cert and --key, or provide one
PEM bundle that contains both. Put the server's certificate before its
intermediates. The key must be an unencrypted RSA or ECDSA key. Replacing a
certificate closes no connection.

The value is valid only for the current hosts, ports, TLS settings and gateways.
A change to the spec that would send the value elsewhere erases it.

This command requires the editor role for the Credential's namespace.`,
		Example: `  ztctl credential set shop/pay
  ztctl credential set shop/pay --from-file pay.key
  ztctl credential set edge/wild --cert fullchain.pem --key privkey.pem
  aws configure export-credentials | ztctl credential set shop/invoices`,
		Args: func(cmd *cobra.Command, args []string) error {
			if len(args) > 1 {
				return withHint(errors.New("the value cannot be an argument, because other users and the shell's history would see it"),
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
	o.flags(cmd)
	return cmd
}

func (a *app) newCredentialUnset() *cobra.Command {
	var o valueOptions
	cmd := &cobra.Command{
		Use: "unset NAMESPACE/NAME", Short: "Erase the value of a Credential", Args: cobra.ExactArgs(1),
		Long: `unset erases the value of a Credential, and waits until every proxy has
discarded it. Calls that need the value then fail with status 503. Without a
certificate, a gateway rejects HTTPS connections to the certificate's hosts. If
a proxy is disconnected or does not confirm in time, unset exits with code 4.

No rollback restores the value. In a terminal, unset asks for confirmation
unless you pass --yes.

The secret itself stays valid, and older backups still contain it. If it may
have leaked, also revoke it at its issuer.

This command requires the editor role for the Credential's namespace.`,
		Example: "  ztctl credential unset shop/pay --dry-run\n  ztctl credential unset shop/pay",
		RunE:    func(cmd *cobra.Command, args []string) error { return a.unsetCredential(cmd.Context(), args[0], o) },
	}
	yesFlag(cmd, &o.yes)
	o.flags(cmd)
	return cmd
}

// credentialRef parses the name of a Credential. Its error does not quote the argument, which may be a secret.
func (a *app) credentialRef(name string) (spec.Ref, error) {
	ref, err := spec.ParseRef(name, a.settings.Namespace)
	if err != nil {
		return ref, withHint(errors.New("the argument must be the name of a Credential, as NAMESPACE/NAME"), "run \"ztctl credential list\" to see the names")
	}
	return ref, nil
}

// credentialToChange is like credentialRef, but rejects a Credential outside the namespace that -n selects.
func (a *app) credentialToChange(name string) (spec.Ref, error) {
	ref, err := a.credentialRef(name)
	if err != nil {
		return ref, err
	}
	return ref, a.requireScope("credential", ref.String())
}

func (a *app) setCredential(ctx context.Context, name string, o valueOptions) error {
	ref, err := a.credentialToChange(name)
	if err != nil {
		return err
	}
	return a.withClient(func(c *client.Client) error {
		value, err := a.readValue(ctx, c, ref, o)
		if err != nil {
			return err
		}
		req := &ztv1.SetCredentialRequest{Credential: ref.String(), Value: value, DryRun: true}
		resp, err := mutate(ctx, a, c.SetCredential, req) // only a dry run reports the previous version
		if err != nil {
			return err
		}
		switch status := resp.Credential; {
		case spec.IsGatewayCredential(status.GetType()):
			if len(status.GetUsers()) == 0 {
				a.note("warning: no EdgeGateway uses %s yet", ref)
			}
		case len(status.GetServices()) == 0 && ref.Namespace != spec.MeshNamespace:
			a.note("warning: no Service uses %s yet; a Service with a private CA or without TLS will need the value to be set again", ref)
		}
		previous := resp.Credential.GetVersion()
		if o.dryRun {
			if previous > 0 {
				a.note("the value would replace version %d of %s", previous, ref)
			}
			return a.printValueChange(resp.Credential, "the value is valid for %s; nothing was stored (--dry-run)", ref)
		}
		req.DryRun = false
		if resp, err = mutate(ctx, a, c.SetCredential, req); err != nil {
			return err
		}
		if previous > 0 {
			a.note("replaced version %d of %s; no rollback restores that value", previous, ref)
		}
		return a.awaitHolders(ctx, c, o.wait, resp.Credential, resp.BeforeProxies)
	})
}

func (a *app) unsetCredential(ctx context.Context, name string, o valueOptions) error {
	ref, err := a.credentialToChange(name)
	if err != nil {
		return err
	}
	return a.withClient(func(c *client.Client) error {
		req := &ztv1.UnsetCredentialRequest{Credential: ref.String(), DryRun: true}
		resp, err := mutate(ctx, a, c.UnsetCredential, req)
		if err != nil {
			return err
		}
		loss, users := "", phrase.Count(len(resp.Credential.GetUsers()), "user", "users")
		if resp.Credential.GetVersion() > 0 {
			loss = fmt.Sprintf("this command erases the value of credential %s, which has %s; no rollback restores the value", ref, users)
		}
		if err := confirmErasure(ctx, o.yes || o.dryRun, func() (string, error) { return loss, nil }); err != nil {
			return err
		}
		if loss != "" {
			a.note("warning: %s", loss)
		}
		if o.dryRun {
			return a.printValueChange(resp.Credential, "%s has %s; nothing was erased (--dry-run)", ref, users)
		}
		req.DryRun = false
		if resp, err = mutate(ctx, a, c.UnsetCredential, req); err != nil {
			return err
		}
		return a.awaitHolders(ctx, c, o.wait, resp.Credential, false)
	})
}

// printValueChange prints the outcome of a command that changes a value: one line, or the Credential's status.
func (a *app) printValueChange(status *ztv1.CredentialStatus, format string, args ...any) error {
	return a.print(status, func() error {
		_, err := fmt.Fprintf(a.out, format+"\n", args...)
		return err
	})
}

func (a *app) newCredentialList() *cobra.Command {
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
			if req.Namespace = a.settings.Namespace; len(args) > 0 {
				ref, err := a.credentialRef(args[0])
				if err != nil {
					return err
				}
				a.warnOutsideScope(ref.String())
				req.Namespace, req.Name = ref.Namespace, ref.Name
			}
			return a.withClient(func(c *client.Client) error {
				resp, err := call(cmd.Context(), a, c.ListCredentials, req)
				if err != nil {
					return err
				}
				if req.Name != "" && len(resp.Credentials) == 0 {
					return withHint(fmt.Errorf("credential %s/%s does not exist in a namespace that you can read", req.Namespace, req.Name), "run \"ztctl credential list\" to see the names")
				}
				return a.print(resp, func() error { return a.printCredentials(resp) })
			})
		},
	}
	staleFlag(cmd, &req.Stale)
	return cmd
}

func (a *app) printCredentials(resp *ztv1.ListCredentialsResponse) error {
	var rows [][]string
	for _, c := range resp.Credentials {
		age, proxies := "no value", ""
		if c.Version > 0 {
			age = a.age(c.SetAt)
		}
		if c.Version > 0 && len(c.Holders) > 0 {
			proxies = fmt.Sprintf("%d/%d", len(c.Holders)-len(lagging(c)), len(c.Holders))
		}
		rows = append(rows, []string{c.Credential, c.Type, c.Source, age, c.SetBy, proxies, phrase.List(c.Users, 5)})
	}
	if err := a.printTable("CREDENTIAL TYPE SOURCE AGE SET-BY PROXIES USERS", rows); err != nil {
		return err
	}
	for _, c := range resp.Credentials {
		if c.Problem != "" {
			fmt.Fprintf(a.out, "%s: %s\n  hint: %s\n", printable(c.Credential), printable(c.Problem), printable(c.Hint))
		}
		if c.Version > 0 {
			for _, line := range holderProblems(c.Holders) {
				fmt.Fprintf(a.out, "%s: %s\n", printable(c.Credential), line)
			}
		}
		for _, line := range holderProblems(disconnected(c)) {
			fmt.Fprintf(a.out, "%s: %s\n", printable(c.Credential), line)
		}
	}
	a.noteUnreachableHolders(resp.Unreachable)
	return nil
}

func (a *app) noteUnreachableHolders(servers []string) {
	if len(servers) > 0 {
		a.note("warning: the proxies that are connected to these unreachable servers cannot be checked: %s", printable(strings.Join(servers, ", ")))
	}
}
