package app

import (
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/internal/settings"
)

// Settings holds the settings that all commands share. The settings are read once, before a command
// runs. A flag overrides its ZTCTL_ environment variable, and the variable overrides the default.
//
// These settings are never read from a file. The contexts file is separate: it holds credentials and has its
// own strict parser.
type Settings struct {
	Config         string // path of the contexts file
	Context        string
	Namespace      string // the namespace of unqualified names, from -n or ZTCTL_NAMESPACE
	Scope          string // the value of -n, which also limits what a command lists or changes
	Output         string
	RequestTimeout time.Duration

	// These settings are meant for logins from CI pipelines. They are read only from ZTCTL_SERVER, ZTCTL_PIN
	// and ZTCTL_TOKEN, and have no global flags.
	Server, Pin string
	Token       string

	Gateway string // from ZTCTL_GATEWAY; the commands that call a gateway have their own flag
}

const envPrefix = "ZTCTL_"

// EnvName returns the environment variable for a setting with a single-word name.
func EnvName(key string) string { return envPrefix + strings.ToUpper(key) }

// BindSettings adds the persistent flags to the root command, and installs a hook that loads the settings
// before any command runs. The hook first calls afterFlags, at which time the settings reflect only the flags.
func (a *App) BindSettings(root *cobra.Command, environ []string, afterFlags func(*cobra.Command)) {
	f := root.PersistentFlags()
	f.StringVar(&a.Settings.Config, "config", "", "path of the contexts file (default ~/.config/ztmesh/contexts.yaml)")
	f.StringVar(&a.Settings.Context, "context", "", "context to use (default: the current context)")
	f.StringVarP(&a.Settings.Namespace, "namespace", "n", "", "list or change only this namespace, and use it for names that do not include a namespace")
	f.StringVarP(&a.Settings.Output, "output", "o", "table", "output format: table, json or yaml")
	f.DurationVar(&a.Settings.RequestTimeout, "request-timeout", client.DefaultTimeout, "timeout for each request to the control plane")
	all := pflag.NewFlagSet("ztctl", pflag.ContinueOnError)
	all.AddFlagSet(f)
	all.StringVar(&a.Settings.Server, "server", "", "")
	all.StringVar(&a.Settings.Pin, "pin", "", "")
	all.StringVar(&a.Settings.Token, "token", "", "")
	all.StringVar(&a.Settings.Gateway, "gateway", "", "")
	formats := []string{"table", "json", "yaml"}
	root.PersistentPreRunE = func(cmd *cobra.Command, _ []string) error {
		formats = append(formats, strings.Fields(cmd.Annotations[formatsAnnotation])...)
		afterFlags(cmd)
		if err := a.LoadSettings(); err != nil {
			return err
		}
		return a.resolvePeriods(cmd)
	}
	a.LoadSettings = func() error {
		s := settings.Load(all, f, settings.Source{Prefix: envPrefix, Environ: environ, Help: "ztctl help environment"})
		last := len(formats) - 1
		s.Require(slices.Contains(formats, a.Settings.Output), "output", "%q is not %s or %s", a.Settings.Output, strings.Join(formats[:last], ", "), formats[last])
		s.Require(a.Settings.RequestTimeout > 0, "request-timeout", "%s is not a positive duration", a.Settings.RequestTimeout)
		return DefaultHint(s.Err(), "run \"ztctl help environment\" to list the settings")
	}
	completeFlag(root, "output", func(cmd *cobra.Command) []string {
		return slices.Concat([]string{"table", "json", "yaml"}, strings.Fields(cmd.Annotations[formatsAnnotation]))
	})
}

const formatsAnnotation = "formats"

// MoreFormats allows additional --output formats for one command. The command must print these formats
// itself.
func MoreFormats(cmd *cobra.Command, formats ...string) {
	cmd.Annotations = map[string]string{formatsAnnotation: strings.Join(formats, " ")}
}

// ContextsFile returns the path of the contexts file.
func (v Settings) ContextsFile() (string, error) {
	if v.Config != "" {
		return v.Config, nil
	}
	path, err := client.DefaultContextsFile()
	if err != nil {
		return "", cli.WithHint(err, "specify the contexts file with --config or %s", EnvName("config"))
	}
	return path, nil
}

// CompleteFlag registers a flag's values for shell completion. It panics if the command has no such flag.
func CompleteFlag(cmd *cobra.Command, flag string, values ...string) {
	completeFlag(cmd, flag, func(*cobra.Command) []string { return values })
}

func completeFlag(cmd *cobra.Command, flag string, values func(*cobra.Command) []string) {
	err := cmd.RegisterFlagCompletionFunc(flag, func(cmd *cobra.Command, _ []string, typed string) (offers []string, _ cobra.ShellCompDirective) {
		earlier := typed[:strings.LastIndexByte(typed, ',')+1] // the complete items of a list
		for _, value := range values(cmd) {
			offers = append(offers, earlier+value)
		}
		return offers, cobra.ShellCompDirectiveNoFileComp
	})
	if err != nil {
		panic(err)
	}
}
