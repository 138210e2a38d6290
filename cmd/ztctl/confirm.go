package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"golang.org/x/term"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// yesFlag adds the --yes flag to a command that may ask for confirmation.
func yesFlag(cmd *cobra.Command, yes *bool) {
	cmd.Flags().BoolVarP(yes, "yes", "y", false, "do not ask for confirmation in a terminal")
}

// watched reports whether standard error is a terminal. A script that was started from a terminal inherits it as standard
// input, but if the script's messages go to a log, nobody may be there to answer a question.
func watched() bool { return term.IsTerminal(int(os.Stderr.Fd())) }

// confirmApply asks for confirmation in a terminal before an apply erases a secret. Unless the user has already
// reviewed the change, it also asks if the apply would:
//
//   - empty a namespace,
//   - take namespaces from a Kubernetes cluster,
//   - remove the workload of running instances, or
//   - remove a running instance's access to a service.
//
// confirmApply prints the whole plan before the prompt, and returns the plan if it printed it. An erased secret alone
// causes a prompt only if the command is watched.
//
// Older servers ignore a request to empty a namespace but still commit the files. To detect such a server in
// advance, confirmApply performs a dry run whenever a namespace is being emptied, even without a terminal.
func (a *app) confirmApply(ctx context.Context, c *client.Client, req *ztv1.ApplyRequest, o applyOptions, docs []*spec.Document) (shown impact, err error) {
	var terminal *os.File
	// A merge of Blocks is harmless and urgent, so it must not wait for a dry run.
	urgent := o.merge && !slices.ContainsFunc(docs, func(d *spec.Document) bool { return d.GetKind() != spec.KindBlock })
	if !o.dryRun && !o.shadow && !o.yes && !urgent {
		terminal = openTerminal(slices.Contains(o.paths, "-"))
	}
	if terminal != nil {
		defer terminal.Close()
	} else if o.dryRun || len(o.emptied) == 0 {
		return nil, nil
	}
	preview := proto.CloneOf(req)
	preview.DryRun = true
	dryRun := func() (impact, error) { return a.sendApply(ctx, c, preview, len(docs)) }
	plan, err := a.sendApply(ctx, c, preview, len(docs))
	if err == nil {
		err = checkEmptied(plan, o.emptied)
	}
	if err != nil || terminal == nil {
		return nil, err
	}
	harm := ""
	if !o.reviewed && o.idempotencyKey == "" {
		if harm = takenText(plan.Warnings); !o.merge {
			harm += emptiedText(plan, o.emptied) + lossesText(plan.Losses)
		}
	}
	if harm == "" && (len(erasures(plan)) == 0 || !watched()) {
		return nil, nil
	}
	a.printPlan(plan)
	return plan, a.confirmPlan(ctx, readWriter(terminal), plan, harm, dryRun)
}

// confirmPlan asks whether to commit a printed plan, which causes the given harm or erases secrets.
//
// The base revisions guarantee that the commit changes the same documents as the plan. They do not cover the values of
// Credentials, which someone may set while the user decides. After each answer, confirmPlan therefore repeats the dry
// run, and asks again if the change would erase another secret.
func (a *app) confirmPlan(ctx context.Context, terminal io.ReadWriter, plan impact, harm string, dryRun func() (impact, error)) (err error) {
	erased := erasures(plan)
	if a.settings.Output != "table" && (harm != "" || len(erased) > 0) { // stdout is reserved for the result
		(&app{out: terminal}).printChanges(plan.GetChanges())
	}
	for ; harm != "" || len(erased) > 0; harm = "" {
		for _, w := range erased {
			harm += w.Message + "\n  " + w.Hint + "\n"
		}
		if err := confirm(ctx, terminal, harm, "commit", "committed"); err != nil {
			return err
		}
		accepted := plan
		if plan, err = dryRun(); err != nil {
			return err
		}
		erased = newErasures(accepted, plan)
	}
	return nil
}

// confirmErasure asks in a terminal before a command erases a secret. The describe function explains what would be
// lost, or returns "" if nothing would be. It is called only if there is someone to ask.
func confirmErasure(ctx context.Context, yes bool, describe func() (string, error)) error {
	if yes || !watched() {
		return nil
	}
	terminal := openTerminal(false)
	if terminal == nil {
		return nil
	}
	defer terminal.Close()
	text, err := describe()
	if err != nil || text == "" {
		return err
	}
	return confirm(ctx, readWriter(terminal), text, "erase", "erased")
}

// takenText returns one line for each Kubernetes cluster that a change takes namespaces from.
func takenText(warnings []*ztv1.Problem) (text string) {
	for _, w := range warnings {
		if w.Code == spec.CodeNamespaceTaken {
			text += w.Message + "\n"
		}
	}
	return text
}

// The confirm function prints text to the terminal and asks whether to do what a verb names. It returns an error
// unless the user types "yes".
func confirm(ctx context.Context, terminal io.ReadWriter, text, verb, participle string) error {
	for line := range strings.Lines(text) {
		fmt.Fprintln(terminal, printable(strings.TrimSuffix(line, "\n")))
	}
	fmt.Fprintf(terminal, "Type yes to %s: ", verb)
	answer, err := wait.Until(ctx, func() (string, error) {
		line, _ := bufio.NewReader(terminal).ReadString('\n') // a read error is treated like any other input that is not "yes"
		return line, nil
	})
	if err != nil {
		fmt.Fprintln(terminal)
		return err
	}
	if strings.TrimSpace(answer) != "yes" {
		return withHint(errors.New("nothing was "+participle), "use --yes to %s without confirmation", verb)
	}
	return nil
}
