package policycmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/onboard"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// onboardFlags are the flags of `ztctl onboard`.
type onboardFlags struct {
	onboard.Options
	onboard.HostOptions
	paths, ports, base      []string
	host, probe, offline    bool
	addresses               []string
	discover                bool
	kubeconfig, kubeContext string
	splitDir                string
	period                  time.Duration
}

func (a runner) newOnboard() *cobra.Command {
	f := onboardFlags{period: 14 * app.Day}
	cmd := &cobra.Command{
		Use:   "onboard -n NAMESPACE [-f FILE|DIR|- | --host]",
		Short: "Generate the documents with which running applications join the mesh",
		Long: `onboard reads a Kubernetes namespace, rendered manifests (-f), or the listening
ports of this machine (--host). It prints the documents that the applications
need to join the mesh without a failed call, and applies nothing itself:

  - A Workload for each service account or Unix user, with its ports
  - Temporary Grants that allow and record all calls from the mesh
  - Temporary Exceptions that admit callers outside the mesh

The temporary documents expire. Before they do, replace them with the output of
"ztctl suggest". Guesses and warnings are listed on stderr. A port is declared
as tcp unless the input shows that it carries only HTTP or only gRPC. With
--host, a port that the kernel probably chose is left out with a warning,
because its number changes when the program restarts.

With --host, the Workloads also get the host's further addresses: its networks
if it has several addresses, and its floating addresses, including those in
keepalived's configuration. Name any other floating address with --address.

Pods that share a service account have one identity. With --split-accounts, each
of their controllers gets its own account and Workload. The directory receives
the accounts with copies of their role bindings, Kustomize patches, the printed
documents, and scripts that switch a running namespace and undo the switch.
Warnings name what the new accounts cannot keep, such as cloud trust policies.

onboard adds only what is new. Existing Workloads keep their settings and gain
only missing ports and addresses. A port keeps its learned, imported or edited
policy, even with --renew, unless you pass --reopen.

onboard reads the cluster with kubectl, or with the service account of the pod
in which it runs. It needs no login. It finds the existing documents in the
cluster, in the stored spec if you have a login, or in the files given with
--base. If it can read none of these, it prints a warning, and "ztctl apply"
rejects the output if it would overwrite existing policy. apply makes the same
check if the --base files differ from the stored documents of a namespace.`,
		Example: `  ztctl onboard -n shop | kubectl apply -f -
  ztctl onboard -n shop -n search --for 30d --port web:8080=http | kubectl apply -f -
  ztctl onboard -n shop --split-accounts accounts | kubectl apply -f -
  helm template shop ./chart | ztctl onboard -n shop -f - | kubectl apply -f -
  sudo ztctl onboard --host --probe -n shop --user orders > orders.yaml
  ztctl get -o yaml | ssh vm sudo ztctl onboard --host -n shop --base - > vm.yaml`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := a.checkOnboardFlags(cmd, &f); err != nil {
				return err
			}
			r, err := a.onboard(cmd.Context(), &f)
			var input *onboard.Error
			if errors.As(err, &input) {
				return cli.WithHint(err, "%s", input.Hint)
			} else if err != nil {
				return err
			}
			if err := writeSplitFiles(f.splitDir, r.Files); err != nil {
				return err
			}
			return a.printOnboarding(r, &f)
		},
	}
	flags := cmd.Flags()
	flags.StringSliceVarP(&f.Namespaces, "namespace", "n", nil, "`NAMESPACE` to onboard; repeatable (default with -f: every namespace in the manifests)")
	flags.StringArrayVarP(&f.paths, "file", "f", nil, "read manifests from this `FILE`, directory or - for stdin instead of a cluster; repeatable")
	app.PeriodFlag(cmd, &f.period, "for", "how long the temporary Grants and Exceptions last")
	flags.StringArrayVar(&f.ports, "port", nil, "set or add a port, as `WORKLOAD:PORT=PROTOCOL` with http, http2, grpc, tcp or server-first; repeatable")
	flags.StringSliceVar(&f.Peers, "peers", nil, "address `RANGES` of all callers outside the mesh (default: the private ranges, or every address for a public port)")
	flags.StringSliceVar(&f.Calls, "calls", nil, "`NAMESPACE` in the mesh that the pods call, in addition to those that their configuration names; repeatable")
	flags.StringVar(&f.Owner, "owner", "", "`TEAM` that owns the Exceptions (default: the name of the namespace)")
	flags.StringVar(&f.splitDir, "split-accounts", "", "give controllers that share a service account their own, and write the accounts and Kustomize patches to this new `DIR`")
	flags.BoolVar(&f.Renew, "renew", false, "extend the temporary documents that no permanent policy has replaced yet")
	flags.StringVar(&f.Reopen, "reopen", "", "open even the ports that already have a policy to these `CALLERS`: outside (adds Exceptions) or all (adds Grants too)")
	app.CompleteFlag(cmd, "reopen", onboard.ReopenOutside, onboard.ReopenAll)
	flags.StringArrayVar(&f.base, "base", nil, "read the existing spec from this `FILE`, directory or - for stdin instead of the servers; repeatable")
	flags.StringVar(&f.Cluster, "cluster", "", "`NAME` of the Kubernetes cluster in the spec (default: taken from the spec, or main)")
	flags.StringVar(&f.kubeconfig, "kubeconfig", "", "kubeconfig `FILE` for kubectl")
	flags.StringVar(&f.kubeContext, "kube-context", "", "kubeconfig context `NAME` for kubectl")
	flags.BoolVar(&f.offline, "offline", false, "do not read the stored spec, even with a login; with -f, do not read the cluster either")
	flags.BoolVar(&f.host, "host", false, "read the listening ports of this Linux machine")
	flags.StringSliceVar(&f.Users, "user", nil, "with --host, onboard only this Unix `USER`; repeatable")
	flags.StringVar(&f.Name, "name", "", "with --host, put all ports into one Workload with this `NAME` (default: one Workload per user)")
	flags.BoolVar(&f.probe, "probe", false, "with --host, connect to the ports of unknown programs to detect their protocols")
	flags.StringSliceVar(&f.addresses, "address", nil, "with --host, add this floating `ADDRESS` or range to the Workloads' addresses; repeatable")
	flags.BoolVar(&f.discover, "discover-addresses", true, "with --host, read the further addresses from the interfaces and from keepalived's configuration")
	return cmd
}

