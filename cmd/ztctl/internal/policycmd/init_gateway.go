package policycmd

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/publish"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/shell"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/disk/textfile"
	"github.com/ztmesh/ztmesh/internal/net/openid"
)

// publishFlags are the flags with which init publishes an application.
type publishFlags struct {
	publish.Options
	caFile string
	dryRun bool
	set    *pflag.FlagSet
}

func (p *publishFlags) add(cmd *cobra.Command) {
	f := pflag.NewFlagSet("publish", pflag.ContinueOnError)
	f.StringVar(&p.Host, "host", "", "publish an application at this public `HOST`, optionally with a port")
	f.StringVar(&p.Service, "service", "", "the application, as `NAMESPACE/NAME:PORT`; an existing one needs no port (default: the host's first label)")
	f.StringVar(&p.Protocol, "protocol", "", "`PROTOCOL` of a new Workload's port: http, http2 or grpc (default: http)")
	f.BoolVar(&p.WebSockets, "websockets", false, "also allow WebSockets")
	f.StringArrayVar(&p.Groups, "group", nil, "`GROUP` whose members may use the application; repeatable")
	f.StringVar(&p.GroupClaim, "group-claim", "", "`CLAIM` that lists a user's groups, such as roles for Entra ID or hd for Google (default: groups)")
	f.StringVar(&p.Issuer, "issuer", "", "issuer `URL` of the OpenID Connect provider")
	f.StringVar(&p.caFile, "issuer-ca", "", "`FILE` with the CA certificates of a provider that has no public certificate")
	f.StringVar(&p.KeysURI, "jwks-uri", "", "`URL` of the provider's keys; with this flag, init does not contact the issuer")
	f.StringVar(&p.Provider, "provider", "", "`NAME` of the IdentityProvider (default: the existing one for the issuer, or corp)")
	f.StringVar(&p.Client, "client", "", "`ID` of the gateway's client at the provider")
	f.StringArrayVar(&p.Scopes, "scope", nil, "`SCOPE` to request; repeatable (default: profile and email, and groups if the provider needs it)")
	f.StringVar(&p.LoginHost, "login-host", "", "`HOST` to which the provider returns browsers (default: login, in the domain of --host)")
	f.StringVar(&p.Gateway, "gateway", "", "the EdgeGateway, as `NAMESPACE/NAME` (default: the existing one, or edge/public)")
	f.BoolVar(&p.Wildcard, "wildcard", false, "make a new listener and its certificate cover the host's siblings, as in *.corp.example")
	f.BoolVar(&p.ACME, "acme", false, "obtain certificates by ACME instead of setting your own")
	f.StringVar(&p.ACMEDirectory, "acme-directory", "", "`URL` of the ACME directory; implies --acme (default: Let's Encrypt)")
	f.StringVar(&p.ACMEEmail, "acme-email", "", "email `ADDRESS` of the ACME account; implies --acme")
	f.BoolVar(&p.dryRun, "dry-run", false, "with --host, print the changes instead of writing them")
	cmd.Flags().AddFlagSet(f)
	app.CompleteFlag(cmd, "protocol", "http", "http2", "grpc")
	p.set = f
}

// used reports whether any of the flags is set.
func (p *publishFlags) used() (used bool) {
	p.set.VisitAll(func(f *pflag.Flag) { used = used || f.Changed })
	return used
}

// maxIssuerCA is the limit of the field jwks.ca.
const maxIssuerCA = 64 << 10

// load rejects values that are not text, and reads the provider's CA.
func (p *publishFlags) load() (err error) {
	p.set.VisitAll(func(f *pflag.Flag) {
		values := []string{f.Value.String()}
		if list, ok := f.Value.(pflag.SliceValue); ok {
			values = list.GetSlice()
		}
		for _, v := range values {
			if !utf8.ValidString(v) || strings.ContainsFunc(v, unicode.IsControl) {
				err = fmt.Errorf("--%s %q contains a control character or is not UTF-8", f.Name, v)
			}
		}
	})
	if err != nil || p.caFile == "" {
		return err
	}
	text, err := textfile.ReadRaw(p.caFile, maxIssuerCA)
	text = textfile.FromUTF16(text)
	if err == nil && (!utf8.Valid(text) || bytes.Contains(text, []byte("PRIVATE KEY")) || !x509.NewCertPool().AppendCertsFromPEM(text)) {
		err = fmt.Errorf("%s must contain only PEM certificates", p.caFile)
	}
	if err != nil {
		return cli.WithHint(fmt.Errorf("--issuer-ca: %w", err), "pass a file with the certificate of the CA that issued the provider's certificate")
	}
	p.IssuerCA = string(text)
	return nil
}

