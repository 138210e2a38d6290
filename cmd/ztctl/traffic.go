package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"os"
	"slices"
	"sort"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/clusterread"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/trafficlog"
	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/plan"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// trafficOptions selects the recorded requests that a command reads. Requests come from the log files if any
// are given, and otherwise from the cluster's decision records.
type trafficOptions struct {
	since time.Duration // 0 means no time limit
	files []string

	callers, services, trustDomains []string // flag values that supply the names that are missing from the log files
}

const week = 7 * day

// The flags method adds the flags that select recorded traffic. By default, a command with these flags reads
// one week of the cluster's decision records.
func (o *trafficOptions) flags(cmd *cobra.Command) {
	periodFlag(cmd, &o.since, "since", "use only the requests from the last `PERIOD`, such as 36h or 30d "+
		"(default: 7d for the cluster's records, or 30d if suggest replaces temporary documents; no limit for log files)")
	cmd.Flags().StringArrayVar(&o.files, "log", nil, "read this access log `FILE`, or - for stdin, instead of the cluster's decision records; repeatable")
	o.nameFlags(cmd)
}

// replayFlags adds the `ztctl plan` flags for replaying recorded requests.
func (o *trafficOptions) replayFlags(cmd *cobra.Command) {
	periodFlag(cmd, &o.since, "replay", "replay the requests that the cluster recorded in the last `PERIOD`, such as 7d, and show which verdicts would change")
	cmd.Flags().StringArrayVar(&o.files, "replay-file", nil, "replay the requests in this access log `FILE`, or - for stdin; repeatable")
	o.nameFlags(cmd)
}

// nameFlags adds the flags that map access log entries to workloads and services.
func (o *trafficOptions) nameFlags(cmd *cobra.Command) {
	f := cmd.Flags()
	f.StringArrayVar(&o.callers, "log-caller", nil, "workload that sent the logged requests, as `[FROM=]WORKLOAD`; with FROM, applies "+
		"only to requests from that address, CIDR or SPIFFE ID; repeatable")
	f.StringArrayVar(&o.services, "log-service", nil, "service to assume when a logged request's host is not in the spec, as `[HOST=]SERVICE[:PORT]`; repeatable")
	f.StringSliceVar(&o.trustDomains, "log-trust-domain", nil, "map each logged caller from this trust `DOMAIN`, such as cluster.local, to the mesh workload with the same name")
}

// checkNoNames returns an error if any flag that applies only to log files is set.
func (o *trafficOptions) checkNoNames() error {
	if len(o.callers)+len(o.services)+len(o.trustDomains) > 0 {
		return cli.WithHint(errors.New("--log-caller, --log-service and --log-trust-domain apply only to log files"), "specify a log file, or remove these flags")
	}
	return nil
}

// maxShownLines is the maximum number of items per list in text output. JSON output includes more items.
const maxShownLines = 10

// readTraffic reads recorded requests from log files or from the cluster's decision records, and calls the
// callback once per request. To map a request's caller and destination to workloads and services, it tries
// the given specs in order and uses the first match.
func (a *app) readTraffic(ctx context.Context, o trafficOptions, specs []*learn.Judge, each func(traffic.Request) error) (*trafficlog.Summary, error) {
	if len(o.files) == 0 {
		if err := o.checkNoNames(); err != nil {
			return nil, err
		}
		var read *trafficlog.Summary
		err := a.withClient(func(c *client.Client) (err error) {
			read, err = a.readRecords(ctx, c, cmp.Or(o.since, week), specs, each)
			return err
		})
		return read, err
	}
	t := newTrafficReader(specs, each)
	if err := a.addNames(&t.Resolver, o); err != nil {
		return nil, err
	}
	if o.since > 0 {
		t.Since = a.now().Add(-o.since)
	}
	defer a.showElapsed("reading " + phrase.Count(len(o.files), "log", "logs"))()
	for _, name := range o.files {
		if err := a.readAccessLog(ctx, t, name); err != nil {
			return nil, err
		}
	}
	read := t.FinishLogs()
	if newest := t.NewestSkipped(); read.Requests+read.Outside == 0 && !newest.IsZero() {
		err := fmt.Errorf("the logs contain no requests from the last %s; the newest request is from %s", periodText(o.since), newest.UTC().Format(time.RFC3339))
		return nil, cli.WithHint(err, "specify a longer period, or omit the period to read all requests in the logs")
	}
	return read, nil
}

