package observecmd

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"go.yaml.in/yaml/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/resolve"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/people"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// deniedOptions are the flags of `ztctl denied`.
type deniedOptions struct {
	service, caller string
	user            string
	period          app.Period
	follow, stale   bool
	passed          bool
}

func (a runner) newDenied() *cobra.Command {
	o := deniedOptions{period: app.Period{Ago: time.Hour}}
	cmd := &cobra.Command{
		Use:   "denied",
		Short: "Show recently denied requests and how to allow them",
		Long: `denied shows the requests that proxies denied recently, newest first, collected
from all servers. Each row shows when and how often the request was denied, the
caller, the destination, the reason, and a hint on how to allow the request.
Similar requests are grouped, and "*" replaces the IDs in their paths.

On a terminal, denied shortens the columns to fit, and prints the hint and a
"ztctl explain" command below each row. Otherwise, it prints each row in full on
one line, and prints the command for the newest row to stderr. With -o json, the
ID for explain is in the field "decisionId". Only HTTP requests and tunnels
have an ID.

The list includes the requests that no grant can allow, such as those that have
no route, exceed a limit or go to an undeclared port. Reports arrive within a
few seconds.

A caller outside the mesh appears with its address. The Exceptions that would
admit such callers are printed below the table. With -o json, the Exception is
the denial's last hint.

A call to a destination outside the mesh appears with its name or address, its
port and its protocol. A second table lists the calls that were passed through
without a grant, because the caller does not set "otherDestinations: refuse".
With -o json, they are in the list "passed". "ztctl suggest" generates the
Services and Grants for these destinations.

Use -n to show only requests whose service or caller is in one namespace.

The USER column shows who most recently sent the requests in each row, if known.
With --user, denied reads that person's records on disk instead, and each hint
names the group, factor, approval or address that the person lacked.

The servers keep a limited number of denied requests in memory and lose them on
restart. A row appears if it overlaps the period, and its count includes the
requests outside the period. "ztctl decisions" reads the records on disk.`,
		Example: `  ztctl denied
  ztctl denied --service shop/orders --since 10m
  ztctl denied --caller shop/web --follow
  ztctl denied --user corp:anna@corp.example --since 22:00 --until 06:00
  ztctl denied -o json | jq '.denied[] | select(.reason == "default")'`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := resolve.CheckPerson(o.user); cmd.Flags().Changed("user") && err != nil {
				return err
			}
			o.passed = o.passed && (!o.follow || cmd.Flags().Changed("passed"))
			return a.denied(cmd.Context(), o)
		},
	}
	f := cmd.Flags()
	f.StringVar(&o.service, "service", "", "show only requests to this `SERVICE`")
	f.StringVar(&o.caller, "caller", "", "show only requests from this `CALLER`: a workload, a SPIFFE ID or an IP address")
	f.StringVar(&o.user, "user", "", "show only the requests of this "+resolve.PersonUsage)
	o.period.Flags(cmd, "show only requests that were denied in this `PERIOD`: a duration such as 10m or 7d, or a start time")
	f.BoolVarP(&o.follow, "follow", "f", false, "keep showing new requests until you press Ctrl-C")
	f.BoolVar(&o.passed, "passed", true, "also show the calls that were passed through to other destinations; --follow shows them only if you specify this flag")
	cmd.MarkFlagsMutuallyExclusive("follow", "until")
	app.StaleFlag(cmd, &o.stale)
	return cmd
}

func (a runner) denied(ctx context.Context, o deniedOptions) error {
	return a.WithClient(func(c *client.Client) error {
		req, err := a.deniedRequest(ctx, c, o)
		if err != nil {
			return err
		}
		if o.user != "" {
			return a.deniedPerson(ctx, c, req, o)
		}
		if o.follow {
			return a.followDenied(ctx, c, req, nil)
		}
		resp, err := app.Call(ctx, a.App, c.ListDenied, req)
		if err != nil {
			return err
		}
		resp.Denied = slices.DeleteFunc(resp.Denied, func(d *ztv1.Denial) bool { return !o.period.Overlaps(d.First.AsTime(), d.Last.AsTime()) })
		a.Found(len(resp.Denied))
		passed := takePassed(resp)
		// The records would delay the output while a server is down.
		linked := denialRecords{}
		if !req.Stale && len(resp.Unreachable) == 0 {
			linked = a.findRecords(ctx, c, req, resp.Denied, o.period.Until)
			defer a.noteForgotten(ctx, c, req)
		} else if len(resp.Denied) > 0 {
			a.noteMissingIDs("the lookup needs all servers, and is skipped with --stale")
		}
		out, err := deniedOutput(resp, passed, linked)
		if err != nil {
			return err
		}
		return a.Print(out, func() error { return a.printDenied(resp, passed, linked, c.Context().TrustDomain, o.period) })
	})
}