// specChange is a new file, or an existing file with insertions.
type specChange struct {
	Path    string   `json:"path"`
	Created bool     `json:"created"`
	Added   []string `json:"added"` // the documents or the insertions
	Content string   `json:"content"`
	old     []byte
}

// initGateway adds the documents that publish an application to a directory.
func (a runner) initGateway(ctx context.Context, dir, trustDomain string, f *publishFlags) error {
	if err := f.load(); err != nil {
		return err
	}
	files, docs, err := a.readSpecDir(dir)
	if err != nil {
		return err
	}
	existing := spec.MeshOf(docs).GetTrustDomain()
	if trustDomain != "" && existing != "" && trustDomain != existing {
		return cli.WithHint(fmt.Errorf("--trust-domain is %q, but the Mesh in %s has %q", trustDomain, dir, existing), "omit the flag")
	}
	f.Namespace, f.TrustDomain, f.Now = a.Settings.Namespace, cmp.Or(trustDomain, a.trustDomain()), a.Now()
	if err := identity.ValidTrustDomain(f.TrustDomain); err != nil {
		return err
	}
	f.Discover = func(issuer, ca string) (openid.Metadata, error) { return a.discover(ctx, issuer, ca) }
	plan, err := publish.New(docs, app.NewIndex(docs), f.Options)
	if err = cmp.Or(ctx.Err(), err); err != nil {
		return err
	}
	changes, err := a.validChanges(dir, files, plan)
	if err != nil {
		return err
	}
	if !f.dryRun {
		if err := writeChanges(dir, changes); err != nil {
			return err
		}
	}
	return a.printPlan(dir, plan, changes, f.dryRun)
}

// readSpecDir parses the spec in a directory, which may be empty or missing.
func (a runner) readSpecDir(dir string) ([]spec.File, []*spec.Document, error) {
	switch info, err := os.Stat(dir); {
	case errors.Is(err, fs.ErrNotExist) && dir != "":
		return nil, nil, nil
	case err != nil || !info.IsDir() || dir == "-":
		return nil, nil, cli.WithHint(cmp.Or(err, fmt.Errorf("%s is not a directory", dir)), "name your spec directory, or a new directory")
	}
	files, err := a.ReadSpec([]string{dir})
	if err != nil && !errors.Is(err, app.ErrNoSpecFiles) {
		return nil, nil, err
	}
	_, docs, problems := a.ParseDocuments(files)
	if err := a.RejectProblems(problems); err != nil {
		return nil, nil, cli.WithHint(err, "init extends the spec in %s; if that is not your spec directory, name another directory", dir)
	}
	return files, docs, nil
}

func (a runner) discover(ctx context.Context, issuer, ca string) (openid.Metadata, error) {
	defer a.ShowElapsed("reading the provider's discovery document")()
	transport := &http.Transport{Proxy: http.ProxyFromEnvironment, DisableKeepAlives: true}
	if ca != "" {
		transport.TLSClientConfig = &tls.Config{RootCAs: x509.NewCertPool()}
		transport.TLSClientConfig.RootCAs.AppendCertsFromPEM([]byte(ca))
	}
	// The servers follow no redirects from the provider either.
	stay := func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	return openid.Discover(ctx, &http.Client{Transport: transport, Timeout: a.Settings.RequestTimeout, CheckRedirect: stay}, issuer)
}

// changeFiles returns the files of the spec after a plan, and the changes to them. New files come first.
func changeFiles(dir string, files []spec.File, plan *publish.Plan) (after []spec.File, changes []*specChange, err error) {
	after = slices.Clone(files)
	create := func(name string, docs []*spec.Document) {
		c := &specChange{Path: filepath.Join(dir, name+".yaml"), Created: true}
		for n := 2; ; n++ {
			if _, err := os.Lstat(c.Path); err != nil { // creating the file reports any other error than a missing file
				break
			}
			c.Path = filepath.Join(dir, fmt.Sprintf("%s-%d.yaml", name, n))
		}
		var texts []string
		for _, d := range docs {
			texts, c.Added = append(texts, spec.YAML(d)), append(c.Added, d.Key().String())
		}
		if c.Content = strings.Join(texts, "---\n"); docs != nil {
			after, changes = append(after, spec.File{Name: c.Path, Content: []byte(c.Content)}), append(changes, c)
		}
	}
	create("gateway", plan.Shared)
	create(plan.Host, plan.Own)
	for i, f := range files {
		c := &specChange{Path: f.Name, old: f.Content}
		for _, in := range plan.Insertions {
			if name, _, _ := in.Document.At(""); name == f.Name {
				if after[i].Content, err = in.Apply(after[i].Content); err != nil {
					return nil, nil, err
				}
				c.Content, c.Added = string(after[i].Content), append(c.Added, in.String())
			}
		}
		if c.Added != nil {
			changes = append(changes, c)
		}
	}
	return after, changes, nil
}

