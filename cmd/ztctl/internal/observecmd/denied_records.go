package observecmd

import (
	"cmp"
	"context"
	"errors"
	"net"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/clusterread"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/resolve"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/shell"
	"github.com/ztmesh/ztmesh/controlplane/records"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The servers' list of denials has no decision IDs, so "ztctl denied" takes them from the decision records. It therefore
// prints only IDs that "ztctl explain" can find. The list works even if the records do not, so a failure to read the records is
// only a note.

const (
	// maxLinked is the number of denials whose records are looked up, apart from as many routine ones. The servers give hints
	// for as many.
	maxLinked = 100
	// linkTimeout limits the lookup, because a server waits for minutes if another server does not send its records.
	linkTimeout = 5 * time.Second
)

// denialRecords holds the decision record of each denial's latest request.
type denialRecords map[*ztv1.Denial]*ztv1.DecisionRecord

// findRecords looks up the records of the first denials in a list that req has selected. It ignores the records after
// the given time, unless that is zero.
func (a runner) findRecords(ctx context.Context, c *client.Client, req *ztv1.ListDeniedRequest, denied []*ztv1.Denial, until time.Time) denialRecords {
	type request struct{ caller, method, path, why string }
	key := func(caller, method, path, why string) request {
		return request{caller, method, path[:min(len(path), 200)], why} // the two sources truncate paths differently
	}
	found, wanted := denialRecords{}, map[request][]*ztv1.Denial{}
	linked := map[bool]int{}
	denied = slices.DeleteFunc(slices.Clone(denied), func(d *ztv1.Denial) bool {
		linked[reason.Routine(d.Reason)]++
		return linked[reason.Routine(d.Reason)] > maxLinked
	})
	if len(denied) == 0 {
		return found
	}
	for _, d := range denied {
		k := key(d.Caller, d.Method, d.LastPath, d.Reason)
		wanted[k] = append(wanted[k], d)
	}
	ctx, cancel := context.WithTimeout(ctx, min(linkTimeout, a.Settings.RequestTimeout))
	defer cancel()
	query := &ztv1.ListDecisionsRequest{
		Namespace: req.Namespace, Service: req.Service, Caller: req.Caller, Verdict: ztv1.Verdict_VERDICT_DENIED,
		Since: timestamppb.New(denied[len(denied)-1].Last.AsTime().Add(-followOverlap)),
	}
	_, err := a.Reader(c).Decisions(ctx, query, func(r *ztv1.DecisionRecord) error {
		for _, d := range wanted[key(cmp.Or(r.Caller, r.Source), r.Method, r.Path, r.Reason)] {
			newer := found[d] == nil || r.Last.AsTime().After(found[d].Last.AsTime())
			if newer && (until.IsZero() || !r.First.AsTime().After(until)) && (len(r.Ids) > 0 || r.Tcp) && sameDetail(d, r) &&
				sameDestination(d, r) && (len(d.People) != 1 || r.Subject == "" || r.Subject == d.People[0].Subject) {
				found[d] = r
			}
		}
		return nil
	})
	if err != nil && !errors.Is(ctx.Err(), context.Canceled) {
		a.noteMissingIDs(status.Convert(err).Message())
	}
	return found
}

func (a runner) noteMissingIDs(cause string) {
	a.Note("decision IDs are missing, because the decision records were not read (%s); run \"ztctl decisions --verdict deny\" to list them", app.Printable(cause))
}

// sameDetail allows for the details that only the list has.
func sameDetail(d *ztv1.Denial, r *ztv1.DecisionRecord) bool {
	return d.Detail == reason.ListedDetail(r.Detail, r.Upgrade) ||
		r.Detail == "" && strings.HasPrefix(d.Detail, reason.DialedPrefix)
}

// noteForgotten prints a note if a server has lost its list of denials during the requested period.
func (a runner) noteForgotten(ctx context.Context, c *client.Client, req *ztv1.ListDeniedRequest) {
	const unusedID = "0-00000000-0000-0000-0000-000000000000" // selects no record, so the servers read no files
	ctx, cancel := context.WithTimeout(ctx, min(linkTimeout, a.Settings.RequestTimeout))
	defer cancel()
	query := &ztv1.ListDecisionsRequest{Since: req.Since, Id: unusedID}
	coverage, _ := a.Reader(c).Decisions(ctx, query, func(*ztv1.DecisionRecord) error { return nil })
	for _, g := range slices.Backward(coverage.GetGaps()) {
		if g.Cause == records.CauseRestart || g.Cause == records.CauseRemoved {
			a.Note("earlier denials may be missing, because server %s restarted or left the cluster %s ago; "+
				"run \"ztctl decisions --verdict deny\" to list the stored records", app.Printable(g.Server), a.Age(g.Until))
			return
		}
	}
}

func sameDestination(d *ztv1.Denial, r *ztv1.DecisionRecord) bool {
	if d.Service != "" && r.Service != "" || d.Host == "" {
		return d.Service == r.Service && d.Port == r.Port
	}
	name := func(authority string) string {
		if host, _, err := net.SplitHostPort(authority); err == nil {
			return host
		}
		return strings.Trim(authority, "[]")
	}
	return strings.EqualFold(name(d.Host), name(r.Host)) && d.Dialed.GetPort() == r.Dialed.GetPort()
}

// id returns the decision ID of one of a denial's latest requests, or "".
func (all denialRecords) id(d *ztv1.Denial) string { return clusterread.DecisionID(all[d]) }

// nextCommand returns the command that explains a denial, or "". A TCP connection has no decision ID, but "ztctl why" can
// trace it.
func (a runner) nextCommand(d *ztv1.Denial, all denialRecords, trustDomain string) string {
	if id := all.id(d); id != "" {
		return a.ForSameCluster("ztctl", "explain", shell.Quote(id))
	}
	if all[d].GetTcp() && d.Service != "" && d.Dialed == nil && resolve.IsSPIFFEID(d.Caller) && !reason.OutsidePolicy(d.Reason) {
		return a.ForSameCluster("ztctl", "why", shell.Quote(resolve.WorkloadName(trustDomain, d.Caller)), shell.Quote("TCP "+d.Service+":"+d.Port))
	}
	return ""
}
