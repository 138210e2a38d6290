package rolloutcmd

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func (a runner) newGet() *cobra.Command {
	var stale bool
	cmd := &cobra.Command{
		Use:   "get [KIND [[NAMESPACE/]NAME]]",
		Short: "Show stored documents",
		Long: `get shows one document, all documents of one kind, or all documents if you omit
KIND. You can write KIND in its singular, plural or short form, such as
identityprovider, identityproviders or idp.

You can pass the output of -o yaml or -o json to "ztctl apply". If you omit KIND,
the YAML output excludes Blocks created with "ztctl block", because spec files
cannot contain them. The excluded Blocks are listed on stderr. The JSON output
includes them, and "ztctl apply" skips them.`,
		Example: `  ztctl get
  ztctl get grants -n shop
  ztctl get blocks
  ztctl get workload shop/orders -o yaml
  ztctl get -n shop -o yaml | ztctl apply -f - --dry-run`,
		Args: cobra.MaximumNArgs(2),
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) == 0 {
				return a.getAll(cmd.Context(), spec.Kind{}, stale)
			}
			if word, name, ok := strings.Cut(args[0], "/"); ok && len(args) == 1 { // the kind/name form, such as workload/web
				args = []string{word, name}
			}
			k, err := parseKind(args[0])
			if err != nil {
				return err
			}
			if len(args) == 2 {
				return a.getOne(cmd.Context(), k, args[1], stale)
			}
			return a.getAll(cmd.Context(), k, stale)
		},
	}
	app.StaleFlag(cmd, &stale)
	return cmd
}

func (a runner) getOne(ctx context.Context, k spec.Kind, name string, stale bool) error {
	namespace := a.Settings.Namespace
	if namespace == "" && k.MeshOnly() {
		namespace = spec.MeshNamespace
	}
	ref, err := spec.ParseRef(name, namespace)
	if err != nil {
		return cli.WithHint(err, "specify the namespace as NAMESPACE/NAME, or pass -n NAMESPACE")
	}
	a.WarnOutsideScope(ref.String())
	return a.WithClient(func(c *client.Client) error {
		resp, err := app.Call(ctx, a.App, c.GetDocument, &ztv1.GetDocumentRequest{Kind: k.Name, Namespace: ref.Namespace, Name: ref.Name, Stale: stale})
		if err != nil {
			return app.DefaultHint(err, "run \"ztctl get %s\" to list the documents of this kind", k.Plural())
		}
		a.PrintDocumentStaleness(resp.Staleness)
		return a.printDocuments([]*ztv1.StoredDocument{resp.Document}, true)
	})
}

func (a runner) getAll(ctx context.Context, k spec.Kind, stale bool) error {
	return a.WithClient(func(c *client.Client) error {
		docs, staleness, err := a.ListDocuments(ctx, c, &ztv1.ListDocumentsRequest{Kind: k.Name, Namespace: a.Settings.Namespace, Stale: stale})
		if err != nil {
			return err
		}
		if (k.Name == "" || k.Name == spec.KindGrant) && a.Settings.Output == "yaml" {
			docs = slices.DeleteFunc(docs, func(d *ztv1.StoredDocument) bool {
				doc := &spec.Document{Document: d.Document}
				if doc.IsApproval() {
					a.Note("omitted %s because an approval created it", doc.Key())
				} else if doc.ByOperator() {
					a.Note("omitted %s because it was created with \"ztctl block\"", doc.Key())
				}
				return doc.ByOperator()
			})
		}
		a.PrintDocumentStaleness(staleness)
		return a.printDocuments(docs, false)
	})
}

// printDocuments prints documents in the selected output format. YAML output uses the syntax of spec files,
// and JSON output has the same structure. The JSON output is one object if the single parameter is true, and
// an array otherwise.
func (a runner) printDocuments(docs []*ztv1.StoredDocument, single bool) error {
	if a.Settings.Output == "table" {
		var rows [][]string
		for _, d := range docs {
			m := d.Document.GetMetadata()
			summary := spec.Summary(&spec.Document{Document: d.Document}, a.Now())
			rows = append(rows, []string{d.Document.Kind, m.GetNamespace(), m.GetName(), strconv.FormatUint(d.Revision, 10), summary})
		}
		return a.PrintTable("KIND NAMESPACE NAME REVISION SAYS", rows)
	}
	var texts []string
	for _, d := range docs {
		texts = append(texts, spec.YAML(&spec.Document{Document: d.Document}))
	}
	if a.Settings.Output == "yaml" {
		_, err := fmt.Fprint(a.Out, strings.Join(texts, "---\n"))
		return err
	}
	var b bytes.Buffer
	for i, text := range texts {
		raw, err := app.YAMLToJSON([]byte(text))
		if err != nil {
			return err
		}
		if i > 0 {
			b.WriteByte(',')
		}
		b.Write(raw)
	}
	if single {
		return a.PrintJSON(b.Bytes())
	}
	return a.PrintJSON(append(append([]byte{'['}, b.Bytes()...), ']'))
}

// parseKind returns the document kind for a name that the user typed. It accepts the kind's full name, its
// short name and the plural of either. Matching is case-insensitive.
func parseKind(alias string) (spec.Kind, error) {
	var all []string
	for _, name := range spec.Kinds() {
		k, _ := spec.LookupKind(name)
		aliases := []string{strings.ToLower(name), k.Plural()}
		if k.Short != "" {
			aliases = append(aliases, k.Short, k.Short+"s")
			name = fmt.Sprintf("%s (%s)", name, k.Short)
		}
		if slices.Contains(aliases, strings.ToLower(alias)) {
			return k, nil
		}
		all = append(all, name)
	}
	return spec.Kind{}, cli.WithHint(fmt.Errorf("unknown kind %q", alias), "the valid kinds are %s", strings.Join(all, ", "))
}
