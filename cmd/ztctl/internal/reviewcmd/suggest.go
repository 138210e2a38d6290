package reviewcmd

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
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
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// suggestOptions are the flags of `ztctl suggest`.
type suggestOptions struct {
	paths    []string
	traffic  trafficread.Options
	learn    learn.Options
	start    time.Duration
	complete bool

	podNetworks []string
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
	app.PeriodFlag(cmd, &o.start, "start", "generate temporary grants for all ports that have no grant yet; the grants expire after this `PERIOD`, such as 14d")
	for _, other := range []string{"new", "denied", "shadow", "since", "log", "pod-network"} {
		cmd.MarkFlagsMutuallyExclusive("start", other)
	}
	return cmd
}

// suggested holds the result of suggest.
type suggested struct {
	*learn.Suggestion
	read  *trafficlog.Summary // nil with --start
	proof *learn.Proof

	before *learn.Judge
	owners map[string]string // see app.ClusterOwners
}

func (a runner) suggest(ctx context.Context, o suggestOptions) error {
	if o.learn.Shadow && !o.learn.Passed && !o.learn.Denied {
		return cli.WithHint(errors.New("--shadow requires --new or --denied"), "to try out narrower grants, use \"ztctl apply --shadow\"")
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
	s := suggested{before: j, owners: app.ClusterOwners(j)}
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
	if o.traffic.Since == 0 && len(o.traffic.Files) == 0 && a.stillOpen(j, o) > 0 {
		o.traffic.Since = onboardingPeriod
	}
	s.read, err = trafficread.Read(ctx, a.App, o.traffic, []*learn.Judge{j}, func(r traffic.Request) error {
		learner.Add(r)
		seen.add(r)
		return requests.add(r)
	})
	if err != nil {
		return err
	}
	if err := checkVisible(s.read, o.learn.Namespace); err != nil {
		return err
	}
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
	rollout := learn.Rollout{InPlace: func(namespace string) bool { return !o.complete || s.owners[namespace] != "" }, Postpone: seen.postpone}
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
	s.read.WarnOfSamples(s.recordedIn(seen))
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

// documents returns the documents that suggest prints.
func (s suggested) documents(o suggestOptions) (docs []*spec.Document) {
	if o.complete {
		docs = slices.DeleteFunc(slices.Clone(s.After.Documents()), func(d *spec.Document) bool {
			return o.learn.Namespace != "" && d.Ref().Namespace != o.learn.Namespace
		})
		slices.SortStableFunc(docs, func(a, b *spec.Document) int { return strings.Compare(a.Ref().Namespace, b.Ref().Namespace) })
	} else {
		for _, c := range s.Changes {
			docs = append(append(docs, c.Documents...), c.Grants...)
		}
		for _, c := range s.Exceptions {
			if c.Exception != nil {
				docs = append(docs, c.Exception)
			}
		}
	}
	docs = append(docs, s.expired()...)
	if owned, _ := s.ownership(docs); owned {
		return app.ForKubectl(docs, s.before)
	}
	return docs
}

// ownership reports whether some of the documents are in namespaces that a Kubernetes cluster owns, and whether some are
// in other namespaces.
func (s suggested) ownership(docs []*spec.Document) (owned, other bool) {
	for _, d := range docs {
		owned, other = owned || s.owners[d.Ref().Namespace] != "", other || s.owners[d.Ref().Namespace] == ""
	}
	return owned, other
}

// leftBehind returns the grants that the user must delete, because applying the output would leave them active.
func (s suggested) leftBehind(o suggestOptions) (out []spec.Ref) {
	for _, c := range s.Changes {
		if c.Removes() && c.Expired == nil && (!o.complete || s.owners[c.Replaces.Namespace] != "") {
			out = append(out, c.Replaces)
		}
	}
	return out
}

// The yaml method returns the suggested documents as YAML. A comment before each suggested grant states that
// the grant is new, or names the existing grant that the suggestion replaces.
func (s suggested) yaml(o suggestOptions) string {
	comments := map[spec.Key][]string{}
	for _, c := range s.Changes {
		destinationComments(c, comments)
		for i, g := range c.Grants {
			comments[g.Key()] = []string{"New: no grant allows these requests today."}
			if c.Replaces != (spec.Ref{}) {
				used := phrase.Count(int(c.Requests), "request", "requests")
				comments[g.Key()] = []string{fmt.Sprintf("Replaces %s (%d of %d), which was used by %s.", c.Replaces, i+1, len(c.Grants), used)}
			}
			comments[g.Key()] = append(comments[g.Key()], wildcardComments(c, g.Ref())...)
			for _, note := range c.Notes {
				if i == 0 && c.Destination == "" {
					comments[g.Key()] = append(comments[g.Key()], "Warning: "+note+".")
				}
			}
		}
	}
	s.temporaryComments(comments)
	var texts []string
	for _, d := range s.documents(o) {
		texts = append(texts, app.YAMLComment(comments[d.Key()]...)+spec.YAML(d))
	}
	if texts == nil {
		return ""
	}
	return s.header(o) + strings.Join(texts, "---\n")
}

// The header method returns the YAML comment at the top of the output of "ztctl suggest". The comment repeats
// the warnings and instructions that the command prints to stderr, because someone who later reads the saved
// file will not have seen them.
func (s suggested) header(o suggestOptions) string {
	lines := []string{"Temporary grants generated by \"ztctl suggest --start\"."}
	if s.read != nil {
		lines = []string{"Suggested by ztctl from " + trafficread.SummaryText(s.read) + "."}
		for _, w := range s.read.Warnings {
			lines = append(lines, "Warning: "+w+".")
		}
		if s.proof != nil {
			lines = append(lines, notFoundWarnings(&s.proof.NotFound, "Warning: ")...)
		}
		if n := s.read.Unreadable + s.read.Unresolved; n > 0 {
			lines = append(lines, "Warning: "+phrase.Count(int(n), "request or line was", "requests or lines were")+" skipped, so these grants may deny some recorded traffic.")
		}
	}
	switch owned, other := s.ownership(s.documents(o)); {
	case owned && !other:
		lines = append(lines, app.ApplyWithKubectl)
	case !o.complete && !owned:
		lines = append(lines, "Apply this file with \"ztctl apply --merge\".")
	}
	for _, ref := range s.leftBehind(o) {
		lines = append(lines, fmt.Sprintf("Then remove the grant %s.", ref))
	}
	return app.YAMLComment(lines...)
}

// printSuggestionNotes prints a summary of the suggested grants and the next steps to stderr.
func (a runner) printSuggestionNotes(s suggested, o suggestOptions) {
	if s.read != nil {
		a.printCaveats(s.read)
	}
	added := 0
	for _, c := range s.Changes {
		if c.Replaces == (spec.Ref{}) {
			added += len(c.Grants)
			continue
		}
		if len(c.Grants) == 0 && c.Expired != nil {
			a.Note("%s is closed because no recorded request needs it", c.Replaces)
			continue
		}
		if len(c.Grants) == 0 {
			a.Note("%s can be removed because no recorded request needs it", c.Replaces)
			continue
		}
		a.Note("%s is replaced by %s", c.Replaces, phrase.Count(len(c.Grants), "grant", "grants"))
		for _, note := range c.Notes {
			a.Note("warning: %s: %s", c.Replaces, app.Printable(note))
		}
	}
	a.printDestinationNotes(s.Changes)
	a.printExceptionNotes(s.Exceptions)
	for _, skipped := range s.Skipped {
		what := skipped.Grant.String()
		if skipped.Destination != "" {
			what = "the calls to " + app.Printable(skipped.Destination)
		} else if skipped.Exception != (spec.Ref{}) {
			what = "the Exception " + skipped.Exception.String()
		}
		a.Note("warning: skipped %s: %s", what, app.Printable(skipped.Why))
	}
	if n := a.stillOpen(s.After, o); n > 0 && o.start == 0 {
		a.Note("warning: %s; run suggest again before the expiration", phrase.Count(n, "temporary document stays active", "temporary documents stay active"))
	}
	if s.proof != nil {
		a.printProof(s.proof, added, o)
	}
	switch {
	case len(s.Changes) == 0 && o.start > 0:
		a.Note("nothing to suggest: each port either has a grant already or cannot be opened by a temporary grant")
	case len(s.Changes)+len(s.Exceptions) == 0:
		a.Note("nothing to suggest")
	case !o.complete && len(s.documents(o)) == 0:
		a.Note("next: delete these grants from your files, or use --complete to print the spec without them")
	default:
		a.printNextSteps(s, o)
	}
}

func (a runner) printNextSteps(s suggested, o suggestOptions) {
	apply := "ztctl apply --merge -f FILE"
	if o.complete {
		apply = "ztctl apply -f FILE"
	}
	for _, ref := range s.leftBehind(o) {
		if s.owners[ref.Namespace] != "" {
			a.Note("warning: \"kubectl apply\" does not remove %s; run \"%s\" afterward", ref, app.KubectlDelete(s.before.Grant(ref).Key()))
		} else {
			a.Note("warning: \"ztctl apply --merge\" does not remove %s; delete the grant from your files, or use --complete", ref)
		}
	}
	for _, c := range s.Changes {
		if o.complete && c.Removes() && app.CheckNamespace(s.After.Documents(), c.Replaces.Namespace) != nil && !strings.Contains(apply, "--empty") {
			apply += " --empty " + c.Replaces.Namespace
		}
	}
	if o.start > 0 {
		a.Note("warning: these grants allow every workload to call the listed ports until the grants expire")
	}
	owned, other := s.ownership(s.documents(o))
	switch {
	case owned && other:
		a.Note("next: run suggest once for each namespace with -n, because kubectl must apply some of these namespaces and ztctl must apply the others")
	case owned:
		a.Note("next: pass the output to \"kubectl apply -f -\", or commit it to your GitOps repository")
	case o.start > 0:
		a.Note("next: run \"%s\"", apply)
	default:
		a.Note("next: run \"%s\" with --shadow to try the change, then without --shadow to enforce it; also add the change to your spec files", apply)
	}
	if expired := s.expired(); owned && !other && expired != nil && o.learn.Namespace != "" && a.stillOpen(s.After, o) == 0 {
		a.Note("to remove the expired documents afterward, run \"kubectl delete grants.ztmesh.dev,exceptions.ztmesh.dev -n %s -l %s\"", o.learn.Namespace, spec.TemporaryLabel)
	}
	if o.start == 0 {
		return
	}
	learning := spec.MeshOf(s.before.Documents()).GetDecisions().GetLearn()
	if !s.Changes[0].Grants[0].GetGrant().GetLearn() && !slices.Contains(learning, "*") && !slices.Contains(learning, o.learn.Namespace) {
		a.Note(`then record every request by setting decisions: {learn: ["*"]} in the Mesh document and applying it`)
	}
	a.Note("after a week, run \"ztctl suggest\" without --start")
}

func (a runner) printSuggestionJSON(s suggested, o suggestOptions) error {
	type change struct {
		Replaces    string           `json:"replaces,omitempty"`
		Remove      bool             `json:"remove"`
		Grants      []string         `json:"grants"`
		Requests    uint64           `json:"requests"`
		Notes       []string         `json:"notes,omitempty"`
		Wildcards   []learn.Wildcard `json:"wildcards,omitempty"`
		Destination string           `json:"destination,omitempty"`
	}
	type skipped struct {
		Grant       string `json:"grant"`
		Why         string `json:"why"`
		Destination string `json:"destination,omitempty"`
		Exception   string `json:"exception,omitempty"`
	}
	type exception struct {
		Port      string   `json:"port"`
		Replaces  []string `json:"replaces"`
		Exception string   `json:"exception,omitempty"`
		Callers   []string `json:"callers,omitempty"`
		Joined    []string `json:"joined,omitempty"`
		Notes     []string `json:"notes,omitempty"`
	}
	out := struct {
		Documents []json.RawMessage   `json:"documents"`
		Changes   []change            `json:"changes"`
		Skipped   []skipped           `json:"skipped"`
		Proof     *learn.Proof        `json:"proof,omitempty"`
		Read      *trafficlog.Summary `json:"read,omitempty"`

		Exceptions []exception `json:"exceptions,omitempty"`
	}{[]json.RawMessage{}, []change{}, []skipped{}, s.proof, s.read, nil}
	for _, c := range s.Exceptions {
		item := exception{Port: c.Subject, Replaces: strings.Split(refList(c.Replaces), ", "), Callers: c.Callers, Joined: c.Joined, Notes: c.Notes}
		if c.Exception != nil {
			item.Exception = c.Exception.Ref().String()
		}
		out.Exceptions = append(out.Exceptions, item)
	}
	for _, d := range s.documents(o) {
		raw, err := app.YAMLToJSON([]byte(spec.YAML(d)))
		if err != nil {
			return err
		}
		out.Documents = append(out.Documents, raw)
	}
	for _, c := range s.Changes {
		item := change{Remove: c.Removes(), Grants: []string{}, Requests: c.Requests, Notes: c.Notes, Wildcards: c.Wildcards, Destination: c.Destination}
		if c.Replaces != (spec.Ref{}) {
			item.Replaces = c.Replaces.String()
		}
		for _, g := range c.Grants {
			item.Grants = append(item.Grants, g.Ref().String())
		}
		out.Changes = append(out.Changes, item)
	}
	for _, k := range s.Skipped {
		item := skipped{Why: k.Why, Destination: k.Destination}
		if k.Exception != (spec.Ref{}) {
			item.Exception = k.Exception.String()
		} else if k.Destination == "" {
			item.Grant = k.Grant.String()
		}
		out.Skipped = append(out.Skipped, item)
	}
	return a.Print(out, nil)
}

// printProof reports how the suggestion treats the recorded requests.
func (a runner) printProof(p *learn.Proof, added int, o suggestOptions) {
	except := ""
	if p.NotFound.Count > 0 {
		except = ", except for the following"
	}
	a.Note("checked: all recorded requests that are allowed today remain allowed (%s)%s", phrase.Count(int(p.Kept), "request", "requests"), except)
	for _, line := range notFoundWarnings(&p.NotFound, "warning: ") {
		a.Note("%s", app.Printable(line))
	}
	if added > 0 {
		a.Note("%s suggested for %s that no grant allows today", phrase.Count(added, "new grant is", "new grants are"), phrase.Count(int(p.Added), "request", "requests"))
	}
	const why = "these requests are malformed, would need an overly broad path pattern, " +
		"or are denied by a condition, an exception or a Block"
	for _, left := range []struct {
		n          uint64
		examples   []string
		asked      bool
		what, flag string
	}{
		{p.StillPassed, p.PassedExamples, o.learn.Passed || o.learn.Denied, "that succeeded when recorded", "--new"},
		{p.StillDenied, p.DeniedExamples, o.learn.Denied, "that were denied when recorded", "--denied"},
	} {
		switch {
		case left.n == 0:
		case left.asked:
			a.Note("warning: no grant was suggested for %s %s: %s", phrase.Count(int(left.n), "request", "requests"), left.what, why)
			for _, example := range left.examples {
				a.Note("  %s", app.Printable(example))
			}
		default:
			a.Note("no grant was suggested for %s %s; add %s to include them", phrase.Count(int(left.n), "request", "requests"), left.what, left.flag)
		}
	}
}

// notFoundWarnings returns the lines that list the requests that stay uncovered because their paths do not exist.
func notFoundWarnings(n *learn.NotFound, prefix string) []string {
	if n.Count == 0 {
		return nil
	}
	const shown = 10
	lines := []string{prefix + fmt.Sprintf("no grant allows %s for which the application returned 404 (not found) or UNIMPLEMENTED; "+
		"if a caller depends on that response, add its path to a grant:", phrase.Count(int(n.Count), "request", "requests"))}
	for _, r := range n.Requests[:min(len(n.Requests), shown)] {
		lines = append(lines, fmt.Sprintf("  %s (%s)", r.Request, phrase.Count(int(r.Count), "request", "requests")))
	}
	if len(n.Requests) > shown {
		lines = append(lines, "  use -o json to list more")
	}
	if ports := n.Ports(); ports != nil {
		lines = append(lines, prefix+"these calls get no grant at all, because the application returned 404 for every request: "+phrase.List(ports, shown))
	}
	return lines
}

// wildcardComments returns the comment lines that name the wildcards of a suggested grant.
func wildcardComments(c learn.Change, grant spec.Ref) []string {
	var lines []string
	for _, replaces := range []string{learn.ReplacesIDs, learn.ReplacesNames, learn.ReplacesPaths} {
		var patterns []string
		for _, w := range c.Wildcards {
			if w.Grant == grant.String() && w.Replaces == replaces {
				patterns = append(patterns, w.Pattern)
			}
		}
		if patterns != nil {
			lines = append(lines, fmt.Sprintf("Wildcards for %s also allow paths that were not used: %s", replaces, strings.Join(patterns, ", ")))
		}
	}
	return lines
}
