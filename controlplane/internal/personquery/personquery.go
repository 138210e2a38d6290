// Package personquery implements AdminService.GetPerson. It finds a person in the sessions and the records of all servers,
// and chooses the login whose claims describe them.
//
// Invariants:
//
//   - Claims leave this package only through Query.disclose. An editor therefore receives only the values that the
//     committed grants of the editor's namespaces name, and nothing that a client evaluates can reveal other values.
//   - An editor gets the same response for a person who has nothing to do with the editor's namespaces as for a person
//     who does not exist.
//   - A query writes nothing, and its time and memory are limited.
package personquery

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/internal/logins"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/people"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	// queryTimeout limits all reads of a query, and scanTimeout each read of records. After a server has failed to
	// respond, shortTimeout applies to each read instead.
	queryTimeout = 20 * time.Second
	scanTimeout  = 8 * time.Second
	shortTimeout = 1500 * time.Millisecond
	maxAccess    = 2000
)

// ReadRecords calls a function with the matching records of all servers.
type ReadRecords func(context.Context, *ztv1.ListDecisionsRequest, func([]*ztv1.DecisionRecord) error) (*ztv1.DecisionCoverage, error)

// Query holds the input and the state of one call. It is not safe for concurrent use.
type Query struct {
	Index     *policy.Index
	Providers []string
	Now       time.Time
	// Restricted is true for an editor, whose role covers Namespaces.
	Restricted bool
	Namespaces []string
	// Requests has the access requests that the admin may read.
	Requests []*ztv1.AccessRequest
	// Sessions and Records read from all servers, and ignore the admin's role.
	Sessions func(ctx context.Context, provider, name string) ([]logins.SessionClaims, []string)
	Records  ReadRecords
	// Shows reports whether the admin may read a record.
	Shows func(*ztv1.DecisionRecord) bool

	scopes      map[[2]string]*policy.ClaimScope
	unreachable map[string]bool
	warnings    []string
	newestLogin map[people.ID]time.Time // among the records that the search has read
}

// Run returns the response without its revision. It fails only if ctx is done.
func (q *Query) Run(ctx context.Context, req *ztv1.GetPersonRequest) (*ztv1.GetPersonResponse, error) {
	q.scopes, q.unreachable, q.newestLogin = map[[2]string]*policy.ClaimScope{}, map[string]bool{}, map[people.ID]time.Time{}
	reads, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	resp := &ztv1.GetPersonResponse{}
	id := people.ID{Provider: req.Provider, Subject: req.Name}
	denials := q.deniedLogins(reads, id, req.DecisionIds)
	if len(denials) > 0 {
		resp.Person = &ztv1.PersonName{Provider: id.Provider, Subject: id.Subject, Match: people.Subject.String()}
	} else {
		q.find(reads, req, resp)
	}
	var latest *ztv1.PersonClaims
	onlyBearer := len(denials) > 0 && !slices.ContainsFunc(denials, func(d denial) bool { return !d.bearer })
	if resp.Person.GetMatch() != "" && (req.Access || !onlyBearer) {
		latest = q.latestClaims(reads, resp.Person)
		resp.Claims = q.disclose(people.IDOf(resp.Person), latest)
	}
	for _, d := range denials {
		resp.Denials = append(resp.Denials, q.describe(id, d, latest))
	}
	if req.Access && resp.Person != nil {
		if err := q.listAccess(ctx, req, resp); err != nil {
			return nil, err
		}
	}
	if len(q.unreachable) > 0 {
		q.warn("the answer may be incomplete or out of date, because the logins and records of these servers could not be read: %s",
			strings.Join(slices.Sorted(maps.Keys(q.unreachable)), ", "))
	}
	resp.Warnings = q.warnings
	return resp, ctx.Err()
}

func (q *Query) warn(format string, args ...any) {
	if text := fmt.Sprintf(format, args...); !slices.Contains(q.warnings, text) {
		q.warnings = append(q.warnings, text)
	}
}

// owns reports whether the admin's role covers a namespace, which may be followed by "/NAME".
func (q *Query) owns(name string) bool {
	namespace, _, _ := strings.Cut(name, "/")
	return !q.Restricted || slices.Contains(q.Namespaces, namespace)
}