// checkOnboardFlags validates the flags and completes f.Options.
func (a runner) checkOnboardFlags(cmd *cobra.Command, f *onboardFlags) error {
	for _, rule := range []struct {
		applies bool
		flags   []string
		problem string
	}{
		{f.host, []string{"file", "calls", "cluster", "kubeconfig", "kube-context", "split-accounts"}, "cannot be combined with --host"},
		{f.splitDir == "" || f.splitDir[0] == '-', []string{"split-accounts"}, "needs the name of a new directory, as in --split-accounts accounts"},
		{!f.host, []string{"user", "name", "probe", "address", "discover-addresses"}, "requires --host"},
		{f.paths != nil && f.offline, []string{"kubeconfig", "kube-context"}, "cannot be combined with --file and --offline"},
		{f.Reopen != onboard.ReopenOutside && f.Reopen != onboard.ReopenAll, []string{"reopen"}, "must be outside or all"},
	} {
		for _, name := range rule.flags {
			if rule.applies && cmd.Flags().Changed(name) {
				return fmt.Errorf("--%s %s", name, rule.problem)
			}
		}
	}
	if !cmd.Flags().Changed("namespace") && a.Settings.Namespace != "" {
		f.Namespaces = []string{a.Settings.Namespace}
	}
	switch {
	case f.host && len(f.Namespaces) != 1:
		return cli.WithHint(errors.New("--host needs exactly one namespace"), "name the mesh namespace of the host's applications, as in -n shop")
	case f.paths == nil && len(f.Namespaces) == 0:
		return cli.WithHint(errors.New("nothing to onboard"), "name a Kubernetes namespace with -n, pass manifests with -f, or add --host on a VM")
	}
	optional := slices.DeleteFunc([]string{f.Cluster, f.Name}, func(name string) bool { return name == "" })
	for _, name := range slices.Concat(f.Namespaces, f.Calls, optional) {
		if !names.Label(name) {
			return cli.WithHint(fmt.Errorf("%q is not a valid name", name), "use only lowercase letters, digits and hyphens")
		}
	}
	if cmd.Flags().Changed("peers") && len(f.Peers) == 0 {
		return cli.WithHint(errors.New("--peers is empty"), "list address ranges, as in --peers 10.244.0.0/16")
	}
	for _, text := range f.Peers {
		if _, err := spec.ParseCIDR(text); err != nil {
			return fmt.Errorf("--peers: %w", err)
		}
	}
	for _, text := range f.ports {
		s, err := onboard.ParsePortSetting(text)
		if err != nil {
			return cli.WithHint(fmt.Errorf("invalid --port %q", text), "%v", err)
		}
		f.Ports = append(f.Ports, s)
	}
	f.Now, f.SplitAccounts = a.Now(), f.splitDir != ""
	f.Until = f.Now.Add(f.period)
	return app.CheckOneStdin(f.paths, f.base)
}

