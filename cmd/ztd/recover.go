package main

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/cmd/internal/settings"
	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/manual"
)

// recoverOptions holds the flags of "ztd recover".
type recoverOptions struct {
	config      controlplane.RecoverConfig
	report, yes bool
	output      string
}

func recoverCommand(stdout, stderr io.Writer) *cobra.Command {
	var o recoverOptions
	cmd := &cobra.Command{
		Use:   "recover",
		Short: "Recover the cluster from this server after it lost its quorum or its root expired",
		Long: `Recover a cluster that has permanently lost so many voters that it cannot regain a quorum. This
server becomes the cluster's only member. Stop this server before you run the command.

Servers that only have new addresses need no recovery. Start them with "ztd run --peer" instead.

Everything in this server's log is kept. A change is lost if only the lost servers acknowledged
it. For example, if a lost change revoked a permission, that permission is granted again.
This server's decision records, records of people, and traffic history are kept.

The command first compares the servers. If a member is unreachable, either pass its --report
output with --survivor or declare the member lost with --lost. If another member has newer log
entries than this server, or if the cluster still has a quorum, the command changes nothing.
Otherwise, it shows what may be lost and asks for confirmation. Use --yes to skip the prompt,
or --dry-run to see the result without changing anything.

After recovery, this server is the only member and has a new ID. All existing join tokens are
invalid, and all old servers are rejected, even if they come back. Add each old server again
with "ztd join --replace". Do not start an old server before it has rejoined, because it would
serve outdated configuration to proxies.

If the cluster's root certificate has expired, the command also replaces it with a built-in
root, even if an upstream CA held the old root's key. It writes a new admin credential to
--admin-file. Stop all servers first. Their reports are optional in this case. Afterward, every
instance must enroll again, and the other admins need new credentials.

If recovery is interrupted, run the command again. "ztd run" tells you when this is necessary.`,
		Example: `  ztd recover --report --data-dir /var/lib/ztd > report.json     # on another surviving server
  ztd recover --data-dir /var/lib/ztd --survivor report.json --lost 4f0c… --dry-run
  ztd recover --data-dir /var/lib/ztd --survivor report.json --lost 4f0c… && ztd run --data-dir /var/lib/ztd
  ztd recover --data-dir /var/lib/ztd --yes                      # after the root has expired`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return runRecover(cmd, stdout, stderr, o) },
	}
	f := cmd.Flags()
	f.StringSliceVar(&o.config.Lost, "lost", nil, "`ID` of a server that is permanently lost; repeatable")
	f.StringSliceVar(&o.config.Reports, "survivor", nil, "`FILE` with the --report output of a surviving server that is stopped; repeatable")
	f.StringSliceVar(&o.config.Peers, "peer", nil, "`HOST:PORT` of a surviving server's cluster port, to try in addition to the addresses in the Raft log; repeatable")
	f.BoolVar(&o.report, "report", false, "only print a report of this server's log state; use the report as the --survivor file on the server that runs the recovery")
	f.BoolVar(&o.config.DryRun, "dry-run", false, "compare the servers and show the result without changing anything")
	f.BoolVar(&o.yes, "yes", false, "skip the confirmation prompt")
	f.StringVarP(&o.output, "output", "o", "text", "output format: text or json")
	settings.Choices(f, "output", "text", "json")
	withConfig(cmd, "data-dir", "kek", "upstream-ca", "admin-file", "log-level")
	return cmd
}

func runRecover(cmd *cobra.Command, stdout, stderr io.Writer, o recoverOptions) error {
	if o.output != "text" && o.output != "json" {
		return fmt.Errorf("unknown output %q; use -o text or -o json", o.output)
	}
	c, log, err := setUp(cmd, stderr)
	if err != nil {
		return err
	}
	if o.report {
		report, err := controlplane.Report(c.library(log))
		if err != nil {
			return err
		}
		return printJSON(stdout, report)
	}
	prompted := false
	if !o.yes {
		o.config.Confirm = func(r controlplane.Recovered) error {
			prompted = true
			return confirm(cmd.InOrStdin(), stderr, r)
		}
	}
	done, err := controlplane.Recover(cmd.Context(), c.library(log), o.config)
	if err != nil {
		return err
	}
	if o.output == "json" {
		return printJSON(stdout, done)
	}
	return printRecovered(stdout, runCommandLine(cmd, c), done, prompted)
}

func printJSON(w io.Writer, v any) error {
	e := json.NewEncoder(w)
	e.SetIndent("", "  ")
	return e.Encode(v)
}

