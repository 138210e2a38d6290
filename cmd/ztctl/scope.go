package main

import (
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// inScope reports whether -n is absent or selects the given namespace, which may be followed by "/NAME".
func (a *app) inScope(name string) bool {
	namespace, _, _ := strings.Cut(name, "/")
	return a.settings.Scope == "" || namespace == a.settings.Scope
}

// onlyInScope removes the items that are outside the namespace that -n selects. It overwrites the given slice.
func onlyInScope[T any](a *app, items []T, name func(T) string) []T {
	return slices.DeleteFunc(items, func(item T) bool { return !a.inScope(name(item)) })
}

// requireScope returns an error if a command would change something outside the namespace that -n selects.
func (a *app) requireScope(what, name string) error {
	if a.inScope(name) {
		return nil
	}
	return cli.WithHint(fmt.Errorf("-n %s does not include %s %s", a.settings.Scope, what, name), "nothing was changed; correct or omit -n")
}

// warnOutsideScope warns that a qualified name takes precedence over -n. It is for commands that only read or create.
func (a *app) warnOutsideScope(name string) {
	if !a.inScope(name) {
		a.note("warning: -n %s has no effect on %s", printable(a.settings.Scope), printable(name))
	}
}

// checkNamespace returns an error if a namespace is given but has no documents, so that a typo cannot pass a check.
func checkNamespace(docs []*spec.Document, namespace string) error {
	if namespace != "" && !slices.ContainsFunc(docs, func(d *spec.Document) bool { return d.Ref().Namespace == namespace }) {
		return cli.WithHint(fmt.Errorf("the spec has no namespace %q", namespace), "check the spelling; \"ztctl get\" lists the stored documents")
	}
	return nil
}
