package policycmd

import "github.com/spf13/cobra"

func (a runner) newSchema(specSchema []byte) *cobra.Command {
	return &cobra.Command{
		Use:   "schema",
		Short: "Print the JSON Schema of spec files for use in editors",
		Long: `schema prints a single JSON Schema (draft 7) that covers all document kinds.
Editors use the schema to complete fields, show their documentation and flag
mistakes as you type. The schema checks each field in isolation.
"ztctl validate" also checks that fields and documents are consistent with each
other.

Save the schema outside the spec directory, or under a name that starts with a
dot, because ztctl reads every other .json file in that directory as part of the
spec. Then start each YAML file with this line:

  # yaml-language-server: $schema=../.ztmesh.schema.json`,
		Example: "  ztctl schema > .ztmesh.schema.json",
		Args:    cobra.NoArgs,
		RunE:    func(*cobra.Command, []string) error { return a.PrintJSON(specSchema) },
	}
}
