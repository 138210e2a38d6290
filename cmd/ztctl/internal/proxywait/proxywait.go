// Package proxywait waits until the proxies have confirmed a change that a ztctl command committed, and prints the
// change's receipt.
package proxywait

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/instanceblock"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// Options are the flags of commands that wait for the proxies after a commit.
type Options struct {
	Skip    bool
	Timeout time.Duration
}

// Flags adds --no-wait and --timeout to a command.
func (w *Options) Flags(cmd *cobra.Command) {
	cmd.Flags().BoolVar(&w.Skip, "no-wait", false, "do not wait for the proxies to confirm the change")
	cmd.Flags().DurationVar(&w.Timeout, "timeout", 30*time.Second, "how long to wait for the proxies to confirm the change")
}

// CommitResponse is the response to an RPC that creates a revision, or to a dry run of such an RPC.
type CommitResponse interface {
	proto.Message
	GetRevision() uint64
	GetAffected() []*ztv1.InstanceRef
}

// affectedText describes how many proxies a commit affects, for example "1 proxy is affected".
func affectedText(resp CommitResponse) string {
	return phrase.Count(len(resp.GetAffected()), "proxy is affected", "proxies are affected")
}

// PrintDryRun prints the final line of a dry run's output.
func PrintDryRun(a *app.App, resp CommitResponse) error {
	_, err := fmt.Fprintf(a.Out, "%s; nothing was committed (--dry-run)\n", affectedText(resp))
	return err
}

// Await waits until the affected proxies have confirmed a committed revision, and prints the result.
// In JSON and YAML output, the result is an object with two keys. The key named after the command holds the
// RPC response, and the "receipt" key holds the proxies' confirmations. If the user chose not to wait, JSON
// and YAML output contains only the RPC response.
func Await(ctx context.Context, a *app.App, c *client.Client, w Options, command string, resp CommitResponse) error {
	revision := fmt.Sprintf("revision %d", resp.GetRevision())
	if w.Skip {
		return a.Print(resp, func() error {
			_, err := fmt.Fprintf(a.Out, "%s committed; %s\n", revision, affectedText(resp))
			return err
		})
	}
	receipt, err := AwaitReceipt(ctx, a, c, &ztv1.WatchReceiptRequest{Revision: resp.GetRevision()}, w.Timeout)
	if a.Settings.Output != "table" {
		if perr := printCommit(a, command, resp, receipt); perr != nil {
			return perr
		}
	} else if perr := PrintReceipt(a, receipt); perr != nil {
		return perr
	}
	switch {
	case err != nil:
		return app.WithExitCode(app.ExitUnconfirmed, fmt.Errorf("%s is committed, but its receipt cannot be read: %w", revision, a.ExplainError(err)))
	case !receipt.GetComplete():
		return UnconfirmedError(revision, receipt)
	case a.Settings.Output == "table":
		fmt.Fprintf(a.Out, "%s is confirmed %s\n", revision, confirmedText(receipt))
	}
	return nil
}

// confirmedText describes which proxies have confirmed a complete receipt.
func confirmedText(r *ztv1.WatchReceiptResponse) string {
	if slices.ContainsFunc(r.Proxies, (*ztv1.ProxyReceipt).GetOptional) {
		return "by all required proxies, but not by all optional proxies (" + CountsText(r.Counts) + ")"
	}
	return "by " + CountsText(r.Counts)
}

// printCommit prints a response and its receipt as a single JSON or YAML object.
func printCommit(a *app.App, command string, resp CommitResponse, receipt *ztv1.WatchReceiptResponse) error {
	response, err := app.ToJSON(resp)
	confirmed, err2 := app.ToJSON(receipt)
	if err := errors.Join(err, err2); err != nil {
		return err
	}
	return a.PrintJSON(fmt.Appendf(nil, "{%q: %s, \"receipt\": %s}", command, response, confirmed))
}

// AwaitReceipt watches a revision's receipt, which shows the proxies that have confirmed the revision. It
// stops when the receipt is final or the timeout expires, and returns the last receipt, or nil if none
// arrived. If a server stops responding, AwaitReceipt switches to another server. It returns an error only if
// switching servers would not help, for example if permission is denied.
func AwaitReceipt(ctx context.Context, a *app.App, c *client.Client, req *ztv1.WatchReceiptRequest, timeout time.Duration) (*ztv1.WatchReceiptResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	progress := &receiptProgress{app: a}
	defer progress.clear()
	var last *ztv1.WatchReceiptResponse
	onReceipt := func(r *ztv1.WatchReceiptResponse) {
		last = r
		progress.show(r)
	}
	for {
		final, err := watchReceipt(ctx, c, req, onReceipt)
		if final || ctx.Err() != nil {
			return last, nil
		}
		switch status.Code(err) {
		case codes.Unauthenticated, codes.PermissionDenied, codes.Unimplemented:
			return last, err
		case codes.InvalidArgument, codes.OutOfRange:
			if req.Change == nil { // otherwise, a server of an earlier release has looked for revision 0
				return last, err
			}
		}
		c.PreferNextServer()
		if wait.Sleep(ctx, 200*time.Millisecond) != nil {
			return last, nil
		}
	}
}

