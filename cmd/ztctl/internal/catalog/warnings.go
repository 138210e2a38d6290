package catalog

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/internal/util/typo"
)

// A Use is a value on the command line.
type Use struct {
	kind  Kind
	value string
}

// ArgumentUses returns the Uses of a command's arguments.
func ArgumentUses(kinds []Kind, args []string) (uses []Use) {
	for i, arg := range args {
		uses = append(uses, Use{argument(kinds, args[:i]), arg})
	}
	return uses
}

// FlagUses returns the Uses of a flag's values.
func FlagUses(k Kind, f *pflag.Flag) (uses []Use) {
	values := []string{f.Value.String()}
	if list, ok := f.Value.(pflag.SliceValue); ok {
		values = list.GetSlice()
	}
	for _, value := range values {
		uses = append(uses, Use{k, value})
	}
	return uses
}

// Warnings returns a warning for each name that does not exist. The error is the result of the command, or nil if the
// command is still running. A command can fail for other reasons, so a warning then needs a new suggestion.
//
// An unknown name is not an error, because the servers keep the records of workloads that have been removed.
func Warnings(ctx context.Context, a *app.App, cmd *cobra.Command, uses []Use, failure error) (warnings []string) {
	ctx, cancel := a.Deadline(ctx)
	defer cancel()
	s := newSource(ctx, a, cmd)
	defer s.close()
	s.offline = !a.Connected
	told := ""
	if failure != nil {
		told = strings.Join(cli.Hints(failure), "\n")
	}
	for _, u := range uses {
		k := u.kind
		// Files may be only a part of the spec, and parsing them again is slow.
		if k.list == nil || k.check == never || failure == nil && (k.check == afterFailure || len(s.paths) > 0) || u.value == "" {
			continue
		}
		name := u.value
		if k.part != nil {
			name = k.part(s, name)
		}
		unknown, near := k.lookUp(s, name)
		if unknown == "" || near == "" && (k.partial || failure != nil) || strings.Contains(told, "did you mean "+near+"?") {
			continue
		}
		text := fmt.Sprintf("warning: there is no %s %q", k.noun, unknown)
		if near != "" {
			text += "; did you mean " + near + "?"
		}
		if text = app.Printable(text); !slices.Contains(warnings, text) {
			warnings = append(warnings, text)
		}
	}
	return warnings
}

// lookUp returns the complete name if it is certain that the name does not exist, and the most similar name, if any.
func (k Kind) lookUp(s *source, name string) (unknown, near string) {
	if name == "" {
		return "", ""
	}
	full, namespace := name, ""
	if k.qualified {
		if !strings.Contains(name, "/") && s.Settings.Namespace != "" {
			full = s.Settings.Namespace + "/" + name
		}
		if before, _, ok := strings.Cut(full, "/"); ok {
			namespace = before
		}
	}
	matches := func(known string) bool {
		return known == name || known == full || k.substring && strings.Contains(known, name) || k.qualified && strings.HasSuffix(known, "/"+full)
	}
	var offered, others []string
	for _, within := range slices.Compact([]string{namespace, ""}) { // a correct name costs only the list of one namespace
		var err error
		if offered, err = names(s, k.list, within); err != nil || slices.ContainsFunc(offered, matches) {
			return "", ""
		}
		if others, err = names(s, k.also, within); err != nil || slices.ContainsFunc(others, matches) {
			return "", ""
		}
	}
	return full, nearest(full, append(offered, others...))
}

// names calls a lister, which may be nil, and removes the descriptions.
func names(s *source, list lister, namespace string) ([]string, error) {
	entries, err := joined(list)(s, namespace)
	return each(entries, func(entry string) string {
		name, _, _ := strings.Cut(entry, "\t")
		return name
	}), err
}

// nearest returns the name that the user most likely meant, or "". If no whole name is similar, it ignores the namespaces.
func nearest(name string, all []string) string {
	if near := typo.Nearest(name, all); near != "" {
		return near
	}
	last := func(name string) string { return name[strings.LastIndexByte(name, '/')+1:] }
	if near := typo.Nearest(last(name), each(all, last)); near != "" {
		return all[slices.IndexFunc(all, func(known string) bool { return last(known) == near })]
	}
	return ""
}
