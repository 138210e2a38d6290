package reviewcmd

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/resolve"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/trafficread"
	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// chainsHelp is the part of the help text that what-can and who-can share.
const chainsHelp = `Each row then shows a shortest chain of grants. NEEDS lists what the attacker
needs in addition, such as a user's token or an approval. A longer chain gets
its own row if it avoids any of those needs. A second table lists the grants in
the chains, and shows which of them no recorded request has used.`

// credentialPrefix marks the argument of who-can as the name of a Credential.
const credentialPrefix = "credential:"

// chainFlags are the flags with which what-can and who-can follow several hops.
type chainFlags struct {
	hops         hopLimit
	ignoreBlocks bool
	noUsage      bool
	traffic      trafficread.Options

	readsCluster bool // --since asks for the cluster's records, even with -f
}

// hopLimit is the value of --hops. It is zero if the flag is not set.
type hopLimit int

const allHops = math.MaxInt

func (h *hopLimit) Set(text string) error {
	n, err := strconv.Atoi(text)
	if text == "all" {
		n, err = allHops, nil
	}
	if err != nil || n < 1 {
		return errors.New(`must be a positive number or "all"`)
	}
	*h = hopLimit(n)
	return nil
}

func (h *hopLimit) String() string { return app.NumberOrEmpty(uint64(*h)) }

func (*hopLimit) Type() string { return "hops" }

func (f *chainFlags) add(cmd *cobra.Command) {
	cmd.Flags().Var(&f.hops, "hops", "follow chains of grants up to `N` hops away, or \"all\" for no limit")
	cmd.Flags().BoolVar(&f.ignoreBlocks, "ignore-blocks", false, "with --hops, show the chains as if there were no Blocks")
	cmd.Flags().BoolVar(&f.noUsage, "no-usage", false, "with --hops, do not read recorded requests to find the unused grants")
	f.traffic.Flags(cmd)
	cmd.Flags().Lookup("since").Usage = "with --hops, look for the use of grants in this `PERIOD`: a duration such as 30d, or a start time (default: 7d for the cluster's records; no limit for log files)"
	for _, source := range []string{"since", "log"} {
		cmd.MarkFlagsMutuallyExclusive(source, "no-usage")
		cmd.MarkFlagsMutuallyExclusive(source, "stale")
	}
}

// selected reports whether the command follows several hops. It returns an error if another flag would have no effect.
func (f *chainFlags) selected(cmd *cobra.Command, implied bool) (bool, error) {
	if implied && f.hops == 0 {
		f.hops = allHops
	}
	f.readsCluster = cmd.Flags().Changed("since")
	if f.hops > 0 && len(f.traffic.Files) == 0 {
		return true, f.traffic.CheckNoNames()
	}
	for _, name := range []string{"ignore-blocks", "no-usage", "since", "log", "log-caller", "log-service", "log-trust-domain"} {
		if f.hops == 0 && cmd.Flags().Changed(name) {
			return false, cli.WithHint(fmt.Errorf("--%s applies only to chains of several hops", name), "add --hops all")
		}
	}
	return f.hops > 0, nil
}

// chainQuery runs a query on a spec, and fills in the subject of the report.
type chainQuery func(ix *policy.Index, at time.Time, r *chainReport) (*policy.Chains, error)

// chainsFrom implements what-can with --hops. With --anonymous, the caller is a gateway or empty.
func (a runner) chainsFrom(ctx context.Context, caller string, anonymous bool, f accessFlags) error {
	if strings.Contains(caller, "/") {
		a.WarnOutsideScope(caller)
	}
	_, err := a.runChains(ctx, f, func(ix *policy.Index, at time.Time, r *chainReport) (found *policy.Chains, err error) {
		if caller != "" || !anonymous {
			if caller, err = resolve.Caller(a.App, caller, resolve.IndexedNames(ix)); err != nil {
				return nil, err
			}
		}
		if !anonymous {
			r.From = caller
			found, err = policy.ChainsFrom(ix, caller, at, ctx.Err)
			if err == nil {
				r.NonMeshPorts = nonMeshPorts(ix, at, caller, found)
			}
			return found, app.DefaultHint(err, "check the spelling; \"ztctl get workloads\" lists the cluster's workloads")
		}
		var gateway spec.Ref
		if r.From = policy.PartyAnonymous; caller != "" {
			if gateway, err = spec.ParseRef(caller, ""); err != nil {
				return nil, err
			}
		}
		r.Gateway = caller
		found, err = policy.ChainsFromAnonymous(ix, gateway, at, ctx.Err)
		return found, app.DefaultHint(err, "name a gateway, or omit the name to start at every gateway; to start from a workload, use --hops all instead of --anonymous")
	})
	return err
}

