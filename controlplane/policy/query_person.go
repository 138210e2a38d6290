package policy

import (
	"cmp"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The values of PersonAccess.State.
const (
	PersonBlocked   = "blocked"
	PersonUnknown   = "unknown"
	PersonOnRequest = "on-request"
	PersonStepUp    = "step-up"
	PersonApproved  = "approved"
	PersonAllowed   = "allowed"
)

// WhatCanPerson returns the part of WhatCan for each gateway that applies to one person, sorted. The token must have
// KnownClaims. Unlike ReachableSites, WhatCanPerson lists every grant, and describes the conditions about the address and
// the time instead of evaluating them. The last argument is that of WhatCan.
func WhatCanPerson(ix *Index, t Token, now time.Time, ended func() error) (out []*ztv1.PersonAccess, err error) {
	unblocked := ix.withoutBlocks() // WhatCan omits the grants of a blocked port, so the Blocks are applied afterward
	ix.Gateways(func(gateway *Gateway) bool {
		if !gateway.HasListeners() {
			return true
		}
		var all *ztv1.WhatCanResponse
		if all, err = WhatCan(unblocked, gateway.Ref.String(), now, ended); err != nil {
			return false
		}
		for _, a := range all.Access {
			if p := ix.personAccess(gateway.Ref, a, &Request{Token: t, Time: now}); p != nil {
				out = append(out, p)
			}
		}
		return true
	})
	slices.SortStableFunc(out, func(a, b *ztv1.PersonAccess) int {
		return cmp.Or(compareAccess(a.Access, b.Access), cmp.Compare(a.Gateway, b.Gateway))
	})
	return out, err
}

func (ix *Index) withoutBlocks() *Index {
	var keys []spec.Key
	walk(ix.blocks, nil, func(b *block) bool {
		keys = append(keys, spec.Key{Kind: spec.KindBlock, Namespace: b.ref.Namespace, Name: b.ref.Name})
		return true
	})
	if keys == nil {
		return ix
	}
	return ix.With(nil, keys)
}

// personAccess narrows the access of a gateway to the user of a request. It returns nil if the access is for other people.
func (ix *Index) personAccess(gateway spec.Ref, a *ztv1.Access, r *Request) *ztv1.PersonAccess {
	ref, _ := spec.ParseRef(reason.Parse(a.Reason).NameIf(reason.Grant), "") // the preflights of a Segment have no grant
	g, found := ix.grants.Get(key(ref))
	if !found || len(a.Hosts) == 0 { // no route leads to the port
		return nil
	}
	p := &ztv1.PersonAccess{Gateway: gateway.String(), Access: a, State: PersonAllowed, Request: g.document.GetApproval().GetRequest()}
	var needs []Need
	if users := ix.usersOf(g.conditions.Users); users != nil {
		if users.Provider != r.Token.Provider {
			return nil
		}
		needs = users.needs(r)
		if a.Conditions = slices.DeleteFunc(a.Conditions, func(c string) bool { return c == users.String() }); ix.loginProvider(gateway) != users.Provider {
			a.Conditions = append(a.Conditions, "with a bearer token")
		}
	}
	if slices.ContainsFunc(needs, func(n Need) bool { return !n.Unknown && !n.isStepUp() }) {
		return nil
	}
	p.Needs = stringsOf(needs, func(n Need) string { return n.Text })
	switch p.Block = ix.blockOfPerson(gateway, a, r); {
	case p.Block != nil:
		p.State = PersonBlocked
	case slices.ContainsFunc(needs, func(n Need) bool { return n.Unknown }):
		p.State = PersonUnknown
	case a.OnRequest:
		p.State = PersonOnRequest
	case needs != nil:
		p.State = PersonStepUp
	case g.isApproval():
		p.State = PersonApproved
	}
	return p
}

// blockOfPerson returns the first Block that denies the access of a gateway to the user of a request, or nil.
func (ix *Index) blockOfPerson(gateway spec.Ref, a *ztv1.Access, r *Request) *ztv1.BlockedAccess {
	service, _ := spec.ParseRef(a.Service, "") // WhatCan wrote the name
	blocks, _ := ix.Overrides(service, r.Time)
	i := slices.IndexFunc(blocks, ix.newReach(gateway, *r).isBlockedBy)
	if i < 0 {
		return nil
	}
	out := &ztv1.BlockedAccess{Caller: gateway.String(), Service: a.Service, Port: a.Port, Block: blocks[i].Name.String(), Reason: blocks[i].Reason}
	if !blocks[i].Until.IsZero() {
		out.Until = timestamppb.New(blocks[i].Until)
	}
	return out
}
