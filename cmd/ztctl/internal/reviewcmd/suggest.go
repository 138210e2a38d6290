package reviewcmd

import (
	"context"
	"errors"
	"io"
	"slices"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/trafficlog"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/trafficread"
	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
)

// suggestOptions are the flags of `ztctl suggest`.
type suggestOptions struct {
	paths    []string
	traffic  trafficread.Options
	learn    learn.Options
	start    time.Duration
	complete bool

	podNetworks []string
	closeIdle   []string
}

func (a runner) newSuggest() *cobra.Command {
	var o suggestOptions
	cmd := &cobra.Command{
		Use:   "suggest",
		Short: "Generate narrower grants and external Services from recorded traffic",
		Long: `suggest generates narrower replacements for your current grants. The
replacements allow the recorded callers, methods and paths, with "*" in place of
IDs, and never allow anything that the current grants do not. Users, exceptions
and conditions are preserved. Before printing the grants, suggest verifies that
every recorded request that is allowed today is still allowed and that no
Assertion breaks. A grant is removed if more specific grants cover all of its
requests. Grants that were never used are left unchanged; "ztctl unused" lists
them.

By default, suggest reads the cluster's spec and decision records. Use -f and
--log to read files instead, and -n to limit the suggestions to one namespace.

suggest does not change the cluster. Pass its output to "ztctl apply --merge",
or to "kubectl apply" if a Kubernetes cluster owns the namespace. With
--complete, the output is a complete spec that you can pass to "ztctl plan" and
"ztctl apply". A comment above each suggested grant names the grant that it
replaces.

A mesh without grants has no traffic to learn from. --start and "ztctl onboard"
generate temporary documents that let traffic through, and a later run of
suggest replaces them. Its output overwrites every temporary document, so
nothing has to be deleted. For the callers that remain outside the mesh, such as
an ingress controller, it contains Exceptions that last one year.

suggest warns if new calls are still appearing. On Kubernetes, it also names the
CronJobs that have not run, and the ports of webhooks and Prometheus targets
that have not been called. These idle callers keep their temporary access until
it expires. Run suggest again after they have made their calls, or end their
access with --close-idle.

--new and --denied generate grants for requests that no grant allows. These
grants add access, so review them carefully.

For calls that pass through to destinations outside the mesh, suggest generates
the external Services and Grants that keep those calls working with
"otherDestinations: refuse". With --denied, it does so for refused destinations
too, and adds the missing entries to acceptExternal and udpDestinations.`,
		Example: `  ztctl suggest --since 14d > narrower.yaml
  ztctl suggest -n shop | kubectl apply -f -
  ztctl suggest --complete -n shop
  ztctl suggest --start 14d
  ztctl suggest --denied --shadow --since 1h
  ztctl suggest -f shop/ --new --log /etc/envoy/access.log --log-caller shop/web`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return a.suggest(cmd.Context(), o) },
	}
	app.FileFlag(cmd, &o.paths, false)
	o.traffic.Flags(cmd)
	f := cmd.Flags()
	f.BoolVar(&o.complete, "complete", false, "print the complete updated spec instead of only the grants; with -n, print one namespace")
	f.BoolVar(&o.learn.Passed, "new", false, "also generate grants for requests that succeeded when recorded but match no current grant")
	f.BoolVar(&o.learn.Denied, "denied", false, "like --new, but also include requests that were denied")
	f.BoolVar(&o.learn.Shadow, "shadow", false, "set \"mode: shadow\" on the grants that --new and --denied generate; enforce those grants later with \"ztctl promote\"")
	f.StringSliceVar(&o.podNetworks, "pod-network", nil, "address range of the Kubernetes pods, as a `CIDR`, for the peers of the suggested Exceptions; repeatable")
	f.StringSliceVar(&o.closeIdle, "close-idle", nil, "keep no access for these `KINDS` of callers that have not called yet: cronjobs, webhooks, prometheus or all")
	f.Lookup("close-idle").NoOptDefVal = allIdle
	app.CompleteFlag(cmd, "close-idle", "cronjobs", "webhooks", "prometheus", allIdle)
	app.PeriodFlag(cmd, &o.start, "start", "generate temporary grants for all ports that have no grant yet; the grants expire after this `PERIOD`, such as 14d")
	for _, other := range []string{"new", "denied", "shadow", "since", "log", "pod-network", "close-idle"} {
		cmd.MarkFlagsMutuallyExclusive("start", other)
	}
	return cmd
}

// suggested holds the result of suggest.
type suggested struct {
	*learn.Suggestion
	read  *trafficlog.Summary // nil with --start
	proof *learn.Proof
	idle  []learn.IdleCaller

	began  time.Time
	before *learn.Judge
	owners map[string]string // see app.ClusterOwners
}