// validChanges returns the changes of a plan, after checking the resulting spec as "ztctl validate" does. It adds notes
// about that spec to the plan.
func (a runner) validChanges(dir string, files []spec.File, plan *publish.Plan) ([]*specChange, error) {
	after, changes, err := changeFiles(dir, files, plan)
	if err != nil {
		return nil, err
	}
	_, docs, problems := a.ParseDocuments(after)
	if err = a.RejectProblems(spec.Join(problems, spec.Check(docs, ""))); err == nil {
		ix := app.NewIndex(docs)
		if plan.DropFailingAssertion(ix, docs, a.Now()) {
			return a.validChanges(dir, files, plan)
		}
		plan.NoteOtherGrants(ix, a.Now())
		err = a.validateLoaded(docs, ix)
	}
	if err != nil {
		return nil, cli.WithHint(err, "nothing was written; the locations refer to the files as init would write them, so correct the flags or the existing documents")
	}
	return changes, nil
}

// writeChanges makes all changes, or undoes those that it has made.
func writeChanges(dir string, changes []*specChange) error {
	if err := os.MkdirAll(dir, 0o777); err != nil {
		return err
	}
	for i, c := range changes {
		var err error
		if c.Created {
			err = createFile(c.Path, c.Content)
		} else {
			err = replaceFile(c.Path, c.old, []byte(c.Content))
		}
		if err == nil {
			continue
		}
		for _, made := range changes[:i] {
			if made.Created {
				err = errors.Join(err, os.Remove(made.Path))
			} else {
				err = errors.Join(err, replaceFile(made.Path, []byte(made.Content), made.old))
			}
		}
		return cli.WithHint(err, "init has undone its changes; to see them and make them yourself, add --dry-run")
	}
	return nil
}

// replaceFile atomically replaces a file that has the old content. It keeps the file's permissions and symbolic links.
func replaceFile(name string, old, content []byte) error {
	path := app.RealPath(name)
	current, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	mark := current[:len(current)-len(bytes.TrimPrefix(current, []byte("\ufeff")))] // reading a spec removes the byte order mark
	info, err := os.Stat(path)
	switch {
	case err != nil:
		return err
	case info.Mode().Perm()&0o200 == 0:
		return fmt.Errorf("%s is read-only", name)
	case !bytes.Equal(current[len(mark):], old):
		return fmt.Errorf("%s has just changed, or is not encoded in UTF-8", name)
	}
	next, err := os.CreateTemp(filepath.Dir(path), ".ztctl-init-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(next.Name())
	_, err = next.Write(slices.Concat(mark, content))
	if err := errors.Join(err, next.Chmod(info.Mode().Perm()), next.Sync(), next.Close()); err != nil {
		return err
	}
	return os.Rename(next.Name(), path)
}

func (a runner) printPlan(dir string, plan *publish.Plan, changes []*specChange, dryRun bool) error {
	apply := publish.Step{
		Text:     "Check that the plan removes no documents, because an apply replaces each namespace in the files. Then apply the spec:",
		Commands: []string{shell.Join("ztctl", "plan", "-f", dir), shell.Join("ztctl", "apply", "-f", dir)},
	}
	output := struct {
		URL         string         `json:"url"`
		Gateway     string         `json:"gateway"`
		RedirectURI string         `json:"redirectURI,omitempty"`
		DryRun      bool           `json:"dryRun"`
		Files       []*specChange  `json:"files"`
		Notes       []string       `json:"notes,omitempty"`
		Next        []publish.Step `json:"next"`
	}{plan.URL, plan.Gateway.String(), plan.RedirectURI, dryRun, changes, plan.Notes, slices.Concat(plan.Before, []publish.Step{apply}, plan.After)}
	return a.Print(output, func() error {
		wrote, added := "wrote", "added"
		if dryRun {
			wrote, added = "would write", "would add"
		}
		for _, c := range changes {
			if !c.Created {
				for _, insertion := range c.Added {
					a.Note("%s %s in %s", added, app.Printable(insertion), app.Printable(c.Path))
				}
			} else if a.Note("%s %s: %s", wrote, app.Printable(c.Path), strings.Join(c.Added, ", ")); dryRun {
				fmt.Fprint(a.Out, "---\n", app.YAMLComment(c.Path), c.Content)
			}
		}
		for _, note := range plan.Notes {
			a.Note("note: %s", app.Printable(note))
		}
		if dryRun {
			return nil
		}
		fmt.Fprintln(a.Out, "next:")
		for i, step := range output.Next {
			prefix := fmt.Sprintf("  %d. ", i+1)
			for _, line := range append(strings.Split(step.Text, "\n"), step.Commands...) {
				fmt.Fprintln(a.Out, prefix+app.Printable(line))
				prefix = "       "
			}
		}
		return nil
	})
}