// nonMeshPorts returns the ports that an Exception opens on the workloads to which no chain without needs leads. The
// spec does not show whether the attacker's hosts have an address that the Exception admits.
func nonMeshPorts(ix *policy.Index, at time.Time, caller string, found *policy.Chains) (out []string) {
	reached := map[policy.Party]bool{{Kind: policy.PartyWorkload, Name: caller}: true}
	for _, c := range found.Chains {
		reached[c.Party] = reached[c.Party] || c.Needs == 0
	}
	for _, p := range ix.PlaintextPorts(at) {
		if !reached[policy.Party{Kind: policy.PartyWorkload, Name: p.Workload.String()}] {
			out = append(out, p.Workload.String()+":"+p.Port)
		}
	}
	return out
}

// chainsTo implements who-can with --hops.
func (a runner) chainsTo(ctx context.Context, request string, f accessFlags) error {
	name, isCredential := strings.CutPrefix(request, credentialPrefix)
	if !isCredential {
		name = resolve.ServiceIn(request)
	}
	if strings.Contains(name, "/") {
		a.WarnOutsideScope(name)
	}
	r, err := a.runChains(ctx, f, func(ix *policy.Index, at time.Time, r *chainReport) (*policy.Chains, error) {
		if isCredential {
			ref, err := a.resolveCredential(ix, name)
			if err != nil {
				return nil, err
			}
			r.To = credentialPrefix + ref.String()
			found, err := policy.ChainsToCredential(ix, ref, at, ctx.Err)
			return found, app.DefaultHint(err, "check the spelling; \"ztctl get credentials\" lists the cluster's Credentials")
		}
		namespace, err := resolve.ServiceNamespace(a.App, name, resolve.IndexedNames(ix))
		if err != nil {
			return nil, err
		}
		if r.To = request; !strings.Contains(name, "/") {
			before, after, _ := strings.Cut(request, " ")
			if r.To = namespace + "/" + request; after != "" {
				r.To = before + " " + namespace + "/" + strings.TrimSpace(after)
			}
		}
		if service, err := spec.ParseRef(strings.Split(name, ":")[0], namespace); err == nil && request != service.Name && request != service.String() && ix.Resolve(service) != nil {
			a.Note(`note: an attacker who may send any other request could take over %s itself; "ztctl who-can %[1]s --hops all" lists those callers`, service)
		}
		return policy.ChainsTo(ix, namespace, request, at, ctx.Err)
	})
	if err == nil && len(r.Chains) == 0 {
		return app.WithExitCode(app.ExitDenied, nil)
	}
	return err
}

func (a runner) resolveCredential(ix *policy.Index, name string) (spec.Ref, error) {
	name, err := resolve.Name(a.App, spec.KindCredential, name, func(string) (names []string, _ error) {
		ix.Credentials(func(c *policy.Credential) bool {
			names = append(names, c.Ref.String())
			return true
		})
		return names, nil
	})
	if err != nil {
		return spec.Ref{}, err
	}
	return spec.ParseRef(name, "")
}

// runChains loads the spec, runs a query, adds the usage of the grants, and prints the report. The query runs in ztctl
// instead of on a server, because the usage needs the whole spec anyway.
func (a runner) runChains(ctx context.Context, f accessFlags, query chainQuery) (*chainReport, error) {
	at, err := a.ParseAt(f.at)
	if err != nil {
		return nil, err
	}
	var loaded trafficread.PreparedSpec
	var ix *policy.Index
	if f.stale {
		err = a.WithClient(func(c *client.Client) (err error) {
			ix, err = a.StoredIndex(ctx, c, true)
			return err
		})
	} else if loaded, err = a.loadPreparedSpec(ctx, f.paths, f.chains.traffic.Files); err == nil {
		ix = loaded.Index().With(loaded.ByOperator, nil)
	}
	if err != nil {
		return nil, err
	}
	if f.chains.ignoreBlocks {
		ix = ix.WithoutBlocks()
	}
	r := &chainReport{}
	found, err := query(ix, at, r)
	if err != nil {
		return nil, err
	}
	r.setChains(found, int(f.chains.hops))
	switch {
	case len(r.Grants) == 0:
	case f.chains.noUsage:
		r.UsageUnknown = "--no-usage is set"
	case f.stale:
		r.UsageUnknown = "--stale does not read decision records"
	case len(f.paths) > 0 && len(f.chains.traffic.Files) == 0 && !f.chains.readsCluster:
		r.UsageUnknown = "-f does not read the cluster's records; add --since 7d to read them, or --log to read an access log"
	default:
		// The chains matter most during an incident, so they are printed even if the records are unavailable.
		if err := a.addUsage(ctx, r, loaded, f.chains.traffic); err != nil && (len(f.chains.traffic.Files) > 0 || ctx.Err() != nil) {
			return nil, err
		} else if err != nil {
			r.UsageUnknown = "the decision records could not be read: " + err.Error()
		}
	}
	return r, a.printChains(r)
}