func (a runner) onboard(ctx context.Context, f *onboardFlags) (r *onboard.Result, err error) {
	f.Copied = f.base != nil
	if f.Online = f.Copied || !f.offline && a.hasLogin(); f.Online {
		if f.Stored, err = a.storedForOnboarding(ctx, f.base); err != nil {
			return nil, err
		}
	}
	if f.host {
		if f.Addresses, err = a.hostAddresses(ctx, f); err != nil {
			return nil, err
		}
		return onboardHost(ctx, f)
	}
	objects, err := a.kubernetesObjects(ctx, f)
	if err != nil {
		return nil, err
	}
	return onboard.Kubernetes(objects, f.Options)
}

func (a runner) printOnboarding(r *onboard.Result, f *onboardFlags) error {
	var err error
	if a.Settings.Output == "json" { // the documents are already YAML, so -o yaml has no effect
		report := struct {
			Namespaces []string          `json:"namespaces"`
			Added      int               `json:"added"`
			Changed    int               `json:"changed"`
			Until      time.Time         `json:"until,omitzero"`
			Notes      []onboard.Note    `json:"notes"`
			Spec       string            `json:"spec"`
			Accounts   []onboard.Account `json:"accounts,omitempty"`
			Files      []string          `json:"files,omitempty"`
		}{r.Namespaces, r.Added, r.Changed, r.Until, r.Notes, r.YAML(), r.Accounts, nil}
		for _, file := range r.Files {
			report.Files = append(report.Files, filepath.Join(f.splitDir, file.Name))
		}
		err = a.Print(report, nil)
	} else {
		_, err = io.WriteString(a.Out, r.YAML())
	}
	if err != nil {
		return err
	}
	for _, n := range r.Notes {
		a.Note("%s", app.Printable(n.String()))
	}
	count := map[string]int{}
	for _, d := range r.Documents {
		if d.GetWorkload() != nil || d.IsTemporary() {
			count[d.GetKind()]++
		}
	}
	a.Note("generated %s, %s and %s (%d new, %d changed)", phrase.Count(count[spec.KindWorkload], "Workload", "Workloads"),
		phrase.Count(count[spec.KindGrant], "temporary Grant", "temporary Grants"),
		phrase.Count(count[spec.KindException], "temporary Exception", "temporary Exceptions"), r.Added, r.Changed)
	a.printNextSteps(r, f)
	if !r.Until.IsZero() {
		a.Note("the temporary documents expire at %s; before then, apply the output of \"ztctl suggest -n NAMESPACE\"", r.Until.UTC().Format(time.RFC3339))
	}
	return nil
}

// hasLogin reports whether the user has configured a context or a token, even one that does not work.
func (a runner) hasLogin() bool {
	if a.Settings.Token != "" || a.Settings.Context != "" {
		return true
	}
	path, err := a.Settings.ContextsFile()
	if err != nil {
		return false // there is no home directory
	}
	c, err := client.Open(path, "", a.ClientOptions())
	if err == nil {
		c.Close()
	}
	var none *client.NoContextError
	return !errors.As(err, &none) || !none.FileMissing && !none.FileEmpty
}

// storedForOnboarding returns the stored documents, or those in the --base files. A login that does not work is an
// error, because output that ignores the stored documents could overwrite them.
func (a runner) storedForOnboarding(ctx context.Context, base []string) (docs []*spec.Document, err error) {
	if base != nil {
		_, docs, problems, err := a.ParseSpec(base)
		if errors.Is(err, app.ErrNoDocuments) { // "ztctl get -o yaml" prints nothing for a new cluster
			a.Note("warning: --base contains no documents, so the output assumes that the stored spec is empty")
			return nil, nil
		}
		if a.PrintProblems(problems); len(problems) > 0 {
			err = cli.WithHint(errors.New(phrase.Count(len(problems), "problem", "problems")), app.FixProblems)
		}
		if err != nil {
			return nil, fmt.Errorf("--base: %w", err)
		}
		return docs, nil
	}
	err = a.WithClient(func(c *client.Client) (err error) {
		docs, err = a.StoredDocuments(ctx, c)
		return err
	})
	if err != nil && ctx.Err() == nil {
		err = cli.WithHint(err, "onboard reads the stored spec to preserve its documents; to do without it, add --offline")
	}
	return docs, err
}

// appliedTimeout limits the optional reading of a cluster's ztmesh objects.
const appliedTimeout = 30 * time.Second

