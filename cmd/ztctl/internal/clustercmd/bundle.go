package clustercmd

import (
	"encoding/json"
	"encoding/pem"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func (a runner) newBundle() *cobra.Command {
	var dir string
	cmd := &cobra.Command{
		Use: "bundle", Short: "Export the trust bundle for verifying mesh identities", Args: cobra.NoArgs,
		Long: `bundle prints the trust domain's CA certificates in PEM format. To trust this
mesh from another mesh, add the certificates under "bundle" in the other mesh's
Mesh document. With -o json, bundle prints a SPIFFE bundle that SPIRE can read.

With --folder, bundle writes bundle.json to a directory. If the Mesh has a
jwtIssuer, bundle also writes the OpenID Connect documents. The servers publish
the same files on --public-listen. Serve the directory at the jwtIssuer URL, and
run the command again every few minutes because the keys rotate.`,
		Example: `  ztctl bundle > shop.pem
  ztctl bundle -o json > shop.json
  ztctl bundle --folder site`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.WithClient(func(c *client.Client) error {
				resp, err := app.Call(cmd.Context(), a.App, c.GetPublished, &ztv1.GetPublishedRequest{})
				switch {
				case err != nil:
					return err
				case dir != "":
					return a.writeDocuments(dir, resp.Documents)
				case a.Settings.Output != "table":
					return a.PrintJSON([]byte(resp.Documents[0].Content))
				}
				return a.printAuthorities(resp.Documents[0].Content)
			})
		},
	}
	cmd.Flags().StringVar(&dir, "folder", "", "write all published documents to the directory `DIR`")
	return cmd
}

// printAuthorities prints the CA certificates of a SPIFFE bundle as PEM.
func (a runner) printAuthorities(bundle string) error {
	var set struct {
		Keys []struct {
			Certificates [][]byte `json:"x5c"`
		} `json:"keys"`
	}
	if err := json.Unmarshal([]byte(bundle), &set); err != nil {
		return err
	}
	for _, k := range set.Keys {
		for _, der := range k.Certificates {
			if err := pem.Encode(a.Out, &pem.Block{Type: "CERTIFICATE", Bytes: der}); err != nil {
				return err
			}
		}
	}
	return nil
}

// writeDocuments writes the published documents to a directory. It replaces each file atomically, because a
// web server may be reading the file.
func (a runner) writeDocuments(dir string, documents []*ztv1.PublishedDocument) error {
	for _, d := range documents {
		name, err := filepath.Localize(strings.TrimPrefix(d.Path, "/"))
		if err != nil {
			return fmt.Errorf("the server returned the invalid file name %q: %w", d.Path, err)
		}
		name = filepath.Join(dir, name)
		if err := os.MkdirAll(filepath.Dir(name), 0o755); err != nil {
			return err
		}
		next := name + ".new"
		if err := os.WriteFile(next, []byte(d.Content), 0o644); err != nil {
			return err
		}
		if err := os.Rename(next, name); err != nil {
			return err
		}
	}
	if len(documents) == 1 {
		a.Note("1 file written to %s; to also write the OpenID Connect documents, set jwtIssuer in the Mesh", dir)
		return nil
	}
	a.Note("%d files written to %s", len(documents), dir)
	return nil
}