// deniedRequest builds a ListDeniedRequest from the flags, resolving the service and the caller to their full
// names.
func (a runner) deniedRequest(ctx context.Context, c *client.Client, o deniedOptions) (*ztv1.ListDeniedRequest, error) {
	req := &ztv1.ListDeniedRequest{
		Namespace: a.Settings.Namespace, Caller: o.caller,
		Since: timestamppb.New(o.period.Since), Stale: o.stale, Passed: o.passed,
	}
	stored := resolve.StoredNames(ctx, a.App, c, o.stale)
	var err error
	if req.Service, err = a.resolveService(o.service, stored); err != nil {
		return nil, err
	}
	if address, err := netip.ParseAddr(o.caller); err == nil {
		req.Caller = address.String()
	} else if o.caller != "" {
		if req.Caller, err = resolve.Caller(a.App, o.caller, stored); err != nil {
			return nil, err
		}
	}
	return req, nil
}

func (a runner) printDenied(resp *ztv1.ListDeniedResponse, passed []*ztv1.Denial, linked denialRecords, trustDomain string, period app.Period) error {
	a.PrintStaleness(resp.Staleness)
	var rows [][]string
	var exceptions, commands []string
	header, hasUsers := "AGO COUNT CALLER CALLED REQUEST REASON HINT", slices.ContainsFunc(resp.Denied, func(d *ztv1.Denial) bool { return len(d.People) > 0 })
	if hasUsers {
		header = "AGO COUNT CALLER USER CALLED REQUEST REASON HINT"
	}
	for _, d := range resp.Denied {
		if last := len(d.Hints) - 1; last >= 0 && isException(d.Hints[last]) {
			if !slices.Contains(exceptions, d.Hints[last]) {
				exceptions = append(exceptions, d.Hints[last])
			}
			d.Hints = d.Hints[:last]
		}
		row := append([]string{a.Age(d.Last)}, deniedRow(d, trustDomain)...)
		if hasUsers {
			row = slices.Insert(row, 3, peopleText(d))
		}
		rows = append(rows, row)
		commands = append(commands, a.nextCommand(d, linked, trustDomain))
	}
	if len(rows) == 0 {
		fmt.Fprintf(a.Out, "no proxy has reported a denied request in %s\n", period.Text(app.ShortDuration))
	} else if err := a.printHinted(header, rows, commands); err != nil {
		return err
	}
	if err := a.printPassed(passed, trustDomain); err != nil {
		return err
	}
	if len(exceptions) > 0 {
		fmt.Fprint(a.Out, "\n", app.Wrap("# ", `To admit a caller that you recognize, add its Exception to your spec files, or pass it to "ztctl apply --merge -f -".`, a.Width()))
	}
	for _, e := range exceptions {
		fmt.Fprint(a.Out, "---\n", a.documentText(e))
	}
	if i := slices.IndexFunc(commands, func(command string) bool { return command != "" }); i >= 0 && a.Width() == 0 {
		a.Note("hint: to explain row %d, run: %s", i+1, app.Printable(commands[i]))
		if len(rows) > 1 {
			a.Note("hint: for the decision IDs of the other rows, add -o json, or run \"ztctl decisions --verdict deny\"")
		}
	}
	if resp.Dropped > 0 {
		a.Note("%d older requests were dropped to save memory", resp.Dropped)
	}
	a.noteMissingReports(resp)
	return nil
}

// printHinted prints a table whose last column is a hint. On a terminal, the hint and the row's command, if any, appear
// below the row instead, and the other columns are shortened to fit.
func (a runner) printHinted(header string, rows [][]string, commands []string) error {
	if a.Width() == 0 {
		return a.PrintTable(header, rows)
	}
	var cells [][]string
	for _, row := range rows {
		cells = append(cells, row[:len(row)-1])
	}
	lines, shortened := app.FitTable(strings.TrimSuffix(header, " HINT"), cells, a.Width())
	var out strings.Builder
	out.WriteString(lines[0] + "\n")
	for i, row := range rows {
		out.WriteString(lines[i+1] + "\n" + a.belowRow(row[len(row)-1], commands[i]))
	}
	_, err := io.WriteString(a.Out, out.String())
	if shortened {
		a.Note("to see the complete values, add \"| cat\" or -o json")
	}
	return err
}

// belowRow formats a row's hint and command for a terminal. Both may be empty. The command stays on one line, so that it
// can be copied.
func (a runner) belowRow(hint, command string) (text string) {
	const indent = "    "
	if hint != "" {
		text = app.Wrap(indent, hint, a.Width())
	}
	if command != "" {
		text += indent + a.Paint(app.Bold, app.Printable(command)) + "\n"
	}
	return text
}