// NackSettleTime is how long ztctl keeps watching a revision's receipt (the proxies' confirmations) after
// every proxy has responded and at least one has sent a NACK. The timer restarts whenever the receipt
// changes. ztctl does not fail on the first NACK, because an early NACK may refer to the previous
// configuration rather than to this revision.
const NackSettleTime = 2 * time.Second

// watchReceipt reads one stream of updates to a revision's receipt (the proxies' confirmations), and reports
// whether the last update is final. The receipt is final in either of these cases:
//   - Every proxy has confirmed the revision.
//   - Every proxy has responded, at least one sent a NACK, and nothing has changed for NackSettleTime.
func watchReceipt(ctx context.Context, c *client.Client, req *ztv1.WatchReceiptRequest, onReceipt func(*ztv1.WatchReceiptResponse)) (final bool, err error) {
	stream, stop := context.WithCancel(ctx)
	defer stop()
	receipts, err := c.WatchReceipt(stream, req)
	if err != nil {
		return false, err
	}
	settled := time.AfterFunc(NackSettleTime, stop)
	settled.Stop() // the timer stays stopped until every proxy has responded
	defer settled.Stop()
	for previous := (*ztv1.WatchReceiptResponse)(nil); ; {
		r, err := receipts.Recv()
		if err != nil {
			return stream.Err() != nil && ctx.Err() == nil, err
		}
		if r.Index != req.Change.GetIndex() {
			return false, errors.New("the server has receipts only for revisions")
		}
		onReceipt(r)
		if r.Complete {
			return true, nil
		}
		if proto.Equal(previous, r) {
			continue
		}
		previous = r
		if settled.Stop(); allAnswered(r) {
			settled.Reset(NackSettleTime)
		}
	}
}

// allAnswered reports whether every proxy has sent an ACK or NACK, and at least one required proxy has sent a
// NACK. A blocked instance need not answer.
func allAnswered(r *ztv1.WatchReceiptResponse) bool {
	silent := r.GetCounts().GetUnconfirmed() + r.GetCounts().GetSent()
	for _, p := range r.Proxies {
		if p.Blocked && (p.State == "unconfirmed" || p.State == "sent") {
			silent--
		}
	}
	return len(r.Unreachable) == 0 && hasRequiredNack(r) && silent == 0
}

// hasRequiredNack reports whether a proxy that is not optional has rejected the revision. A receipt lists such
// proxies first.
func hasRequiredNack(r *ztv1.WatchReceiptResponse) bool {
	if r.GetCounts().GetNacked() == 0 {
		return false
	}
	return len(r.Proxies) == 0 || slices.ContainsFunc(r.Proxies, func(p *ztv1.ProxyReceipt) bool { return p.State == "nacked" && !p.Optional })
}

// lacksDocuments reports whether the servers withhold documents from a required proxy.
func lacksDocuments(p *ztv1.ProxyReceipt) bool {
	return !p.Optional && slices.ContainsFunc(p.Nacks, func(n *ztv1.Nack) bool { return n.TypeUrl == xds.WithheldType })
}

// widerBlocks returns the workloads that must be blocked as a whole, because a Block on one of their instances does not hold.
func widerBlocks(r *ztv1.WatchReceiptResponse) (workloads []string) {
	for _, p := range r.Proxies {
		for _, n := range p.Nacks {
			if n.TypeUrl == instanceblock.NackType && !slices.Contains(workloads, n.Resource) {
				workloads = append(workloads, n.Resource)
			}
		}
	}
	return workloads
}

// CountsText summarizes the rollout progress, for example "3 affected proxies: 2 enforced, 1 ACKed".
func CountsText(c *ztv1.ReceiptCounts) string {
	text := phrase.Count(int(c.GetAffected()), "affected proxy", "affected proxies")
	if c.GetAffected() > 0 {
		text += ": " + StatesText(c)
	}
	return text
}

// StatesText lists the number of proxies in each state, for example "2 enforced, 1 ACKed".
func StatesText(c *ztv1.ReceiptCounts) string {
	var out []string
	for _, s := range []struct {
		n    uint32
		name string
	}{{c.GetEnforced(), "enforced"}, {c.GetAcked(), "ACKed"}, {c.GetSent(), "sent"}, {c.GetNacked(), "refused"}, {c.GetUnconfirmed(), "unconfirmed"}} {
		if s.n > 0 {
			out = append(out, fmt.Sprintf("%d %s", s.n, s.name))
		}
	}
	return strings.Join(out, ", ")
}

