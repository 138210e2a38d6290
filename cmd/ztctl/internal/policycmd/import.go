package policycmd

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/shell"
	"github.com/ztmesh/ztmesh/controlplane/importer"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// importFlags are the flags of the import subcommands.
type importFlags struct {
	importer.Options
	paths []string
	out   string
}

// importedKinds maps each product to the names of its policy kinds.
var importedKinds = map[string]string{
	importer.Istio:         "AuthorizationPolicy, PeerAuthentication or RequestAuthentication",
	importer.NetworkPolicy: "NetworkPolicy",
	importer.Consul:        "service-intentions or ServiceIntentions",
}

func (a runner) newImport() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "import",
		Short: "Convert Istio, Kubernetes or Consul policies to a spec",
		Long: `import converts existing policies to a spec. The spec never allows a request
that the original policies deny. Rules without an exact equivalent are omitted
or narrowed, and are listed on stderr and at the top of the spec.

Include your Namespace, Service and Deployment manifests, or your ztmesh
Workloads, in the input files. Without them, import infers the workloads from
the policies. import does not need a server.`,
		Example: "  ztctl import istio istio/shop/ | ztctl validate -f -",
		Args:    cli.KnownCommand,
		RunE:    app.ShowHelp,
	}
	var f importFlags
	istio := a.newImportOf(importer.Istio, &f, `  ztctl import istio istio/shop/ --out imported.yaml
  kubectl get ns,svc,deploy,sts,ds,authorizationpolicies,peerauthentications,requestauthentications -A -o yaml | ztctl import istio -`)
	istio.Flags().StringVar(&f.RootNamespace, "root-namespace", "istio-system", "Istio's root `NAMESPACE`, whose policies apply to the whole mesh")
	istio.Flags().StringSliceVar(&f.TrustDomains, "trust-domain", []string{"cluster.local"}, "Istio's trust `DOMAIN`; repeat the flag to add aliases")
	istio.Flags().BoolVar(&f.HaveSubjects, "tokens-have-sub", false, `assume that every JWT has a subject, so that requestPrincipals: ["*"] can be imported as all users of an issuer`)
	network := a.newImportOf(importer.NetworkPolicy, &f, `  ztctl import networkpolicy networkpolicy/shop/
  kubectl get ns,svc,deploy,sts,ds,networkpolicies -A -o yaml | ztctl import networkpolicy -`)
	network.Aliases = []string{"networkpolicies", "netpol"}
	consul := a.newImportOf(importer.Consul, &f, `  ztctl import consul consul/shop/ -n shop
  ztctl import consul consul/resources.yaml -o json`)
	consul.Flags().StringVar(&f.Partition, "partition", "default", "Consul admin `PARTITION` to import")
	consul.Flags().BoolVar(&f.ConsulNamespaces, "consul-namespaces", false, "assume that Consul namespaces mirror Kubernetes namespaces (default: assumed only if a config entry specifies a namespace)")
	for _, c := range []*cobra.Command{istio, consul} {
		c.Flags().StringArrayVar(&f.Audiences, "audience", nil, "JWT `AUDIENCE` to use for issuers that do not specify an audience; repeatable")
	}
	cmd.AddCommand(istio, network, consul)
	return cmd
}

func (a runner) newImportOf(product string, f *importFlags, example string) *cobra.Command {
	cmd := &cobra.Command{
		Use:   product + " FILE|DIR|-...",
		Short: "Import " + importedKinds[product],
		Long: `This command converts the following kinds of policy to a spec:

  ` + importedKinds[product] + `

It reads the policies from the files, along with any Kubernetes manifests and
ztmesh Workloads. The spec never allows a request that the policies deny, and
rules without an exact equivalent are listed. Use -n to set the namespace for
objects that do not specify one.

The command reports every file and kind of object that it does not read. It
stops at Terraform files, templates and empty exports, because they may hide
policies that deny requests.`,
		Example: example,
		Args: func(cmd *cobra.Command, args []string) error {
			if len(f.paths) > 0 {
				return nil
			}
			return cobra.MinimumNArgs(1)(cmd, args)
		},
		RunE: func(_ *cobra.Command, args []string) error {
			f.paths, f.Namespace = append(f.paths, args...), a.Settings.Namespace
			return a.importPolicies(product, f)
		},
	}
	app.FileFlag(cmd, &f.paths, false)
	cmd.Flags().StringVar(&f.out, "out", "", "write the spec to this new `FILE` instead of stdout")
	cmd.Flags().StringVar(&f.Cluster, "cluster", "main", "`NAME` of the pods' Kubernetes cluster, as configured in ztd")
	cmd.Flags().BoolVar(&f.DefaultAllow, "default-allow", false, "also generate grants for requests that the source system allows because no policy applies to them")
	return cmd
}