// isException reports whether a hint is an Exception document. It reads only the kind, because a newer server may use
// fields that this program does not know.
func isException(hint string) bool {
	var document struct{ Kind string }
	return yaml.Unmarshal([]byte(hint), &document) == nil && document.Kind == spec.KindException
}

// documentText returns a document that a server has written on one line. For a terminal, it uses several lines.
func (a runner) documentText(line string) string {
	line = app.Printable(line) + "\n"
	if a.Width() > 0 {
		if docs, problems := spec.Parse([]spec.File{{Content: []byte(line)}}); len(docs) == 1 && len(problems) == 0 {
			return spec.YAML(docs[0])
		}
	}
	return line
}

// noteMissingReports prints a note for each server whose proxy reports are missing from resp.
func (a runner) noteMissingReports(resp *ztv1.ListDeniedResponse) {
	a.NoteUnreachable(resp.Unreachable)
	for _, s := range resp.Outdated {
		a.Note("server %s runs an older version that does not collect denials from its proxies; upgrade the server", app.Printable(s))
	}
}

// deniedRow returns the table cells for a denial, from the COUNT column through the HINT column.
func deniedRow(d *ztv1.Denial, trustDomain string) []string {
	called := cmp.Or(d.Service, egressDestination(d.Host, d.Dialed))
	if d.Port != "" {
		called += ":" + d.Port
	}
	request := "(connection)"
	if d.Method != "" {
		request = strings.TrimSpace(d.Method + " " + d.Path)
	} else if d.Dialed != nil {
		request = dialText(d.Service, d.Dialed)
	}
	reason := d.Reason
	if d.Detail != "" {
		reason += " (" + d.Detail + ")"
	}
	return []string{strconv.FormatUint(d.Count, 10), resolve.WorkloadName(trustDomain, d.Caller), called, request, reason, strings.Join(d.Hints, "; ")}
}

const (
	// followInterval is how often --follow polls for new denials.
	followInterval = time.Second
	// followOverlap is the overlap between consecutive queries of "ztctl denied --follow". Each query
	// requests denials starting this long before the newest denial already received, to allow for clock skew
	// between servers.
	followOverlap = time.Minute
)

// followDenied prints new denials, oldest first, until ctx is done. It keeps polling while the servers are
// temporarily unavailable. If the person is not nil, it prints only that person's denials.
func (a runner) followDenied(ctx context.Context, c *client.Client, req *ztv1.ListDeniedRequest, person *ztv1.PersonName) error {
	printed := map[string]time.Time{} // time of the newest printed denial in each group of similar requests
	var missing []string              // servers whose reports are missing
	outage := false
	for {
		call, cancel := a.Deadline(ctx)
		resp, err := c.ListDenied(call, req, client.NoRetry())
		cancel()
		switch {
		case ctx.Err() != nil:
			return nil // Ctrl-C is the normal way to stop --follow
		case isTemporary(err):
			if !outage {
				a.Note("no server is responding (%s); still trying", app.Printable(status.Convert(err).Message()))
			}
			outage = true
		case err != nil:
			return a.ExplainError(err)
		default:
			outage = false
			if now := slices.Concat(resp.Unreachable, resp.Outdated); !slices.Equal(missing, now) {
				missing = now
				a.noteMissingReports(resp)
			}
			if err := a.printNewDenials(ctx, c, req, newDenials(onlyOf(person, resp.Denied), printed)); err != nil {
				return err
			}
			if len(resp.Denied) > 0 {
				if since := resp.Denied[0].Last.AsTime().Add(-followOverlap); since.After(req.Since.AsTime()) {
					req.Since = timestamppb.New(since)
				}
			}
		}
		if wait.Sleep(ctx, followInterval) != nil {
			return nil
		}
	}
}

// isTemporary reports whether a failed call may succeed later.
func isTemporary(err error) bool {
	code := status.Code(err)
	return code == codes.Unavailable || code == codes.DeadlineExceeded || code == codes.ResourceExhausted
}

// newDenials returns the denials that have recurred or are new since the previous call. Denials are grouped by
// destination, caller, request and reason. The map parameter holds the time of the latest denial in each group, and
// newDenials updates the map.
func newDenials(denied []*ztv1.Denial, seen map[string]time.Time) (out []*ztv1.Denial) {
	for _, d := range denied {
		group := strings.Join([]string{d.Service, d.Port, d.Host, d.Caller, d.Method, d.Path, d.Reason, d.Detail, d.Dialed.String()}, "\x00")
		if last := d.Last.AsTime(); last.After(seen[group]) {
			seen[group], out = last, append(out, d)
		}
	}
	return out
}

