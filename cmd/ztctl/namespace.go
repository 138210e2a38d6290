package main

import (
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// The -n flag and ZTCTL_NAMESPACE both set the namespace of unqualified names (settingValues.Namespace). Only the flag
// also limits what a command lists or changes (settingValues.Scope), because a forgotten variable must not hide a proxy
// or narrow a rollback. The commands that have always filtered by the variable continue to do so.

// namespaceUse describes what a command does with the -n flag.
type namespaceUse int

const (
	undeclared   namespaceUse = iota
	ignoresFlag               // the command warns that -n has no effect
	resolvesName              // -n is the namespace of unqualified names
	limitsScope               // the command also lists or changes only that namespace
)

// namespaceUses lists every command, without the leading "ztctl". A test checks that the lists are complete.
var namespaceUses = map[namespaceUse][]string{
	limitsScope: {
		"onboard", "lint", "test", "plan", "apply", "get", "history", "receipt", "rollback", "shadow", "shadow end", "promote",
		"audit", "suggest", "unused", "status", "top", "denied", "decisions", "plaintext", "deregister", "log", "budget",
		"session list", "session end", "token list", "token delete", "credential set", "credential unset", "credential list",
		"access request", "access approve", "access deny", "access revoke", "access list", "admin list",
	},
	resolvesName: {
		"init", "import istio", "import networkpolicy", "import consul", "can", "who-can", "what-can", "why", "block", "unblock",
		"bootstrap", "token create",
	},
	ignoresFlag: {
		"validate", "schema", "ui", "explain", "backup", "bundle", "connect", "login", "logout", "version",
		"log verify", "log export", "log refusals", "log accept",
		"members", "members list", "members remove", "members promote", "members demote", "members transfer",
		"ca status", "ca rotate", "ca taint", "ca revoke", "ca renew", "key status", "key rotate", "key drop",
		"context list", "context use", "context import", "context remove", "context set-servers", "admin add", "admin remove",
		"", "import", "session", "ca", "key", "token", "credential", "access", "context", "admin", // these only show help
	},
}

func commandName(cmd *cobra.Command) string {
	return strings.TrimSpace(strings.TrimPrefix(cmd.CommandPath(), cmd.Root().Name()))
}

func namespaceUseOf(cmd *cobra.Command) namespaceUse {
	for use, commands := range namespaceUses {
		if slices.Contains(commands, commandName(cmd)) {
			return use
		}
	}
	return undeclared
}

// readScope records the value of -n, or warns that the command ignores the flag. It must run before the environment is
// read, while the Namespace setting can only come from the flag.
func (a *app) readScope(cmd *cobra.Command) {
	if use := namespaceUseOf(cmd); use != undeclared && use != ignoresFlag {
		a.settings.Scope = a.settings.Namespace
	} else if a.settings.Namespace != "" {
		a.note("warning: -n has no effect on \"%s\"", cmd.CommandPath())
	}
}

// inScope reports whether -n is absent or selects the given namespace, which may be followed by "/NAME".
func (a *app) inScope(name string) bool {
	namespace, _, _ := strings.Cut(name, "/")
	return a.settings.Scope == "" || namespace == a.settings.Scope
}

// onlyInScope removes the items that are outside the namespace that -n selects. It overwrites the given slice.
func onlyInScope[T any](a *app, items []T, name func(T) string) []T {
	return slices.DeleteFunc(items, func(item T) bool { return !a.inScope(name(item)) })
}

func namespaceOfDocument(d *spec.Document) string { return d.Ref().Namespace }

// requireScope returns an error if a command would change something outside the namespace that -n selects.
func (a *app) requireScope(what, name string) error {
	if a.inScope(name) {
		return nil
	}
	return withHint(fmt.Errorf("-n %s does not include %s %s", a.settings.Scope, what, name), "nothing was changed; correct or omit -n")
}

// warnOutsideScope warns that a qualified name takes precedence over -n. It is for commands that only read or create.
func (a *app) warnOutsideScope(name string) {
	if !a.inScope(name) {
		a.note("warning: -n %s has no effect on %s", printable(a.settings.Scope), printable(name))
	}
}

// warnBlockScope warns if a Block is outside the namespace that -n selects, and --in did not ask for that. In an
// incident, -n must neither narrow a Block nor make the command fail.
func (a *app) warnBlockScope(block spec.Ref, in string) {
	if in == "" && !a.inScope(block.Namespace) {
		a.note("warning: -n %s does not limit a Block; this Block is in namespace %s", printable(a.settings.Scope), block.Namespace)
	}
}

// resolveRef parses a name that may be unqualified, and warns if it is outside the namespace that -n selects.
func (a *app) resolveRef(name string) (spec.Ref, error) {
	ref, err := spec.ParseRef(name, a.settings.Namespace)
	if err == nil {
		a.warnOutsideScope(ref.String())
	}
	return ref, err
}

// requireDocumentsInScope returns an error unless an apply changes only the namespace that -n selects. Skipping the other
// documents instead would apply only a part of what the user has reviewed.
func (a *app) requireDocumentsInScope(docs []*spec.Document, emptied []string) error {
	others := slices.Clone(emptied)
	for _, d := range docs {
		others = append(others, d.Ref().Namespace)
	}
	slices.Sort(others)
	if others = slices.DeleteFunc(slices.Compact(others), a.inScope); len(others) == 0 {
		return nil
	}
	return withHint(fmt.Errorf("-n %s does not include all namespaces of this change: %s", a.settings.Scope, strings.Join(others, ", ")),
		"nothing was changed; pass only the files of that namespace, or omit -n")
}

// checkNamespace returns an error if a namespace is given but has no documents, so that a typo cannot pass a check.
func checkNamespace(docs []*spec.Document, namespace string) error {
	if namespace != "" && !slices.ContainsFunc(docs, func(d *spec.Document) bool { return d.Ref().Namespace == namespace }) {
		return withHint(fmt.Errorf("the spec has no namespace %q", namespace), "check the spelling; \"ztctl get\" lists the stored documents")
	}
	return nil
}