func (a runner) importPolicies(product string, f *importFlags) error {
	for _, name := range []string{f.Namespace, f.Cluster, f.RootNamespace} {
		if name != "" && !names.Label(name) {
			return cli.WithHint(fmt.Errorf("%q is not a valid namespace or cluster name", name), "use only lowercase letters, digits and hyphens")
		}
	}
	toFile := f.out != "" && f.out != "-"
	if toFile {
		if err := app.MustNotExist(f.out); err != nil {
			return err
		}
	}
	files, skipped, err := a.readImported(product, f)
	if err != nil {
		return err
	}
	r, err := a.translate(product, files, f.Options)
	if err != nil {
		return err
	}
	text := r.YAML()
	if toFile {
		if err := createFile(f.out, text); err != nil {
			return err
		}
	}
	report := struct {
		Policies  int             `json:"policies"`
		Workloads int             `json:"workloads"`
		Grants    int             `json:"grants"`
		Notes     []importer.Note `json:"notes"`
		Skipped   []skippedInput  `json:"skipped"`
		Ignored   map[string]int  `json:"ignored"`
		Spec      string          `json:"spec"`
	}{r.Policies, r.Count(spec.KindWorkload), r.Count(spec.KindGrant), append([]importer.Note{}, r.Notes...), skipped, r.Ignored, text}
	if a.Settings.Output == "json" { // the spec is already YAML, so -o yaml has no effect
		err = a.Print(report, nil)
	} else if !toFile {
		_, err = io.WriteString(a.Out, text)
	}
	if err != nil {
		return err
	}
	for _, n := range r.Notes {
		a.Note("%s", app.Printable(n.String()))
	}
	if text := r.IgnoredText(); text != "" {
		a.Note("%s", app.Printable(text))
	}
	a.Note("%s imported as %s and %s, with %s", phrase.Count(report.Policies, "policy", "policies"), phrase.Count(report.Workloads, "workload", "workloads"),
		phrase.Count(report.Grants, "grant", "grants"), phrase.Count(len(r.Notes), "note", "notes"))
	if toFile {
		a.Note("spec written to %s; next: ztctl validate -f %s", f.out, shell.Quote(f.out))
	}
	return nil
}

// The translate method converts the policies in the files to a spec. It prints every error found in the files.
func (a runner) translate(product string, files []spec.File, o importer.Options) (*importer.Result, error) {
	defer app.SaveMemory()()
	done := a.ShowElapsed("importing " + phrase.Count(len(files), "file", "files"))
	r, err := importer.Import(product, files, o)
	done()
	var mistakes importer.Mistakes
	switch {
	case errors.Is(err, importer.ErrNoPolicies):
		return nil, cli.WithHint(fmt.Errorf("the files do not contain any %s", importedKinds[product]), "run \"ztctl import --help\" to list the supported products")
	case errors.As(err, &mistakes):
		for _, m := range mistakes {
			a.Note("%s", app.Printable(m.Error()))
		}
		return nil, cli.WithHint(errors.New(phrase.Count(len(mistakes), "problem", "problems")), "no spec was written, because some input is unreadable; a spec without its policies could allow too many requests")
	}
	return r, err
}

// createFile writes text to a new file, and removes the file if the write fails.
func createFile(path, text string) error {
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o666) // specs are not secret, so the umask determines the permissions
	if err != nil {
		return err
	}
	_, err = file.WriteString(text)
	if err = errors.Join(err, file.Close()); err != nil {
		return errors.Join(err, os.Remove(path))
	}
	return nil
}

// skippedInput is a file or directory that an import found but did not read.
type skippedInput struct {
	File   string `json:"file"`
	Reason string `json:"reason"`
}

// readImported reads the input files of an import, and prints the names of the files that it skips. It adds the
// skipped files that may contain policies to f.Unread.
func (a runner) readImported(product string, f *importFlags) (files []spec.File, skipped []skippedInput, err error) {
	files, unread, err := a.ReadFiles(f.paths, func(name string) bool {
		return importer.IsTerraform(name) || product == importer.Consul && strings.EqualFold(filepath.Ext(name), ".hcl")
	})
	const maxOthers = 20
	skipped, others := []skippedInput{}, 0
	for _, s := range unread {
		skipped = append(skipped, skippedInput{s.Name, s.Reason})
		if mayHavePolicies(s.RealPath) {
			f.Unread = append(f.Unread, s.Name)
		} else if others++; others > maxOthers {
			continue
		}
		a.Note("skipped %s because %s", app.Printable(s.Name), s.Reason)
	}
	if others > maxOthers {
		a.Note("skipped %s without any mention of a policy; use -o json to list them", phrase.Count(others-maxOthers, "more file", "more files"))
	}
	return files, skipped, err
}

// mayHavePolicies reports whether a skipped file mentions a kind of policy or cannot be read. It ignores Markdown.
func mayHavePolicies(path string) bool {
	if info, err := os.Stat(path); err != nil || !info.Mode().IsRegular() || strings.EqualFold(filepath.Ext(path), ".md") {
		return false
	}
	f, err := os.Open(path)
	if err != nil {
		return true
	}
	defer f.Close()
	text, err := io.ReadAll(io.LimitReader(transform.NewReader(f, unicode.BOMOverride(transform.Nop)), app.MaxSpecBytes))
	return err != nil || importer.MayHavePolicies(text)
}