func (a runner) suggest(ctx context.Context, o suggestOptions) error {
	if o.learn.Shadow && !o.learn.Passed && !o.learn.Denied {
		return cli.WithHint(errors.New("--shadow requires --new or --denied"), "to try out narrower grants, use \"ztctl apply --shadow\"")
	}
	if err := o.checkCloseIdle(); err != nil {
		return err
	}
	loaded, err := a.loadPreparedSpec(ctx, o.paths, o.traffic.Files)
	if err != nil {
		return err
	}
	j := loaded.Judge
	if err := app.CheckNamespace(j.Documents(), a.Settings.Namespace); err != nil {
		return err
	}
	o.learn.Namespace, o.learn.Destinations = a.Settings.Namespace, true
	s := suggested{began: a.Now(), before: j, owners: app.ClusterOwners(j)}
	if o.start > 0 {
		s.Suggestion, err = a.startLearning(ctx, j, o)
	} else {
		err = a.learnFromTraffic(ctx, &s, o)
	}
	if err != nil {
		return err
	}
	if a.Settings.Output == "json" {
		return a.printSuggestionJSON(s, o)
	}
	if _, err := io.WriteString(a.Out, s.yaml(o)); err != nil {
		return err
	}
	a.printSuggestionNotes(s, o)
	return nil
}

// learnFromTraffic builds a suggestion in a first pass over the recorded requests, and verifies the
// suggestion against every request in a second pass.
func (a runner) learnFromTraffic(ctx context.Context, s *suggested, o suggestOptions) (err error) {
	j, requests := s.before, newSpool()
	defer requests.close()
	learner := learn.NewLearner(j, o.learn)
	seen := &observed{
		nonMesh: learn.NewOutsideCallers(j, o.learn.Namespace, a.Now()), called: map[string]bool{}, sampled: map[spec.Ref]bool{},
		waiting: map[spec.Ref]bool{}, unlisted: map[spec.Ref]string{}, enrolled: map[string][]string{},
	}
	if seen.nonMesh.PodNetworks, err = parsePodNetworks(o.podNetworks); err != nil {
		return err
	}
	if o.traffic.Since.IsZero() && len(o.traffic.Files) == 0 && a.stillOpen(j, o) > 0 {
		o.traffic.Default(a.Now(), onboardingPeriod)
	}
	expected, err := a.readExpectations(ctx, j, o)
	if err != nil {
		return err
	}
	s.read, err = trafficread.Read(ctx, a.App, o.traffic, []*learn.Judge{j}, func(r traffic.Request) error {
		learner.Add(r)
		seen.add(r)
		expected.Add(r)
		return requests.add(r)
	})
	if err != nil {
		return err
	}
	if err := checkVisible(s.read, o.learn.Namespace); err != nil {
		return err
	}
	s.findIdle(expected, o)
	s.read.Warnings = append(s.read.Warnings, s.idleWarnings(o)...)
	fromCluster := len(o.traffic.Files) == 0
	if s.read.Outside > 0 && fromCluster {
		owners, err := a.servedAddresses(ctx, j, o.learn.Namespace)
		if err != nil {
			return err
		}
		learner.ExcludeAddresses(owners)
	}
	if s.read.Requests+s.read.Outside == 0 {
		s.Suggestion = &learn.Suggestion{After: j}
		s.read.Warnings = append(s.read.Warnings, "there are no recorded requests to learn from; if the mesh has no grants yet, run \"ztctl suggest --start 14d\" first")
		return nil
	}
	if seen.nonMesh.Needed() && fromCluster {
		if err := a.queryNonMeshCallers(ctx, seen, o, timestamppb.New(s.read.Coverage.Since)); err != nil {
			return err
		}
	}
	defer a.ShowElapsed("checking the grants")()
	rollout := learn.Rollout{
		InPlace:  func(namespace string) bool { return !o.complete || s.owners[namespace] != "" },
		Postpone: seen.postpone, Hold: s.hold(expected, o), Idle: s.idle,
	}
	if s.read.Requests == 0 {
		s.Suggestion = learner.SuggestDestinations(a.Now())
	} else {
		s.Suggestion = learner.SuggestFor(rollout, a.Now())
	}
	s.proof = learn.NewProof(j, s.Suggestion)
	if s.read.Requests > 0 && fromCluster { // an access log may cover only some of the callers
		seen.nonMesh.Suggest(s.Suggestion, rollout, a.Now())
		s.read.Warnings = append(s.read.Warnings, seen.enrolledCallers(s.Exceptions)...)
	}
	for _, c := range s.Changes {
		for _, w := range c.Warnings {
			if !slices.Contains(s.read.Warnings, w) {
				s.read.Warnings = append(s.read.Warnings, w)
			}
		}
	}
	s.read.WarnOfSamples(s.recordedIn(seen))
	s.read.Warnings = append(s.read.Warnings, newCallWarnings(s.NewCalls)...)
	if err := s.proof.AddAll(requests.all(ctx)); err != nil {
		return cli.WithHint(err, "no grants were generated because of a bug in ztctl; selecting one namespace with -n may avoid the bug")
	}
	return requests.err
}

// recordedIn returns the namespaces in which sampling may have hidden requests that the suggestion would deny.
func (s suggested) recordedIn(seen *observed) (namespaces []string) {
	for _, c := range s.Changes {
		old := s.before.Grant(c.Replaces)
		if c.Destination != "" || old != nil && old.GetGrant().GetLearn() && !seen.sampled[c.Replaces] { // these calls are not sampled
			continue
		}
		for _, g := range c.Grants {
			namespaces = append(namespaces, s.After.RecordedIn(g.Ref()))
		}
		if len(c.Grants) == 0 {
			namespaces = append(namespaces, c.RecordedIn)
		}
	}
	return namespaces
}
