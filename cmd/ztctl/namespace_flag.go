package main

import (
	"slices"
	"strings"

	"github.com/spf13/cobra"
)

// The -n flag and ZTCTL_NAMESPACE both set the namespace of unqualified names (app.Settings.Namespace). Only the flag
// also limits what a command lists or changes (app.Settings.Scope), because a forgotten variable must not hide a proxy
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
		"audit", "suggest", "unused", "check", "status", "top", "denied", "decisions", "plaintext", "deregister", "log", "budget",
		"session list", "session end", "token list", "token delete", "credential set", "credential undo", "credential unset",
		"credential refresh", "credential renew", "credential list",
		"access request", "access approve", "access deny", "access revoke", "access list", "admin list",
	},
	resolvesName: {
		"init", "import istio", "import networkpolicy", "import consul", "can", "who-can", "what-can", "why", "block", "unblock",
		"bootstrap", "token create", "validate",
	},
	ignoresFlag: {
		"schema", "ui", "explain", "backup", "bundle", "connect", "login", "logout", "version", "help",
		"log verify", "log export", "log refusals", "log accept",
		"members", "members list", "members remove", "members promote", "members demote", "members transfer",
		"ca status", "ca rotate", "ca taint", "ca revoke", "ca renew", "key status", "key rotate", "key drop",
		"context list", "context use", "context import", "context export", "context remove", "context set-servers", "admin add", "admin remove",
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
func (a program) readScope(cmd *cobra.Command) {
	if use := namespaceUseOf(cmd); use != undeclared && use != ignoresFlag {
		a.Settings.Scope = a.Settings.Namespace
	} else if a.Settings.Namespace != "" {
		a.Note("warning: -n has no effect on \"%s\"", cmd.CommandPath())
	}
}