// readRecords is like readTraffic, but reads the cluster's decision records.
func (a *app) readRecords(ctx context.Context, c *client.Client, period time.Duration, specs []*learn.Judge, each func(traffic.Request) error) (*trafficlog.Summary, error) {
	defer a.showElapsed("reading decision records")()
	t, since := newTrafficReader(specs, each), a.now().Add(-period)
	coverage, err := a.eachDecision(ctx, c, &ztv1.ListDecisionsRequest{Since: timestamppb.New(since)}, t.AddRecord)
	if err != nil {
		return nil, err
	}
	info, err := call(ctx, a, c.GetServerInfo, &ztv1.GetServerInfoRequest{})
	if err != nil {
		return nil, err
	}
	return t.FinishRecords(learn.Coverage{DecisionCoverage: coverage, Since: since}, info.GetYou()), nil
}

// trafficText returns one line that describes the requests that were read.
func trafficText(t *trafficlog.Summary) string {
	line := phrase.Count(int(t.Requests), "request", "requests") + " in the cluster's records"
	if t.Files != nil {
		line = phrase.Count(int(t.Requests), "request", "requests") + " in " + phrase.Count(len(t.Files), "log", "logs")
	}
	if !t.First.IsZero() {
		line += fmt.Sprintf(", from %s to %s", t.First.UTC().Format(time.RFC3339), t.Last.UTC().Format(time.RFC3339))
	}
	if t.Outside > 0 {
		line += ", and " + phrase.Count(int(t.Outside), "call", "calls") + " to other destinations"
	}
	return line
}

// trafficCaveats returns one line for each warning and for each part of the input that was skipped.
func trafficCaveats(t *trafficlog.Summary) []string {
	lines := slices.Clone(t.Warnings)
	if t.Unreadable > 0 {
		lines = append(lines, phrase.Count(int(t.Unreadable), "line is", "lines are")+" unreadable")
		for _, u := range t.UnreadableLines[:min(len(t.UnreadableLines), maxShownLines)] {
			lines = append(lines, fmt.Sprintf("%s:%d: %s", u.File, u.Line, u.Cause))
		}
		if t.Unreadable > maxShownLines {
			lines = append(lines, fmt.Sprintf("%d more lines are unreadable; use -o json to list up to %d unreadable lines", t.Unreadable-maxShownLines, trafficlog.MaxListed))
		}
	}
	left := t.Unresolved
	for _, u := range t.UnresolvedBy[:min(len(t.UnresolvedBy), maxShownLines)] {
		line := phrase.Count(int(u.Requests), "request was", "requests were") + " skipped: " + u.Cause
		if u.First != "" {
			line = u.First + ": " + line
		}
		if u.Hint != "" {
			line += " (" + u.Hint + ")"
		}
		lines, left = append(lines, line), left-u.Requests
	}
	if left > 0 {
		lines = append(lines, fmt.Sprintf("%d more requests were skipped; use -o json to see the causes", left))
	}
	return lines
}

// newTrafficReader returns a reader whose hints refer to the flags of trafficOptions.
func newTrafficReader(specs []*learn.Judge, each func(traffic.Request) error) *trafficlog.Reader {
	t := trafficlog.NewReader(specs, each)
	t.Hints = resolveHints
	if specs[0].Index().TrustDomain() == anyTrustDomain { // the spec files do not set a trust domain
		t.Resolver.TrustDomains = []string{traffic.AnyTrustDomain}
	}
	return t
}

