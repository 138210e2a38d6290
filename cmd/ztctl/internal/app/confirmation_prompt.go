package app

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// YesFlag adds the --yes flag to a command that may ask for confirmation.
func YesFlag(cmd *cobra.Command, yes *bool) {
	cmd.Flags().BoolVarP(yes, "yes", "y", false, "do not ask for confirmation in a terminal")
}

// ConfirmErasure asks in a terminal before a command erases a secret. The describe function explains what would be
// lost, or returns "" if nothing would be. It is called only if there is someone to ask.
func ConfirmErasure(ctx context.Context, yes bool, describe func() (string, error)) error {
	if yes || !StderrIsTerminal() {
		return nil
	}
	terminal := OpenTerminal(false)
	if terminal == nil {
		return nil
	}
	defer terminal.Close()
	text, err := describe()
	if err != nil || text == "" {
		return err
	}
	return Confirm(ctx, ReadWriter(terminal), text, "erase", "erased")
}

// Confirm prints text to the terminal and asks whether to do what a verb names. It returns an error
// unless the user types "yes".
func Confirm(ctx context.Context, terminal io.ReadWriter, text, verb, participle string) error {
	for line := range strings.Lines(text) {
		fmt.Fprintln(terminal, Printable(strings.TrimSuffix(line, "\n")))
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
		return cli.WithHint(errors.New("nothing was "+participle), "use --yes to %s without confirmation", verb)
	}
	return nil
}
