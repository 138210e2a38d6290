package main

import "github.com/spf13/cobra"

// The suggestions map holds hints for users who type a command name from another tool. Each hint describes
// the ztctl equivalent.
var suggestions = map[string]string{
	"diff": "run \"ztctl plan -f DIR\" to see what would change",
	"delete": "remove the document from your files and run \"ztctl apply\"; see also \"ztctl " +
		"deregister\", \"ztctl members remove\" and \"ztctl token delete\"",
	"describe": "run \"ztctl get KIND NAME -o yaml\" to see a complete document",
	"list":     useGet,
	"ls":       useGet,
	"show":     useGet,
	"export":   "run \"ztctl get -o yaml\" to print the stored spec",
	"edit":     "edit your files and run \"ztctl apply\"",
	"create":   "add the document to your files and run \"ztctl apply -f DIR\", or run \"ztctl init\" to create a starter spec",
	"config":   "use \"ztctl context\" to manage your cluster credentials",
	"use":      "run \"ztctl context use NAME\" to switch contexts",
	"whoami":   "run \"ztctl version\" to see your authenticated identity",
	"servers":  "run \"ztctl members\" to list the servers",
	"nodes":    "run \"ztctl members\" to list the servers, or \"ztctl status\" to list the proxies",
	"proxies":  "run \"ztctl status\" to list the proxies",
	"ssh":      "use \"ztctl connect --stdio %h %p\" as the ProxyCommand of ssh",
	"tunnel":   "run \"ztctl connect SERVICE\" to reach a TCP port through a gateway",
	"logs":     "run \"ztctl log\" to see the audit log",
	"undo":     "run \"ztctl rollback REVISION\" to restore an earlier spec; \"ztctl history\" lists the revisions",
	"revert":   "run \"ztctl rollback REVISION\" to restore an earlier spec; \"ztctl history\" lists the revisions",
	"restore":  "use \"ztd restore\" to create a cluster from a backup, or \"ztctl rollback\" to restore an earlier spec",
}

const useGet = "run \"ztctl get\" to list the stored documents, or \"ztctl status\" to list the proxies"

// exitCodesTopic returns the help topic shown by `ztctl help exit-codes`.
func exitCodesTopic() *cobra.Command {
	return &cobra.Command{
		Use:   "exit-codes",
		Short: "Exit codes and their meanings",
		Long: `All commands use these exit codes:

  0  Success.
  1  An error occurred. Nothing was changed.
  3  A check failed:
       - The request is denied (can) or does not reach the service (why).
       - No caller may send the request (who-can).
       - A test failed (test, plan, validate).
       - Coverage is below --min-coverage (test).
       - A finding is at or above the --fail-on severity (audit).
       - A promotion was rejected (promote).
       - A workload would not survive long enough without servers (budget).
       - Access is denied (connect, access).
  4  The operation is not complete:
       - The change was committed, but not every proxy confirmed it in time
         (apply, block, unblock, rollback, promote, receipt, credential set,
         credential undo, credential unset, credential refresh, session end,
         deregister, logout, ca revoke). The remaining proxies apply the change
         as soon as they can.
       - Some logins could not be searched for a name (block, session end).
       - A step was not run because a client would lose access (ca revoke).
       - The root rotation did not finish before the timeout (ca rotate).
       - A gateway does not have its new certificates yet (credential renew).
       - Some servers did not renew their intermediates (ca renew).
       - Some servers did not switch to the new key in time (key rotate).
       - A request is still pending, or not every proxy confirmed a decision in
         time (access).
  5  The base revision is stale. Someone else changed the namespace first, or
     changed the spec after the plan was created. Nothing was changed.
  6  The outcome is unknown, because no server reported in time whether the
     change took effect. The hint contains a command that determines the
     outcome. The change is applied at most once.`,
	}
}

// timesTopic returns the help topic shown by `ztctl help times`.
func timesTopic() *cobra.Command {
	return &cobra.Command{
		Use:   "times",
		Short: "Durations, times and periods in flags",
		Long: `A duration is a number with a unit, such as 90s, 1h30m, 7d or 2w. A day is 24
hours. ztd and ztagent accept the same durations. Spec documents do not accept
days or weeks.

A time has one of these forms. Seconds are optional. A time is local unless it
ends with a zone, such as Z, UTC or +02:00.

  2026-08-01T14:30:00Z   an RFC 3339 timestamp
  "2026-08-01 14:30"     a date with a time of day
  2026-08-01             the start of that day
  14:30                  a time of day

A period is a duration or a time. For a period in the past, such as --since, the
time is the period's start, and a time of day is its latest occurrence. For a
period that starts now, such as "onboard --for", the time is the period's end,
and a time of day is its next occurrence. For --at, a time of day means today.

log, "log refusals", decisions, denied and unused also accept an end with
--until, and plan accepts --replay-until. If the start is a time, an end without
a date is the first such time after the start. For example, this command shows
one night:

  ztctl decisions --since "2026-08-01 22:00" --until 06:00

The periods of the other commands end now. The servers keep only a caller's last
call for plaintext, and summarize only the latest traffic for top. The results
of audit, promote and suggest would be unsafe without the latest requests.`,
	}
}

// environmentTopic returns the help topic shown by `ztctl help environment`.
func environmentTopic() *cobra.Command {
	return &cobra.Command{
		Use:   "environment",
		Short: "Environment variables that ztctl reads",
		Long: `ztctl reads the following environment variables. A flag takes precedence over
the corresponding variable.

  ZTCTL_CONFIG           path of the contexts file (--config)
  ZTCTL_CONTEXT          context to use (--context)
  ZTCTL_NAMESPACE        namespace for unqualified names (--namespace)
  ZTCTL_OUTPUT           output format: table, json or yaml (--output)
  ZTCTL_REQUEST_TIMEOUT  timeout for each call (--request-timeout)
  ZTCTL_TOKEN            a pipeline's JWT; each command logs in with it and does
                         not save the credential
  ZTCTL_SERVER           comma-separated servers to log in to, as host:port
  ZTCTL_PIN              pin of that cluster's root certificate
  ZTCTL_GATEWAY          login host of the gateway for connect and access
                         (--gateway)
  BROWSER                command that opens a browser for a login
  SSL_CERT_FILE          additional CA certificates for a gateway
  https_proxy, no_proxy  forward proxy for the connections to a gateway
  NO_COLOR               disables colored output if set to any value

Any other variable that starts with ZTCTL_ causes an error, so that a typo
cannot send a spec to the wrong cluster.

ZTCTL_NAMESPACE also filters the output of get, top, denied, decisions,
plaintext, shadow, suggest, unused, budget, "credential list" and "access list".
Only an explicit -n limits the other commands, such as rollback, apply, status
and history. A command that has no use for -n prints a warning. If an argument
names a namespace other than the one in -n, a command that would change or
remove something fails. Commands that only read, and those that create a token
or create or remove a Block, follow the argument instead.`,
	}
}