// readAccessLog adds the named access log to t. The name "-" selects stdin.
func (a *app) readAccessLog(ctx context.Context, t *trafficlog.Reader, name string) error {
	in := a.in
	if name == "-" {
		name = "stdin"
	} else {
		f, err := os.Open(name)
		if err != nil {
			return cli.WithHint(err, "specify an access log file, or - for stdin")
		}
		defer f.Close()
		in = f
	}
	err := t.AddLog(name, interruptible(ctx, in))
	const formats = "the supported formats are Envoy and Istio access logs (text or JSON), the access log " +
		"service, and the output of \"ztctl decisions --export\"; see docs/guides/replay.md"
	var none *trafficlog.NoRequestsError
	switch {
	case errors.As(err, &none):
		return cli.WithHint(err, "%s", cmp.Or(none.Hint, formats))
	case err != nil:
		return cli.WithHint(err, "specify a complete log file, either plain text or gzip-compressed")
	}
	return nil
}

// interruptible returns a reader that fails once ctx is done.
func interruptible(ctx context.Context, r io.Reader) io.Reader { return interruptibleReader{ctx, r} }

type interruptibleReader struct {
	ctx context.Context
	io.Reader
}

func (r interruptibleReader) Read(p []byte) (int, error) {
	if err := r.ctx.Err(); err != nil {
		return 0, err
	}
	return r.Reader.Read(p)
}

// resolveHints holds the hints to print when an access log entry cannot be matched to the spec. The key is
// the kind of information that the entry lacks.
var resolveHints = map[traffic.Missing]string{
	traffic.MissingCaller: "identify the caller with --log-caller WORKLOAD or --log-caller CIDR=WORKLOAD",
	traffic.MissingTrustDomain: "add the caller's trust domain to a Mesh document in the files, or use --log-trust-domain to " +
		"treat each caller from that domain as the mesh workload with the same name",
	traffic.MissingWorkload: "add the caller's Workload to the files, or map the caller with --log-caller SPIFFE-ID=WORKLOAD",
	traffic.MissingService:  "identify the service with --log-service SERVICE[:PORT] or --log-service HOST=SERVICE[:PORT]",
}

// addTo wraps a callback that cannot fail, so that it has the type that readTraffic expects.
func addTo(add func(traffic.Request)) func(traffic.Request) error {
	return func(r traffic.Request) error {
		add(r)
		return nil
	}
}

// eachDecision calls f for each decision record that matches req, in no particular order. It returns a
// summary of how complete the records are. It stops at the first error from f.
func (a *app) eachDecision(ctx context.Context, c *client.Client, req *ztv1.ListDecisionsRequest, f func(*ztv1.DecisionRecord) error) (*ztv1.DecisionCoverage, error) {
	coverage, err := a.reader(c).Decisions(ctx, req, f)
	switch {
	case errors.Is(err, clusterread.ErrSilent):
		return nil, cli.WithHint(err, "specify a shorter period, or check the servers with \"ztctl members list\"")
	case errors.Is(err, clusterread.ErrClosed):
		return nil, cli.WithHint(err, "try again")
	case errors.Is(err, clusterread.ErrNoRecords):
		return nil, cli.WithHint(err, "upgrade the servers, or run \"ztctl denied\" to see recent denials")
	}
	return coverage, a.explain(err)
}

// addNames configures a resolver from the --log-caller, --log-service and --log-trust-domain flags.
func (a *app) addNames(r *traffic.Resolver, o trafficOptions) error {
	r.TrustDomains = append(r.TrustDomains, o.trustDomains...)
	names := func(kind string) (all []string, _ error) {
		for _, ix := range r.Specs {
			some, _ := indexedNames(ix)(kind)
			all = append(all, some...)
		}
		return all, nil
	}
	for _, text := range o.callers {
		c, err := a.parseCallerName(text, names, r.Specs)
		if err != nil {
			return defaultHint(fmt.Errorf("--log-caller %s: %w", text, err), "use a value such as shop/web or 10.1.0.0/16=shop/web")
		}
		r.Callers = append(r.Callers, c)
	}
	r.Services = map[string]traffic.ServiceName{}
	for _, text := range o.services {
		host, name := cutAssignment(text)
		s, err := a.parseServiceName(name, names, r.Specs)
		if err != nil {
			return defaultHint(fmt.Errorf("--log-service %s: %w", text, err), "use a value such as shop/orders or orders.example.com=shop/orders:http")
		}
		r.Services[strings.ToLower(host)] = s
	}
	return nil
}

