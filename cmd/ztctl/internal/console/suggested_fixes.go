package console

import (
	"fmt"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/console/consolev1"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/shell"
	"github.com/ztmesh/ztmesh/controlplane/explain"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// command returns a ztctl command line for the console's cluster.
func (v *views) command(words ...string) string {
	return "ztctl " + shell.Join(slices.Concat(words, v.cfg.Flags)...)
}

// parseDocument returns the document in a YAML text, or nil unless the text is exactly one valid document.
func parseDocument(yaml string) *spec.Document {
	if docs, problems := spec.Parse([]spec.File{{Content: []byte(yaml)}}); len(problems) == 0 && len(docs) == 1 {
		return docs[0]
	}
	return nil
}

// proposal returns the fix that adds a document to the spec, with the conflicts that the document would cause. It
// returns nil if the document is nil.
func (v *views) proposal(s state, d *spec.Document) *consolev1.Fix {
	if d == nil {
		return nil
	}
	return v.addition(d.GetKind(), spec.YAML(d), explain.Conflicts(s.index, s.docs, d, time.Now()))
}

// addition returns the fix that adds a document whose conflicts are known.
func (v *views) addition(kind, yaml string, conflicts []string) *consolev1.Fix {
	return &consolev1.Fix{
		Action: "Add this " + kind + " to the spec files of its namespace. The command applies it immediately, but the next apply " +
			"of those files removes it again unless they contain it.",
		Yaml: yaml, Command: shell.WithInput(v.command("apply", "--merge", "-f", "-"), yaml), Conflicts: conflicts,
	}
}

// removal returns the fix that removes an unused document. ztctl has no command that deletes one document, because
// an apply replaces a whole namespace.
func (v *views) removal(d *spec.Document) *consolev1.Fix {
	namespace := d.Ref().Namespace
	confirm := v.command("unused", "-n", namespace, "--since", "30d")
	if d.GetKind() == spec.KindException {
		confirm = v.command("plaintext", "-n", namespace)
	}
	return &consolev1.Fix{
		Action: fmt.Sprintf("The console sees at most 24 hours of traffic, so first check for rare callers with %q. Then delete %s %s from "+
			"your spec files and apply them. If you keep no files, use the command to delete it in an editor.", confirm, d.GetKind(), d.Ref()),
		Command: `f="$(mktemp -d)/spec.yaml" && ` + v.command("get", "-n", namespace, "-o", "yaml") + ` > "$f" && ${EDITOR:-vi} "$f" && ` +
			v.command("apply") + ` -f "$f"`,
	}
}