// readAppliedObjects adds the ztmesh objects of the user's cluster to manifests, if the user has a kubeconfig. Without a
// login, that is the only way to see what "kubectl apply" would overwrite. For a split, it also adds the cluster's accounts.
func (a runner) readAppliedObjects(ctx context.Context, objects *onboard.Objects, f *onboardFlags) {
	home, _ := os.UserHomeDir()
	if _, err := os.Stat(filepath.Join(home, ".kube", "config")); err != nil && f.kubeconfig+f.kubeContext+os.Getenv("KUBECONFIG") == "" {
		return
	}
	cluster, err := a.kubernetesCluster(f)
	if err == nil && f.SplitAccounts {
		ctx, cancel := context.WithTimeout(ctx, 4*appliedTimeout)
		defer cancel()
		if err := objects.ReadAccounts(ctx, cluster, f.Namespaces); err != nil {
			a.Note("note: the cluster's service accounts were not read: %s", app.Printable(err.Error()))
		} else {
			a.Note("note: read the service accounts and role bindings with kubectl; to ignore that cluster, add --offline")
		}
	}
	if f.Online {
		return
	}
	if err == nil {
		ctx, cancel := context.WithTimeout(ctx, appliedTimeout)
		defer cancel()
		err = objects.ReadApplied(ctx, cluster, f.Namespaces)
	}
	if err != nil {
		a.Note("note: the cluster's existing documents were not read: %s", app.Printable(err.Error()))
	} else {
		a.Note("note: read the existing documents with kubectl; to ignore that cluster, add --offline")
	}
}

// kubernetesObjects reads the manifests, or the cluster if there are none.
func (a runner) kubernetesObjects(ctx context.Context, f *onboardFlags) (*onboard.Objects, error) {
	if f.paths != nil {
		files, err := a.ReadManifests(f.paths)
		if err != nil {
			return nil, err
		}
		namespace := ""
		if len(f.Namespaces) == 1 {
			namespace = f.Namespaces[0]
		}
		defer app.SaveMemory()()
		objects, err := onboard.ReadManifests(files, namespace)
		if err == nil && !f.offline {
			a.readAppliedObjects(ctx, objects, f)
		}
		return objects, cmp.Or(err, ctx.Err())
	}
	cluster, err := a.kubernetesCluster(f)
	if err != nil {
		return nil, err
	}
	defer a.ShowElapsed("reading the Kubernetes cluster")()
	ctx, cancel := context.WithTimeout(ctx, max(a.Settings.RequestTimeout, 5*time.Minute))
	defer cancel()
	objects, err := onboard.ReadCluster(ctx, cluster, slices.Compact(slices.Sorted(slices.Values(f.Namespaces))))
	if err == nil && f.SplitAccounts {
		err = objects.ReadAccounts(ctx, cluster, f.Namespaces)
	}
	return objects, err
}

// kubectlFlags returns the flags with which kubectl selects the user's cluster.
func (f *onboardFlags) kubectlFlags() (flags []string) {
	if f.kubeconfig != "" {
		flags = append(flags, "--kubeconfig="+f.kubeconfig)
	}
	if f.kubeContext != "" {
		flags = append(flags, "--context="+f.kubeContext)
	}
	return flags
}

func (a runner) kubernetesCluster(f *onboardFlags) (onboard.Cluster, error) {
	flags := f.kubectlFlags()
	program, err := exec.LookPath("kubectl")
	if err == nil {
		return onboard.Kubectl(program, flags...), nil
	}
	if host := os.Getenv("KUBERNETES_SERVICE_HOST"); host != "" && flags == nil {
		cluster, err := onboard.InPod(host, os.Getenv("KUBERNETES_SERVICE_PORT"), onboard.AccountDir)
		return cluster, app.DefaultHint(err, "mount the pod's service account token, or pass manifests with -f")
	}
	return nil, cli.WithHint(errors.New("cannot read the Kubernetes cluster, because kubectl is not on the PATH"), "install kubectl, or pass manifests with -f")
}

// probeWait is how long --probe waits for each response.
const probeWait = 2 * time.Second

func onboardHost(ctx context.Context, f *onboardFlags) (*onboard.Result, error) {
	listeners, err := onboard.Listeners("/proc")
	if err != nil {
		return nil, err
	}
	for i, name := range f.Users {
		if u, err := user.LookupId(name); err == nil {
			f.Users[i] = u.Username
		} else if _, err := user.Lookup(name); err != nil && !slices.ContainsFunc(listeners, func(l onboard.Listener) bool { return l.User == name }) {
			return nil, cli.WithHint(fmt.Errorf("this host has no user %q", name), "run \"ps -eo user:32,comm\" to see the users of the running programs")
		}
	}
	if f.probe {
		if onboard.Probe(ctx, listeners, f.HostOptions, probeWait); ctx.Err() != nil {
			return nil, ctx.Err()
		}
	}
	return onboard.Host(listeners, f.HostOptions, f.Options)
}