// cutAssignment splits text of the form "[KEY=]VALUE" into its key and value.
func cutAssignment(text string) (key, value string) {
	i := strings.LastIndexByte(text, '=')
	return text[:max(i, 0)], text[i+1:]
}

func (a *app) parseCallerName(text string, names nameLister, specs []*policy.Index) (c traffic.CallerName, err error) {
	from, name := cutAssignment(text)
	switch address, notAddress := netip.ParseAddr(from); {
	case from == "" || isSPIFFEID(from):
		c.ID = from
	case notAddress == nil:
		c.Addresses = netip.PrefixFrom(address, address.BitLen())
	default:
		if c.Addresses, err = spec.ParseCIDR(from); err != nil {
			return c, err
		}
	}
	if c.Caller, err = a.resolveCaller(name, names); err != nil || isSPIFFEID(c.Caller) {
		return c, err
	}
	ref, err := spec.ParseRef(c.Caller, "")
	if err == nil && !slices.ContainsFunc(specs, func(ix *policy.Index) bool { _, ok := ix.Workload(ref); return ok }) {
		err = fmt.Errorf("the spec has no workload %s", ref)
	}
	return c, err
}

func (a *app) parseServiceName(text string, names nameLister, specs []*policy.Index) (s traffic.ServiceName, err error) {
	name, _, _ := strings.Cut(text, ":")
	namespace, err := a.serviceNamespace(name, names)
	if err != nil {
		return s, err
	}
	s.Service, s.Port, err = spec.ParseServicePort(text, namespace)
	if err == nil && !slices.ContainsFunc(specs, func(ix *policy.Index) bool { return ix.Resolve(s.Service) != nil }) {
		err = fmt.Errorf("the spec has no service %s", s.Service)
	}
	return s, err
}

// newEvaluator returns a learn.Judge that evaluates recorded requests against the given documents. The
// evaluator ignores Blocks created with "ztctl block", because such Blocks are temporary. A request that one
// of them denies today will need its grant again once the Block expires or is removed.
func newEvaluator(trustDomain, defaultRouting string, docs []*spec.Document) *learn.Judge {
	docs = slices.DeleteFunc(slices.Clone(docs), (*spec.Document).ByOperator)
	return learn.NewJudge(policy.New(trustDomain, docs).WithDefaultRouting(defaultRouting), docs)
}

// preparedSpec is a spec prepared for evaluating recorded requests. Its revision data is set only if the spec
// was read from a cluster.
type preparedSpec struct {
	*learn.Judge
	bases   map[string]uint64      // the revision of each namespace
	changed map[spec.Ref]time.Time // when each grant was last changed
}

// storedPreparedSpec loads the cluster's spec, along with the time at which each grant last changed. The
// times come from the revision history, of which it fetches at most the newest 1000 revisions. A grant whose
// last change is older than all fetched revisions gets the time of the oldest fetched revision, so the change
// appears more recent than it is.
func (a *app) storedPreparedSpec(ctx context.Context, c *client.Client) (preparedSpec, error) {
	var change plan.Change
	stored, err := a.readStored(ctx, c, &change)
	if err != nil {
		return preparedSpec{}, err
	}
	history, err := call(ctx, a, c.ListRevisions, &ztv1.ListRevisionsRequest{PageSize: 1000, Detail: ztv1.Detail_DETAIL_NAMES})
	if err != nil {
		return preparedSpec{}, err
	}
	s := preparedSpec{newEvaluator(change.TrustDomain, change.DefaultRouting, change.Stored), stored.Namespaces, map[spec.Ref]time.Time{}}
	newestFirst := history.Revisions
	for _, d := range stored.Documents {
		if doc := (&spec.Document{Document: d.Document}); doc.GetGrant() != nil {
			s.changed[doc.Ref()] = a.now()
			if older := sort.Search(len(newestFirst), func(i int) bool { return newestFirst[i].Revision < d.Revision }); older > 0 {
				s.changed[doc.Ref()] = newestFirst[older-1].When.AsTime()
			}
		}
	}
	return s, nil
}
