package console

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/rogpeppe/go-internal/diff"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/console/consolev1"
	"github.com/ztmesh/ztmesh/controlplane/plan"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	maxListed = 200 // limits each list in a change
	// changeAge is how long a revision and its analysis are reused. They never change, but the page polls the rollout.
	changeAge = 10 * time.Minute
	// rolloutTimeout limits the wait for a revision's receipt.
	rolloutTimeout = 10 * time.Second
)

// GetChange implements ConsoleService.GetChange.
func (v *views) GetChange(ctx context.Context, req *consolev1.GetChangeRequest) (*consolev1.GetChangeResponse, error) {
	s, err := v.state(ctx)
	if err != nil {
		return nil, err
	}
	r, err := cached(ctx, v, fmt.Sprint("revision ", req.Revision), changeAge, func(ctx context.Context) (*ztv1.Revision, error) {
		page, err := v.api.ListRevisions(ctx, &ztv1.ListRevisionsRequest{Before: req.Revision + 1, PageSize: 1})
		if err != nil {
			return nil, err
		}
		if len(page.Revisions) == 0 || page.Revisions[0].Revision != req.Revision {
			return nil, notFound("the cluster keeps the last 1,000 revisions", "revision %d is not in the history", req.Revision)
		}
		return page.Revisions[0], nil
	})
	if err != nil {
		return nil, err
	}
	resp := &consolev1.GetChangeResponse{
		Revision: r.Revision, When: r.When, Who: r.Who, Message: r.Message, Staleness: s.staleness,
		OmittedDocuments: uint32(max(len(r.Changes)-maxListed, 0)),
	}
	for _, c := range r.Changes[:min(len(r.Changes), maxListed)] {
		resp.Documents = append(resp.Documents, &consolev1.DocumentDiff{
			Action: c.Action, Kind: c.Kind, Namespace: c.Namespace, Name: c.Name, Lines: diffLines(c.Before, c.After),
		})
	}
	effect, err := cached(ctx, v, fmt.Sprint("effect ", req.Revision), changeAge, func(ctx context.Context) (*plan.Plan, error) {
		return v.effectOf(ctx, s, r)
	})
	if err != nil {
		resp.Notes = append(resp.Notes, fmt.Sprintf("The effect on access is not available: %s.", failureOf(err).message))
	} else {
		resp.Gained, resp.Lost = accessChanges(effect.Allowed), accessChanges(effect.Denied)
		asIs := func(text string) string { return text }
		others := slices.Concat(effect.RerouteLines(asIs), effect.ServiceRouteLines(asIs), effect.CredentialLines(asIs))
		resp.Notes = append(resp.Notes, others[:min(len(others), maxListed)]...)
		if n := len(effect.Allowed) + len(effect.Denied) - len(resp.Gained) - len(resp.Lost); n > 0 {
			resp.Notes = append(resp.Notes, fmt.Sprintf("The lists omit %d more changes to access.", n))
		}
	}
	// The history skips the revisions that changed no document, so the previous revision must be looked up.
	earlier, err := v.api.ListRevisions(ctx, &ztv1.ListRevisionsRequest{Before: r.Revision, PageSize: 1, Detail: ztv1.Detail_DETAIL_NAMES})
	if err == nil && len(earlier.Revisions) > 0 {
		resp.Undo = v.undo(r, earlier.Revisions[0].Revision)
	}
	if resp.Rollout, err = v.rollout(ctx, r.Revision); err != nil {
		resp.Notes = append(resp.Notes, fmt.Sprintf("The rollout is not available: %s.", failureOf(err).message))
	}
	return resp, nil
}

// rollout returns the current receipt of a revision.
func (v *views) rollout(ctx context.Context, revision uint64) (*ztv1.WatchReceiptResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, rolloutTimeout)
	defer cancel()
	stream, err := v.api.WatchReceipt(ctx, &ztv1.WatchReceiptRequest{Revision: revision})
	if err != nil {
		return nil, err
	}
	return stream.Recv()
}

// effectOf returns the access that a revision allowed and denied at the time of its commit.
func (v *views) effectOf(ctx context.Context, s state, r *ztv1.Revision) (*plan.Plan, error) {
	after, err := v.specAt(ctx, s, r.Revision)
	if err != nil {
		return nil, err
	}
	before := maps.Clone(after)
	if err := revert(before, r); err != nil {
		return nil, err
	}
	// A plan keeps the Blocks from "ztctl block", so it cannot describe their removal. A revision that only
	// removes documents is therefore planned in reverse.
	reverse := !slices.ContainsFunc(r.Changes, func(c *ztv1.Change) bool { return c.Action != "remove" })
	if reverse {
		before, after = after, before
	}
	change := plan.Change{TrustDomain: s.index.TrustDomain(), DefaultRouting: s.index.DefaultRouting(), Now: r.When.AsTime(), Emptied: namespacesOf(r)}
	change.Stored = slices.Collect(maps.Values(before))
	for key, d := range after {
		if slices.Contains(change.Emptied, key.Namespace) {
			change.Written = append(change.Written, d)
		}
	}
	p, err := plan.Make(change, ctx.Err)
	if err == nil && reverse {
		p.Allowed, p.Denied = p.Denied, p.Allowed
		for i, r := range p.Rerouted {
			p.Rerouted[i].Before, p.Rerouted[i].After = r.After, r.Before
		}
		for i, c := range p.ServiceRoutes {
			p.ServiceRoutes[i] = c.Reversed()
		}
		for i, c := range p.Credentials {
			p.Credentials[i] = plan.CredentialChange{Credential: c.Credential, Gained: c.Lost, Lost: c.Gained}
		}
	}
	return p, err
}