func (q *Query) scope(gateway, provider string) *policy.ClaimScope {
	key := [2]string{gateway, provider}
	if q.scopes[key] == nil {
		ref, _ := spec.ParseRef(gateway, "") // an invalid name has an empty scope
		q.scopes[key] = q.Index.ClaimScope(ref, provider, q.owns, q.Now)
	}
	return q.scopes[key]
}

// concerns reports whether the logins at a gateway matter to the admin.
func (q *Query) concerns(gateway, provider string) bool {
	return q.owns(gateway) || !q.scope(gateway, provider).Empty()
}

// reveals reports whether a login lets the admin know of its person.
func (q *Query) reveals(gateway string, id people.ID, claims []*ztv1.LoginClaim) bool {
	return q.owns(gateway) || q.scope(gateway, id.Provider).Selects(q.Index.PersonToken(id.Provider, id.Subject, &ztv1.PersonClaims{Claims: claims}))
}

// disclose returns the part of some claims that the admin may read. They may be nil.
func (q *Query) disclose(id people.ID, all *ztv1.PersonClaims) *ztv1.PersonClaims {
	if !q.Restricted || all == nil {
		return all
	}
	out := q.scope(all.Gateway, id.Provider).Limit(id.Subject, all)
	out.Gateway, out.Namespaces = all.Gateway, q.Namespaces
	if q.owns(all.Gateway) {
		out.Login, out.Confirmed, out.Session, out.Current = all.Login, all.Confirmed, all.Session, all.Current
	} else {
		out.Login, out.LoginHidden = timestamppb.New(all.Login.AsTime().Truncate(24*time.Hour)), true
	}
	return out
}

func (q *Query) sessions(ctx context.Context, id people.ID) []logins.SessionClaims {
	ctx, cancel := context.WithTimeout(ctx, q.timeout())
	defer cancel()
	found, unreachable := q.Sessions(ctx, id.Provider, id.Subject)
	for _, server := range unreachable {
		q.unreachable[server] = true
	}
	return found
}

func (q *Query) timeout() time.Duration {
	if len(q.unreachable) > 0 {
		return shortTimeout
	}
	return scanTimeout
}

// scan calls f with the matching records. If it cannot read all of them, it adds a warning.
func (q *Query) scan(ctx context.Context, req *ztv1.ListDecisionsRequest, f func(*ztv1.DecisionRecord)) {
	q.scanUntil(ctx, req, func(r *ztv1.DecisionRecord) bool {
		f(r)
		return false
	})
}

var errEnough = errors.New("no more records are needed")

// scanUntil is like scan, but stops soon after f has returned true.
func (q *Query) scanUntil(ctx context.Context, req *ztv1.ListDecisionsRequest, f func(*ztv1.DecisionRecord) bool) {
	ctx, cancel := context.WithTimeout(ctx, q.timeout())
	defer cancel()
	coverage, err := q.Records(ctx, req, func(records []*ztv1.DecisionRecord) error {
		for _, r := range records {
			if people.Selects(req, r) && req.People == (r.Person != nil) && f(r) { // an older server ignores the filters
				return errEnough
			}
		}
		return nil
	})
	if err != nil && !errors.Is(err, errEnough) {
		q.warn("the answer may be incomplete, because not all records could be read in time; check the servers with \"ztctl members list\"")
	}
	for _, server := range coverage.GetUnreachable() {
		q.unreachable[server] = true
	}
}

func (q *Query) listAccess(ctx context.Context, req *ztv1.GetPersonRequest, resp *ztv1.GetPersonResponse) error {
	id, at := people.IDOf(resp.Person), cmp.Or(req.At, timestamppb.New(q.Now)).AsTime()
	all, err := policy.WhatCanPerson(q.Index, q.Index.PersonToken(id.Provider, id.Subject, resp.Claims), at, ctx.Err)
	all = slices.DeleteFunc(all, func(a *ztv1.PersonAccess) bool { return !q.owns(a.Access.Service) })
	if len(all) > maxAccess {
		q.warn("only the first %d of %d entries of the person's access are listed", maxAccess, len(all))
	}
	resp.Access = all[:min(len(all), maxAccess)]
	for _, r := range q.Requests {
		if r.State != "pending" || id != (people.ID{Provider: r.Provider, Subject: r.Subject}) {
			continue
		}
		for _, a := range resp.Access {
			if a.Access.Reason == reason.ByGrant(r.Grant) {
				a.Request = r.Id
			}
		}
	}
	return err
}
