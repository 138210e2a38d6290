package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"

	"golang.org/x/term"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// maxValue is the API's size limit for a credential's value.
const maxValue = 64 << 10

// readValue reads a credential's value from files, from the terminal or from standard input.
func (a *app) readValue(ctx context.Context, c *client.Client, ref spec.Ref, o valueOptions) (value []byte, err error) {
	if o.cert != "" || o.key != "" {
		value, err = a.readCertificate(ctx, c, ref, o)
	} else if o.file != "" && o.file != "-" {
		value, err = readValueFile(ctx, "--from-file", o.file)
	} else if terminal := openTerminal(false); terminal != nil {
		defer terminal.Close()
		value, err = a.promptValue(ctx, c, ref, terminal)
	} else {
		value, err = io.ReadAll(io.LimitReader(a.in, maxValue+1))
	}
	switch {
	case err != nil:
		return nil, err
	case len(value) > maxValue:
		return nil, withHint(fmt.Errorf("the value is larger than %d bytes", maxValue), "provide only the secret")
	case len(bytes.TrimSpace(value)) == 0:
		return nil, withHint(errors.New("the value is empty, so nothing was changed"),
			"pass the value on standard input or with --from-file; to erase the value, run \"ztctl credential unset %s\"", ref)
	}
	return value, nil
}

// readCertificate returns the content of the files that --cert and --key name. The name "-" selects standard input.
func (a *app) readCertificate(ctx context.Context, c *client.Client, ref spec.Ref, o valueOptions) (bundle []byte, err error) {
	if o.cert == "" {
		return nil, withHint(errors.New("--key requires --cert"), "pass the certificate chain to --cert; for a value of another type, use --from-file")
	}
	for _, in := range [][2]string{{"--cert", o.cert}, {"--key", o.key}} {
		var part []byte
		switch flag, name := in[0], in[1]; name {
		case "":
		case "-":
			part, err = io.ReadAll(io.LimitReader(a.in, maxValue+1))
		default:
			part, err = readValueFile(ctx, flag, name)
		}
		if err != nil {
			return nil, err
		}
		bundle = append(append(bundle, part...), '\n')
	}
	kind, err := a.credentialType(ctx, c, ref)
	if err == nil && kind != spec.CredentialCertificate {
		err = withHint(fmt.Errorf("--cert requires a certificate Credential, but %s has the type %s", ref, kind), "pass the value on standard input or with --from-file")
	}
	return bundle, err
}

func (a *app) credentialType(ctx context.Context, c *client.Client, ref spec.Ref) (string, error) {
	resp, err := call(ctx, a, c.GetDocument, &ztv1.GetDocumentRequest{Kind: spec.KindCredential, Namespace: ref.Namespace, Name: ref.Name})
	return spec.CredentialType(resp.GetDocument().GetDocument().GetCredential()), err
}

func readValueFile(ctx context.Context, flag, name string) ([]byte, error) {
	f, err := wait.Until(ctx, func() (*os.File, error) { return os.Open(name) }) // opening a pipe waits for its writer
	if failed, ok := errors.AsType[*fs.PathError](err); ok {
		// The name is not quoted, because a user may have passed the secret in its place.
		return nil, withHint(fmt.Errorf("cannot open the file that %s names: %w", flag, failed.Err), "pass the name of a file that contains the value")
	} else if err != nil {
		return nil, err
	}
	defer f.Close()
	return io.ReadAll(io.LimitReader(cli.Input(ctx, f), maxValue+1))
}

// promptValue asks for a value without displaying it. An AWS key has several parts, each with its own prompt.
func (a *app) promptValue(ctx context.Context, c *client.Client, ref spec.Ref, terminal *os.File) ([]byte, error) {
	kind, err := a.credentialType(ctx, c, ref)
	if err != nil {
		return nil, err
	}
	switch kind {
	case spec.CredentialCertificate:
		return nil, withHint(errors.New("a certificate cannot be typed at a prompt"), "run \"ztctl credential set %s --cert FILE --key FILE\"", ref)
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
	fmt.Fprintf(readWriter(terminal), "%s: ", prompt)
	line, err := wait.Until(ctx, func() ([]byte, error) { return term.ReadPassword(fd) })
	fmt.Fprintln(readWriter(terminal))
	return line, errors.Join(err, term.Restore(fd, settings))
}