// printNewDenials prints the denials of one poll of --follow, oldest first.
func (a runner) printNewDenials(ctx context.Context, c *client.Client, req *ztv1.ListDeniedRequest, denied []*ztv1.Denial) error {
	var linked denialRecords
	if a.Settings.Output == "table" && a.Width() > 0 {
		linked = a.findRecords(ctx, c, req, denied, time.Time{})
	}
	for _, d := range slices.Backward(denied) {
		var err error
		last, cells := d.Last.AsTime(), deniedRow(d, c.Context().TrustDomain)
		if len(d.People) > 0 {
			cells[1] += " for " + people.ShortLabel(d.People[0])
		}
		switch {
		case a.Settings.Output != "table":
			err = a.Print(d, nil)
		case a.Width() == 0:
			_, err = fmt.Fprintln(a.Out, app.Printable(last.Format(time.RFC3339)+"  "+strings.Join(cells, "  ")))
		default:
			lines, _ := app.FitTable("TIME COUNT CALLER CALLED REQUEST REASON", [][]string{append([]string{last.Local().Format(time.TimeOnly)}, cells[:5]...)}, a.Width())
			_, err = fmt.Fprint(a.Out, lines[1], "\n", a.belowRow(cells[5], a.nextCommand(d, linked, c.Context().TrustDomain)))
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// takePassed removes the calls that were passed through from a response, and returns them.
func takePassed(resp *ztv1.ListDeniedResponse) (passed []*ztv1.Denial) {
	resp.Denied = slices.DeleteFunc(resp.Denied, func(d *ztv1.Denial) bool {
		if d.Passed {
			passed = append(passed, d)
		}
		return d.Passed
	})
	return passed
}

// deniedOutput returns the structured output of "ztctl denied", which adds the decision IDs to the response. The passed
// calls get a list of their own, so that scripts do not take them for denials.
func deniedOutput(resp *ztv1.ListDeniedResponse, passed []*ztv1.Denial, linked denialRecords) (any, error) {
	if len(passed)+len(linked) == 0 {
		return resp, nil
	}
	var out map[string]any
	raw, err := app.ToJSON(resp)
	if err == nil {
		err = json.Unmarshal(raw, &out)
	}
	if err != nil {
		return nil, err
	}
	for field, list := range map[string][]*ztv1.Denial{"denied": resp.Denied, "passed": passed} {
		var items []json.RawMessage
		for _, d := range list {
			if raw, err = app.ToJSON(d); err != nil {
				return nil, err
			}
			if id := linked.id(d); id != "" { // appending keeps the order of the other fields
				quoted, _ := json.Marshal(id) // cannot fail for a string
				raw = fmt.Appendf(bytes.TrimSuffix(bytes.TrimSpace(raw), []byte("}")), `,"decisionId":%s}`, quoted)
			}
			items = append(items, raw)
		}
		if items != nil {
			out[field] = items
		}
	}
	return out, nil
}

// printPassed prints the section for the calls that were passed through.
func (a runner) printPassed(passed []*ztv1.Denial, trustDomain string) error {
	if len(passed) == 0 {
		return nil
	}
	var rows [][]string
	for _, d := range passed {
		cells := deniedRow(d, trustDomain)
		rows = append(rows, slices.Concat([]string{a.Age(d.Last)}, cells[:4], cells[5:])) // all rows have the same reason
	}
	fmt.Fprint(a.Out, "\n", app.Wrap("", `These calls were passed through without a grant. "otherDestinations: refuse" would deny them:`, a.Width()))
	return a.printHinted("AGO COUNT CALLER CALLED REQUEST HINT", rows, make([]string, len(rows)))
}

// egressDestination returns the destination of a call that matches no service. The recorded host lacks a default port, and
// the dialed destination lacks the name if only its address can be added to the spec.
func egressDestination(host string, dialed *ztv1.DialedDestination) string {
	if dialed.GetHost() == "" && strings.Trim(host, "[]") != dialed.GetAddress() || dialed == nil {
		return host
	}
	return policy.DialOf(dialed).String()
}

// dialText describes a call that leaves the mesh and has no recorded HTTP method.
func dialText(service string, dialed *ztv1.DialedDestination) string {
	what := strings.ToUpper(dialed.Protocol) + " connection"
	if dialed.Protocol == policy.UDP {
		return "(UDP packets)"
	} else if service != "" {
		what += " to " + policy.DialOf(dialed).String()
	}
	return "(" + what + map[string]string{
		policy.SentByServer: ", server sent first", policy.SentByClient: ", client sent first", policy.SentByClientShort: ", client sent a short message first",
	}[dialed.SentFirst] + ")"
}

// resolveService returns a service's name as namespace/name. It returns an empty name unchanged.
func (a runner) resolveService(name string, list resolve.NameLister) (string, error) {
	if name == "" || strings.Contains(name, "/") {
		return name, nil
	}
	namespace, err := resolve.ServiceNamespace(a.App, name, list)
	return namespace + "/" + name, err
}
