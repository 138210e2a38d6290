package main

import (
	"errors"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/manual"
)

// everyday lists the commands that "ztctl --help" describes, in the order of a workflow. It only names the others.
// Marking those as Hidden would also remove them from completion and from spelling suggestions.
var everyday = []string{"init", "onboard", "suggest", "test", "plan", "apply", "rollback", "status", "check", "can", "why", "ui"}

// overviewFlags describes the root command's flags briefly enough for 80 columns.
const overviewFlags = `Flags:
  -n, --namespace        namespace to list or change
  -o, --output           output format: table, json or yaml
      --context          context to use instead of the current one
      --config           path of the contexts file
      --request-timeout  timeout for each request to a server
  -v, --version          print the version
  -h, --help             print help
`

// setHelp gives the root command its one-screen help, and extends cobra's help command.
func (a program) setHelp(root *cobra.Command) {
	fullHelp := root.HelpFunc()
	root.SetHelpFunc(func(cmd *cobra.Command, args []string) {
		if cmd == root {
			writeOverview(cmd.OutOrStdout(), root)
		} else {
			fullHelp(cmd, args)
		}
	})
	root.InitDefaultHelpCmd()
	help, _, _ := root.Find([]string{"help"})
	help.Use = "help [COMMAND|TOPIC|CODE]"
	help.Short = "Describe a command, a help topic or a problem code"
	help.Long = ""
	help.Example = `  ztctl help apply
  ztctl help exit-codes
  ztctl help ZT1410
  ztctl help --all`
	all := help.Flags().Bool("all", false, "describe all commands, flags and help topics")
	commandHelp := help.Run
	help.Run, help.RunE = nil, func(cmd *cobra.Command, args []string) error {
		switch found, rest, _ := root.Find(args); {
		case len(args) == 0 && *all, slices.Equal(args, []string{"all"}):
			root.InitDefaultHelpFlag()
			root.InitDefaultVersionFlag()
			fullHelp(root, nil)
		case len(rest) == 0 || !found.HasSubCommands() || strings.Contains(found.Use, " "): // the rest are the command's arguments
			commandHelp(cmd, args)
		case found != root:
			return cli.KnownCommand(found, rest)
		case !problemCode.MatchString(args[0]):
			return unknownTopic(root, args[0])
		case len(args) > 1:
			return cli.WithHint(errors.New("help explains one problem code at a time"), "run \"ztctl help %s\"", args[0])
		default:
			return a.describeCode(problemCode.ReplaceAllString(args[0], "ZT$1"))
		}
		return nil
	}
}

func writeOverview(w io.Writer, root *cobra.Command) {
	fmt.Fprintf(w, "%s.\nUsage: ztctl COMMAND [flags]\n\nEveryday commands:\n", root.Short)
	for _, name := range everyday {
		cmd, _, _ := root.Find([]string{name})
		fmt.Fprintf(w, "  %-8s  %s\n", name, cmd.Short)
	}
	var others []string
	for _, cmd := range root.Commands() {
		if cmd.IsAvailableCommand() && !slices.Contains(everyday, cmd.Name()) {
			others = append(others, cmd.Name())
		}
	}
	fmt.Fprintf(w, "\nMore commands, which \"ztctl help --all\" describes:\n%s\n%s\n", app.Wrap("  ", strings.Join(others, ", "), 80), overviewFlags)
	fmt.Fprintf(w, "Run \"ztctl help COMMAND\" for a command, or \"ztctl help ZT1410\" for a problem.\nManual: %s\n", manual.URL("docs/README.md"))
}

// problemCode also matches the colon that follows a code in a message.
var problemCode = regexp.MustCompile(`^(?i:zt)?(\d+):?$`)

func (a program) describeCode(code string) error {
	meaning, fix, url := spec.DescribeCode(code)
	if meaning == "" {
		return cli.WithHint(fmt.Errorf("there is no problem code %s", code), "check the spelling; if a newer server reported the code, upgrade ztctl")
	}
	return a.Print(map[string]string{"code": code, "meaning": meaning, "fix": fix, "manual": url}, func() error {
		_, err := fmt.Fprintf(a.Out, "%s\n%s\nManual: %s\n", app.Wrap("", code+": "+meaning+".", 80), app.Wrap("", fix, 80), url)
		return err
	})
}

func unknownTopic(root *cobra.Command, word string) error {
	if suggestion := suggestions[word]; suggestion != "" {
		return cli.WithHint(fmt.Errorf("there is no command %q", word), "%s", suggestion)
	}
	return cli.KnownCommand(root, []string{word})
}