// addUsage sets the usage of the report's grants in the same way as "ztctl unused".
func (a runner) addUsage(ctx context.Context, r *chainReport, loaded trafficread.PreparedSpec, o trafficread.Options) error {
	j := loaded.Judge
	usage := learn.NewUsage(j)
	batches := traffic.NewBatcher(trafficread.AddTo(usage.Add))
	read, err := trafficread.Read(ctx, a.App, o, []*learn.Judge{j}, batches.Add)
	if err != nil {
		return err
	}
	if err := batches.Flush(); err != nil {
		return err
	}
	uses := map[spec.Ref]learn.Use{}
	for _, use := range usage.Uses() {
		uses[use.Grant.Ref()] = use
	}
	var unusedIn []string
	for _, g := range r.Grants {
		use, counted := uses[g.ref]
		switch recordedIn := j.RecordedIn(g.ref); {
		case !counted:
			g.Doubts = []string{"the use of approvals is not counted"}
		case use.Requests > 0:
			g.Usage = usageUsed
		case !read.Visible(recordedIn):
			g.Doubts = []string{"your editor role cannot read all of its records"}
		default:
			if g.Usage, g.Doubts = usageUnused, doubtsAbout(read, use, recordedIn, loaded.Changed[g.ref]); g.Doubts != nil {
				g.Usage = usageMaybeUnused
			}
			if !use.Grant.GetGrant().GetLearn() {
				unusedIn = append(unusedIn, recordedIn)
			}
		}
	}
	read.WarnOfSamples(unusedIn)
	r.Read = read
	return nil
}

// printChains prints a report. Its caveats go to stderr in every format.
func (a runner) printChains(r *chainReport) error {
	if err := a.Print(r, func() error { return a.printChainTables(r) }); err != nil {
		return err
	}
	if r.Hint != "" {
		a.Note("%s", app.Printable(r.Hint))
	}
	if r.Beyond > 0 {
		a.Note("%s beyond the limit of --hops; use --hops all to see them", phrase.Count(r.Beyond, "more result is", "more results are"))
	}
	if len(r.Blocks) > 0 {
		a.Note("Blocks stop further chains (%s); use --ignore-blocks to see them", app.ListSome(r.Blocks))
	}
	if len(r.NonMeshPorts) > 0 {
		a.Note("Exceptions also open %s to some addresses; if the attacker's hosts have such an address, see \"ztctl what-can --anonymous\"", app.ListSome(r.NonMeshPorts))
	}
	if r.UsageUnknown != "" {
		a.Note("the use of the grants is unknown, because %s", app.Printable(r.UsageUnknown))
	}
	if r.Read != nil {
		a.printCaveats(r.Read)
	}
	return nil
}

func (a runner) printChainTables(r *chainReport) error {
	header, none := "REACHES KIND HOPS NEEDS CHAIN", r.From+" can reach nothing"
	if r.Gateway != "" {
		none += " through " + r.Gateway
	}
	if r.To != "" {
		header, none = "CALLER KIND HOPS NEEDS CHAIN", "nobody may"
	}
	if len(r.Chains) == 0 {
		_, err := fmt.Fprintln(a.Out, app.Printable(none))
		return err
	}
	var rows [][]string
	for _, c := range r.Chains {
		rows = append(rows, []string{c.Name, c.Kind, strconv.Itoa(c.Length), strings.Join(c.Needs, ","), c.text(r.To != "")})
	}
	if err := a.PrintTable(header, rows); err != nil || len(r.documents) == 0 {
		return err
	}
	rows = nil
	for _, h := range r.documents {
		row := []string{h.reason, "", h.Requests, strings.Join(h.Conditions, "; "), ""}
		if g := h.Usage.grantUsage; g != nil {
			row[1], row[4] = g.Usage, strings.Join(g.Doubts, "; ")
		}
		rows = append(rows, row)
	}
	slices.SortFunc(rows, slices.Compare)
	fmt.Fprintln(a.Out)
	return a.PrintTable("BY USAGE REQUESTS IF NOTE", slices.CompactFunc(rows, slices.Equal))
}