// UnconfirmedError returns the error for a revision that some proxies have not confirmed. The r parameter is
// the last receipt (confirmation status) that a server sent, or nil if no server sent one.
func UnconfirmedError(revision string, r *ztv1.WatchReceiptResponse) error {
	if r == nil {
		err := fmt.Errorf("%s is committed, but no server reported which proxies have it", revision)
		return app.WithExitCode(app.ExitUnconfirmed, cli.WithHint(err, "run \"ztctl status\" to check the proxies"))
	}
	if wider := widerBlocks(r); wider != nil {
		err := fmt.Errorf("%s is committed, but its Block does not hold everywhere", revision)
		return app.WithExitCode(app.ExitUnconfirmed, cli.WithHint(err,
			"the receipt gives the reasons; to stop the instance for certain, also stop its siblings with \"ztctl block %s --reason TEXT\"", strings.Join(wider, " ")))
	}
	hint := "the remaining proxies will apply the revision as soon as they can"
	switch c := r.GetCounts(); {
	case slices.ContainsFunc(r.Proxies, lacksDocuments):
		hint = "a proxy has the revision, except for documents that would need too much memory; run \"ztctl status\" for details"
	case hasRequiredNack(r):
		hint = "a proxy rejected the new configuration and is still using its previous configuration; run \"ztctl status\" for details"
	case c.GetUnconfirmed()+c.GetSent() == 0:
		hint = "all proxies have ACKed the revision, but some are not enforcing it yet"
	case slices.ContainsFunc(r.Proxies, func(p *ztv1.ProxyReceipt) bool { return !p.Optional && len(p.Differs) > 0 }):
		hint = "the receipt names the resources that are not in effect yet; if they stay the same, check the log of that proxy"
	case c.GetSent() == 0 && len(r.Unreachable) == 0:
		hint = "disconnected instances will receive the revision when they reconnect, and callers stop using them if it removes access; " +
			"use \"ztctl deregister\" to remove an instance that is permanently gone"
	}
	if r.Revision == 0 {
		hint = "these proxies keep their previous configuration until they reconnect or catch up; " +
			"use \"ztctl deregister\" to remove an instance that is permanently gone"
	} else if !hasRequiredNack(r) {
		hint += fmt.Sprintf("; to wait again, run \"ztctl receipt %d --wait\"", r.Revision)
	}
	err := fmt.Errorf("%s is committed, but not all proxies have confirmed it (%s)", revision, CountsText(r.GetCounts()))
	return app.WithExitCode(app.ExitUnconfirmed, cli.WithHint(err, "%s", hint))
}

// receiptProgress is a line on stderr that is redrawn as proxies confirm a revision. It
// appears only on terminals. If the revision's Blocks are in effect well before the rest, a note says so everywhere.
type receiptProgress struct {
	app *app.App

	mu     sync.Mutex                 // guards the fields below
	last   *ztv1.WatchReceiptResponse // nil after clear
	drawn  bool
	blocks *time.Timer // calls noteBlocks; nil until all callees enforce the Blocks
}

// blocksNoteDelay keeps the note about Blocks out of the output of an ordinary rollout, which completes sooner.
const blocksNoteDelay = time.Second

func (p *receiptProgress) show(r *ztv1.WatchReceiptResponse) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if b := r.Blocks; p.blocks == nil && b != nil && b.Denying == b.Callees && awaitsMoreThanBlocks(r) {
		p.blocks = time.AfterFunc(blocksNoteDelay, p.noteBlocks)
	}
	p.last = r
	p.draw()
}

func (p *receiptProgress) noteBlocks() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if awaitsMoreThanBlocks(p.last) {
		p.erase()
		p.app.Note("%s; waiting for the rest of revision %d", blocksText(p.last.Blocks), p.last.Revision)
		p.draw()
	}
}

func (p *receiptProgress) draw() {
	if !p.app.Progress {
		return
	}
	awaited := "the proxies"
	if p.last.Revision != 0 {
		awaited = fmt.Sprintf("revision %d", p.last.Revision)
	}
	fmt.Fprintf(p.app.Err, app.ClearLine+"waiting for %s: %s", awaited, CountsText(p.last.Counts))
	p.drawn = true
}

func (p *receiptProgress) erase() {
	if p.drawn {
		fmt.Fprint(p.app.Err, app.ClearLine)
	}
}

func (p *receiptProgress) clear() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.blocks != nil {
		p.blocks.Stop()
	}
	p.last = nil
	p.erase()
}