// confirm shows what may be lost and asks whether to continue.
func confirm(in io.Reader, out io.Writer, r controlplane.Recovered) error {
	fmt.Fprint(out, planText(r), "Type yes to recover the cluster from this server: ")
	answer, err := bufio.NewReader(in).ReadString('\n')
	if err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	if strings.TrimSpace(answer) != "yes" {
		return errors.New("recovery was not confirmed, so nothing was changed (use --yes to skip the prompt)")
	}
	return nil
}

// planText describes which servers were compared and what the recovery will lose.
func planText(r controlplane.Recovered) string {
	var b strings.Builder
	entry := func(what string, s controlplane.Survivor) {
		fmt.Fprintf(&b, "%s %s: last entry %d of term %d, revision %d, state as of %s (%s)\n",
			what, s.Server, s.LastIndex, s.LastTerm, s.Revision, s.When.Format(time.RFC3339), s.From)
	}
	entry("continues:", r.Before)
	for _, s := range r.Compared {
		entry("compared:", s)
	}
	for _, id := range r.Lost {
		fmt.Fprintf(&b, "given up: %s\n", id)
	}
	if len(r.Lost) > 0 && r.Root == nil {
		b.WriteString("note: if these servers only have new addresses, do not recover; start the servers with \"ztd run --peer HOST:PORT\"\n")
	}
	for _, id := range r.Uncompared {
		fmt.Fprintf(&b, "not compared: %s; to compare its log, pass its --report output with --survivor\n", id)
	}
	others := "lost"
	if len(r.Uncompared) > 0 {
		others = "other"
	}
	fmt.Fprintf(&b, `may be lost: every change after entry %d that only the %s servers acknowledged, such as spec
  changes, proxy enrollments and new admins. Blocks and revocations made since %s may be undone.
  Check "ztctl status", "ztctl admin list" and the spec immediately after the recovery.
will be lost: all join tokens, and the membership of every other server
will be kept: this server's decision records, records of people and traffic history, but not those of the other servers
`, r.Before.LastIndex, others, r.Before.When.Format(time.RFC3339))
	return b.String() + rootPlanText(r.Root)
}

// printRecovered prints the result of a recovery. It includes the plan unless the prompt has shown it.
func printRecovered(w io.Writer, runCommand string, r controlplane.Recovered, prompted bool) error {
	var b strings.Builder
	switch {
	case r.Resumed:
		b.WriteString("the interrupted recovery is complete\n")
	case !prompted:
		b.WriteString(planText(r))
	}
	if !r.Done {
		b.WriteString("the recovery is possible; nothing was changed\n")
		_, err := io.WriteString(w, b.String())
		return err
	}
	fmt.Fprintf(&b, "this server is now the cluster's only member; server %s has the new ID %s\n", r.Before.Server, r.Server)
	if r.Kept != "" {
		fmt.Fprintf(&b, "the old log is kept in %s\n", r.Kept)
	}
	fmt.Fprintf(&b, `%snext: %s
%s      ztctl token create --server --out server.token        # once per other server; then, on that server:
      ztd join --replace --server THIS-HOST:7401 --token-file server.token --data-dir DIR
`, rootReplacedText(r.Root), runCommand, rootNextSteps(r.Root))
	_, err := io.WriteString(w, b.String())
	return err
}

// rootPlanText describes how a recovery or a restore replaces an expired root. It returns "" if r is nil.
func rootPlanText(r *controlplane.ReplacedRoot) string {
	if r == nil {
		return ""
	}
	kind := "root"
	if r.Upstream != "" {
		kind = "upstream root (" + r.Upstream + ")"
	}
	return fmt.Sprintf(`expired: %s %.16s, at %s; if that time is not in the past, correct this host's clock
will be replaced: the expired root, with a built-in root; a new admin credential is written to %s
will need new credentials: all other admins, and every instance (%s)
`, kind, r.Old, r.Expired.UTC().Format(time.RFC3339), r.AdminFile, manual.URL("docs/operations/ca.md"))
}

// rootReplacedText reports the new root and the new admin credential. It returns "" if r is nil.
func rootReplacedText(r *controlplane.ReplacedRoot) string {
	if r == nil {
		return ""
	}
	var b strings.Builder
	fmt.Fprintf(&b, "new root: %s\nadmin credential: %s (mode 0600; keep it safe)\n", r.New, r.AdminFile)
	if r.KeptAdminFile != "" {
		fmt.Fprintf(&b, "the previous credential file is kept as %s\n", r.KeptAdminFile)
	}
	return b.String()
}

// rootNextSteps returns the commands that follow "ztd run" after an expired root has been replaced. It returns
// "" if r is nil.
func rootNextSteps(r *controlplane.ReplacedRoot) string {
	if r == nil {
		return ""
	}
	return fmt.Sprintf(`      ztctl context import %s
      ztctl token create --workload NAMESPACE/NAME --out FILE   # once per agent; copy FILE to the agent's token file
`, r.AdminFile)
}
