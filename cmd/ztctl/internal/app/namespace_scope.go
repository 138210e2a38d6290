package app

import (
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// InScope reports whether -n is absent or selects the given namespace, which may be followed by "/NAME".
func (a *App) InScope(name string) bool {
	namespace, _, _ := strings.Cut(name, "/")
	return a.Settings.Scope == "" || namespace == a.Settings.Scope
}

// OnlyInScope removes the items that are outside the namespace that -n selects. It overwrites the given slice.
func OnlyInScope[T any](a *App, items []T, name func(T) string) []T {
	return slices.DeleteFunc(items, func(item T) bool { return !a.InScope(name(item)) })
}

// RequireScope returns an error if a command would change something outside the namespace that -n selects.
func (a *App) RequireScope(what, name string) error {
	if a.InScope(name) {
		return nil
	}
	return cli.WithHint(fmt.Errorf("-n %s does not include %s %s", a.Settings.Scope, what, name), "nothing was changed; correct or omit -n")
}

// WarnOutsideScope warns that a qualified name takes precedence over -n. It is for commands that only read or create.
func (a *App) WarnOutsideScope(name string) {
	if !a.InScope(name) {
		a.Note("warning: -n %s has no effect on %s", Printable(a.Settings.Scope), Printable(name))
	}
}

// CheckNamespace returns an error if a namespace is given but has no documents, so that a typo cannot pass a check.
func CheckNamespace(docs []*spec.Document, namespace string) error {
	if namespace != "" && !slices.ContainsFunc(docs, func(d *spec.Document) bool { return d.Ref().Namespace == namespace }) {
		return cli.WithHint(fmt.Errorf("the spec has no namespace %q", namespace), "check the spelling; \"ztctl get\" lists the stored documents")
	}
	return nil
}