// awaitsMoreThanBlocks reports whether the rollout of a revision's Blocks is ahead of the rest. The receipt may be nil.
func awaitsMoreThanBlocks(r *ztv1.WatchReceiptResponse) bool {
	b, c := r.GetBlocks(), r.GetCounts()
	return b != nil && !r.Complete && (b.Denying == b.Callees || b.Denying > c.GetAcked()+c.GetEnforced())
}

// blocksText summarizes the progress of a revision's Blocks.
func blocksText(b *ztv1.BlockReceipt) string {
	return fmt.Sprintf("the blocked calls are already denied by %d of %s", b.Denying, phrase.Count(int(b.Callees), "callee proxy", "callee proxies"))
}

// PrintReceipt prints a receipt as a table. Times are relative to the commit.
func PrintReceipt(a *app.App, r *ztv1.WatchReceiptResponse) error {
	if len(r.GetProxies()) == 0 {
		printOpenStreams(a, r)
		return nil
	}
	sinceCommit := func(t *timestamppb.Timestamp) string {
		if t == nil {
			return ""
		}
		return "+" + t.AsTime().Sub(r.Committed.AsTime()).Round(time.Millisecond).String()
	}
	var rows [][]string
	for _, p := range r.Proxies {
		var why []string
		if p.Blocked {
			why = append(why, "the blocked instance")
		}
		if p.Optional {
			why = append(why, "optional")
		}
		if p.DeniesBlocked && p.State != "acked" && p.State != "enforced" {
			why = append(why, "already denies the blocked calls")
		}
		for _, n := range p.Nacks {
			why = append(why, NackText(n))
		}
		if len(p.Differs) > 0 {
			why = append(why, "not in effect yet: "+strings.Join(p.Differs, ", "))
		}
		rows = append(rows, []string{
			p.Workload, p.Instance, p.State, sinceCommit(p.SentAt), sinceCommit(p.AckedAt), sinceCommit(p.EnforcedAt), strings.Join(why, "; "),
		})
	}
	if err := a.PrintTable("WORKLOAD INSTANCE STATE SENT ACKED ENFORCED WHY", rows); err != nil {
		return err
	}
	for _, p := range r.Proxies {
		for _, c := range p.Cuts {
			fmt.Fprintf(a.Out, "%s %s terminated %s from %s to port %s; the last connection ended %s after the commit\n", p.Workload, p.Instance,
				phrase.Count(int(c.Connections), "open connection", "open connections"), app.Printable(c.Caller), c.Port,
				strings.TrimPrefix(sinceCommit(c.LastAt), "+"))
		}
	}
	if awaitsMoreThanBlocks(r) {
		fmt.Fprintf(a.Out, "%s; other effects, such as those on egress rules and credentials, are not confirmed yet\n", blocksText(r.Blocks))
	}
	if r.Closed > 0 {
		fmt.Fprintf(a.Out, "%s lost access; proxies that confirmed the revision will close the affected connections by %s\n",
			phrase.Count(int(r.Closed), "caller-port pair", "caller-port pairs"), r.NoneOpenAfter.AsTime().Format(time.RFC3339))
	}
	printOpenStreams(a, r)
	if slices.ContainsFunc(r.Proxies, func(p *ztv1.ProxyReceipt) bool { return p.Optional && p.Blocked }) {
		a.Note("a blocked instance has not confirmed the revision, so it may still call external services directly " +
			"and accept callers without TLS; isolate its machine in your firewall")
	}
	switch {
	case !r.Complete || !slices.ContainsFunc(r.Proxies, func(p *ztv1.ProxyReceipt) bool { return p.Optional && !p.Blocked }):
	case r.Revision == 0:
		a.Note("the optional proxies have not confirmed the change yet, so they may still use the instance's address")
	default:
		a.Note("the optional proxies belong to other namespaces and are not enforcing the revision yet; " +
			"until they do, their workloads may still accept a caller that the revision blocks or removes")
	}
	if r.Omitted > 0 && r.Revision == 0 {
		a.Note("%d more proxies are counted but not listed", r.Omitted)
	} else if r.Omitted > 0 {
		a.Note("%d more proxies are counted but not listed; run \"ztctl receipt %d --all\" to list them", r.Omitted, r.Revision)
	}
	for _, s := range r.Unreachable {
		a.Note("server %s did not respond, so the proxies connected to that server count as unconfirmed", app.Printable(s))
	}
	return nil
}

// NackText formats a NACK as the rejected resource followed by Envoy's error message.
func NackText(n *ztv1.Nack) string {
	if n.TypeUrl == instanceblock.NackType {
		return "the Block does not hold: " + n.Message
	}
	kind := n.TypeUrl[strings.LastIndexByte(n.TypeUrl, '.')+1:]
	return strings.TrimSpace(kind+" "+n.Resource) + ": " + n.Message
}