// specAt returns the spec at an earlier revision, by reverting the later revisions.
func (v *views) specAt(ctx context.Context, s state, revision uint64) (map[spec.Key]*spec.Document, error) {
	if revision > s.revision {
		return nil, fmt.Errorf("the server has not applied revision %d yet", revision)
	}
	docs := maps.Clone(s.byKey)
	for next := s.specRevision; next > revision; {
		page, err := v.api.ListRevisions(ctx, &ztv1.ListRevisionsRequest{Before: next + 1, PageSize: uint32(min(next-revision, 20))})
		if err != nil {
			return nil, err
		}
		if len(page.Revisions) == 0 {
			return nil, fmt.Errorf("revision %d is no longer in the history", next)
		}
		for _, later := range page.Revisions {
			if next = later.Revision - 1; later.Revision <= revision {
				break
			}
			if err := revert(docs, later); err != nil {
				return nil, err
			}
		}
	}
	return docs, nil
}

// revert changes the documents to their state before a revision.
func revert(docs map[spec.Key]*spec.Document, r *ztv1.Revision) error {
	for _, c := range r.Changes {
		key := spec.Key{Kind: c.Kind, Namespace: c.Namespace, Name: c.Name}
		if delete(docs, key); c.Before == "" {
			continue
		}
		parsed, _ := spec.Parse([]spec.File{{Content: []byte(c.Before)}})
		if len(parsed) != 1 {
			return fmt.Errorf("this version of ztctl cannot read %s as it was before revision %d", key, r.Revision)
		}
		docs[key] = parsed[0]
	}
	return nil
}

func namespacesOf(r *ztv1.Revision) (namespaces []string) {
	for _, c := range r.Changes {
		namespaces = append(namespaces, c.Namespace)
	}
	slices.Sort(namespaces)
	return slices.Compact(namespaces)
}

func accessChanges(sets []plan.Requests) (out []*consolev1.AccessChange) {
	for _, r := range sets[:min(len(sets), maxListed)] {
		conditions := r.Words.Conditions
		if r.Public != nil && r.Service == "" { // the gateway responds itself
			r.Service = r.Public.Gateway
		} else if r.Public != nil && r.Public.Partial {
			conditions = append(slices.Clip(conditions), "only at some of the route's backends")
		} else if r.Moved != nil && r.Moved.Partial {
			conditions = append(slices.Clip(conditions), "only at some of the service's workloads")
		}
		out = append(out, &consolev1.AccessChange{
			Callers: r.Words.Callers, Service: r.Service, Port: r.Port, Requests: r.Words.Requests,
			Conditions: conditions, Exceptions: r.Words.Exceptions, By: r.By,
		})
	}
	return out
}

// undo returns the fix that reverts a revision, or nil if there is none.
func (v *views) undo(r *ztv1.Revision, previous uint64) *consolev1.Fix {
	if len(r.Changes) == 0 {
		return nil
	}
	// A rollback does not affect the Blocks from "ztctl block".
	if c := r.Changes[0]; len(r.Changes) == 1 && c.Kind == spec.KindBlock && strings.Contains(c.Before+c.After, spec.OperatorAnnotation) {
		if c.Action != "add" {
			return nil
		}
		return &consolev1.Fix{Action: "Lift the Block.", Command: v.command("unblock", c.Namespace+"/"+c.Name)}
	}
	return &consolev1.Fix{
		Action: "Restore the changed namespaces to the previous revision. The rollback also reverts all later changes to those " +
			"namespaces, so review it with --dry-run first.",
		Command: v.command("rollback", strconv.FormatUint(previous, 10), "--namespaces", strings.Join(namespacesOf(r), ",")),
	}
}

// diffLines compares two versions of a document. Unlike a unified diff, the result has all unchanged lines.
func diffLines(before, after string) (lines []*consolev1.DiffLine) {
	old, next := slices.Collect(strings.Lines(before)), 0 // next is the first line of old that has not been added
	add := func(op, line string) {
		lines = append(lines, &consolev1.DiffLine{Op: op, Text: strings.TrimSuffix(line, "\n")})
	}
	unchangedUntil := func(end int) {
		for ; next < end; next++ {
			add(" ", old[next])
		}
	}
	unified := string(diff.Diff("before", []byte(before), "after", []byte(after)))
	for line := range strings.Lines(unified[strings.Index(unified, "\n@@")+1:]) {
		switch op := line[:1]; op {
		case "@":
			var start int
			_, _ = fmt.Sscanf(line, "@@ -%d", &start) // every hunk header has this form
			unchangedUntil(start - 1)
		case "+":
			add(op, line[1:])
		case " ", "-":
			add(op, line[1:])
			next++
		}
	}
	unchangedUntil(len(old))
	return lines
}
