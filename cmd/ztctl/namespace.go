package main

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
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

// documentChange is a change to one document, in a server's response or in a plan.
type documentChange struct{ action, kind, namespace, name string }

func changesOf(resp impact) (out []documentChange) {
	for _, c := range resp.GetChanges() {
		out = append(out, documentChange{c.Action, c.Kind, c.Namespace, c.Name})
	}
	return out
}

// requireChangesInScope returns an error if any of the changes is outside the namespace that -n selects.
func (a *app) requireChangesInScope(changes []documentChange) error {
	var outside []string
	for _, c := range changes {
		if !a.inScope(c.namespace) {
			outside = append(outside, fmt.Sprintf("%s %s %s/%s", c.action, c.kind, c.namespace, c.name))
		}
	}
	if outside == nil {
		return nil
	}
	return withHint(fmt.Errorf("-n %s does not include all of this change, which would %s", a.settings.Scope, phrase.List(outside, 10)),
		"nothing was changed; to apply the whole change, omit -n")
}

// warnChangesOutsideScope warns that a previewed change cannot be applied with the same -n.
func (a *app) warnChangesOutsideScope(changes []documentChange) {
	if err := a.requireChangesInScope(changes); err != nil {
		a.note("warning: %s; to apply it, omit -n", printable(err.Error()))
	}
}

// requireApplyInScope returns an error unless an apply changes only the namespace that -n selects. Skipping the other
// documents instead would apply only a part of what the user has reviewed. The request's base revisions guarantee that
// the commit changes the same documents as the dry run.
func (a *app) requireApplyInScope(ctx context.Context, c *client.Client, req *ztv1.ApplyRequest, docs []*spec.Document) error {
	outside := func(namespace string) bool { return !a.inScope(namespace) }
	if !slices.ContainsFunc(req.Empties, outside) && !slices.ContainsFunc(docs, func(d *spec.Document) bool { return outside(d.Ref().Namespace) }) {
		return nil
	}
	preview := proto.CloneOf(req)
	preview.DryRun, preview.Detail = true, ztv1.Detail_DETAIL_NAMES
	resp, err := a.sendApply(ctx, c, preview, len(docs))
	if err != nil {
		return err
	}
	return a.requireChangesInScope(changesOf(resp))
}

// checkNamespace returns an error if a namespace is given but has no documents, so that a typo cannot pass a check.
func checkNamespace(docs []*spec.Document, namespace string) error {
	if namespace != "" && !slices.ContainsFunc(docs, func(d *spec.Document) bool { return d.Ref().Namespace == namespace }) {
		return withHint(fmt.Errorf("the spec has no namespace %q", namespace), "check the spelling; \"ztctl get\" lists the stored documents")
	}
	return nil
}
