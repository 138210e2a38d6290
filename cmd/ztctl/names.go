package main

import (
	"context"
	"regexp"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/catalog"
)

// This file declares which names each argument and flag takes, for shell completion and for the warnings about mistyped
// names. A command that uses the placeholders below in its help text needs no declaration of its own. A test checks that
// every argument and flag is covered.

// placeholders maps the placeholders in usage lines and flag descriptions, without brackets and spaces, to their Kinds.
// An empty Kind is free text.
var placeholders = map[string]catalog.Kind{
	"NAMESPACE": catalog.Namespace, "WORKLOAD": catalog.Workload, "NAMESPACE/WORKLOAD": catalog.Workload,
	"NAMESPACE|WORKLOAD": catalog.NamespaceOrWorkload, "NAMESPACE|NAMESPACE/WORKLOAD": catalog.NamespaceOrWorkload,
	"CALLER": catalog.Caller, "SERVICE": catalog.Service, "SERVICE:PORT": catalog.Service.Unchecked(),
	"FROM=WORKLOAD": catalog.Workload.Unchecked(), "HOST=SERVICE:PORT": catalog.Service.Unchecked(),
	"GRANT": catalog.Grant, "NAMESPACE/GRANT": catalog.Grant.Target(), "USER": catalog.User, "PROVIDER:SUBJECT": catalog.User, "PERSON": catalog.User,
	"INSTANCE": catalog.Instance, "SERVER": catalog.Server, "ROOT": catalog.Root, "REVISION": catalog.Revision,

	"FILE": catalog.File, "DIR": catalog.File, "DIRECTORY": catalog.File, "PATH": catalog.File,
	"SOCKET": catalog.File, "FILE|DIR|-": catalog.File,

	"TEXT": {}, "TIME": {}, "KEY": {}, "VALUE": {}, "NAME=VALUE": {}, "ADDRESS": {}, "HOST:PORT": {}, "PORT": {}, "CIDR": {}, "RANGES": {},
	"DOMAIN": {}, "AUDIENCE": {}, "PARTITION": {}, "PATTERN": {}, "TEAM": {}, "ZONE": {}, "RECORD:SHA256": {}, "NAMESPACE=REVISION": {},
	"WORKLOAD:PORT=PROTOCOL": {}, "URL": {}, "HOST": {}, "GROUP": {}, "CLAIM": {}, "SCOPE": {}, "SUBSET": {},
}

// arguments declares the arguments of the commands whose usage line is not one of the placeholders.
var arguments = map[string][]catalog.Kind{
	"get":     {catalog.DocumentKind, catalog.Document},
	"can":     {catalog.Caller.Target(), catalog.RequestWords},
	"why":     {catalog.Caller.Unchecked(), catalog.ServiceURL},
	"who-can": {catalog.Request},
	"explain": {catalog.Decision},
	"login":   {catalog.Text},
	"connect": {catalog.Service.Unchecked()},

	"block": {catalog.Workload.Unchecked().Repeated()}, "unblock": {catalog.Block}, "shadow end": {catalog.Namespace.Target()},
	"context use": {catalog.Context}, "context remove": {catalog.Context},
	"credential set": {catalog.Credential}, "credential undo": {catalog.Credential}, "credential unset": {catalog.Credential},
	"credential list":    {catalog.Credential},
	"credential refresh": {catalog.Credential}, "credential renew": {catalog.Gateway, catalog.Text.Repeated()},
	"access approve": {catalog.AccessRequest}, "access deny": {catalog.AccessRequest}, "access revoke": {catalog.AccessRequest},
	"admin add": {catalog.Admin.Unchecked()}, "admin remove": {catalog.Admin},
	"token delete": {catalog.JoinToken}, "key drop": {catalog.Key},
}

// flags declares the flags whose placeholder is ambiguous, for one command or for all. A flag with a fixed set of values
// is declared next to its definition instead, with app.CompleteFlag.
var flags = map[string]catalog.Kind{
	"--context": catalog.Context, "--config": catalog.File, "--namespace": catalog.Namespace,
	"--workload": catalog.Workload.Target(), "--provider": catalog.Provider, "--gateway": catalog.GatewayHost,
	"--in": catalog.Namespace.Target(), "--caller-namespace": catalog.Namespace.Target(), "--proposal": catalog.Namespace.Target(),
	"--empty": catalog.Namespace.Stored().Target(), "--who": catalog.Author, "log --method": catalog.APIMethod,
	"block --service": catalog.Service.Unchecked(), "unblock --service": catalog.Service.Unchecked(), "unblock --name": catalog.Block,
	"session list --gateway": catalog.Gateway, "session end --gateway": catalog.Gateway, "session end --id": catalog.Login,
	"key rotate --to": catalog.Key, "onboard --namespace": catalog.Namespace.Stored().Unchecked(), "onboard --calls": catalog.Namespace.Stored().Unchecked(),

	"onboard --user": {}, "--name": {}, "--cluster": {}, "--kube-context": {}, "--root-namespace": {}, "--spiffe-id": {}, "--pin": {}, "--reason": {},
	"connect --instance": {}, "init --client": {}, "init --service": {}, "init --provider": {}, "init --gateway": {}, "decisions --user": catalog.User.Unchecked(),
}

var (
	firstFlag = regexp.MustCompile(`[ \[(]-`)
	brackets  = strings.NewReplacer("[", "", "]", "", "{", "", "}", "", " ", "", "...", "")
)

// argumentKinds returns the Kinds of a command's arguments, and reports whether they are declared.
func argumentKinds(cmd *cobra.Command) ([]catalog.Kind, bool) {
	if kinds, ok := arguments[commandName(cmd)]; ok {
		return kinds, true
	}
	usage := firstFlag.Split(strings.TrimPrefix(cmd.Use, cmd.Name()), 2)[0]
	placeholder := strings.TrimSuffix(brackets.Replace(usage), "|")
	if placeholder == "" {
		return nil, true
	}
	k, ok := placeholders[placeholder]
	if strings.Contains(usage, "...") {
		k = k.Repeated()
	}
	return []catalog.Kind{k}, ok
}

// flagKind returns the Kind of a flag's values, and reports whether it is declared. Numbers and durations need no
// declaration.
func flagKind(cmd *cobra.Command, f *pflag.Flag) (catalog.Kind, bool) {
	for _, key := range []string{commandName(cmd) + " --" + f.Name, "--" + f.Name} {
		if k, ok := flags[key]; ok {
			return k, true
		}
	}
	placeholder, _ := pflag.UnquoteUsage(f)
	k, ok := placeholders[brackets.Replace(placeholder)]
	return k, ok || !strings.HasPrefix(f.Value.Type(), "string")
}

// addCompletions sets up shell completion for a command and its subcommands.
func (a program) addCompletions(cmd *cobra.Command) {
	if kinds, ok := argumentKinds(cmd); ok {
		catalog.CompleteArguments(a.App, cmd, kinds)
	}
	add := func(f *pflag.Flag) {
		_, exists := cmd.GetFlagCompletionFunc(f.Name)
		if k, ok := flagKind(cmd, f); ok && !exists && f.Value.Type() != "bool" {
			catalog.CompleteFlag(a.App, cmd, f, k)
		}
	}
	cmd.PersistentFlags().VisitAll(add)
	cmd.Flags().VisitAll(add)
	for _, sub := range cmd.Commands() {
		a.addCompletions(sub)
	}
}

// nameWarnings returns the warnings about the unknown names on a parsed command line. See catalog.Warnings.
func (a program) nameWarnings(ctx context.Context, cmd *cobra.Command, failure error) []string {
	kinds, _ := argumentKinds(cmd)
	args := cmd.Flags().Args()
	if commandName(cmd) == "get" && len(args) == 1 { // KIND/NAME
		args = strings.SplitN(args[0], "/", 2)
	}
	uses := catalog.ArgumentUses(kinds, args)
	cmd.Flags().VisitAll(func(f *pflag.Flag) { // includes the flags that an environment variable has set
		if k, _ := flagKind(cmd, f); f.Name != "namespace" || namespaceUseOf(cmd) == limitsScope {
			uses = append(uses, catalog.FlagUses(k, f)...)
		}
	})
	return catalog.Warnings(ctx, a.App, cmd, uses, failure)
}
