package api

import (
	"iter"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// maxRequestsPerHour limits the requests of one person in one namespace, including the withdrawn ones.
const maxRequestsPerHour = 60

// checkRequestLimits returns an error unless a person may add to the requests of a namespace. The state machine limits
// the pending requests too, but only after the entry is in the log, which a visitor could otherwise flood.
func checkRequestLimits(requests iter.Seq[*logv1.AccessRequest], requester *logv1.Person, now time.Time) error {
	var pending, own, recent int
	for r := range requests {
		made := state.SamePerson(r.GetRequester(), requester)
		if made && now.Sub(r.GetRequested().AsTime()) < time.Hour {
			recent++
		}
		if state.AccessStateAt(r, now) == accessPending {
			if pending++; made {
				own++
			}
		}
	}
	switch {
	case own >= state.MaxPendingPerRequester:
		return problemf(logintoken.ProblemInvalid, "You have %d pending requests in this namespace. Revoke one, or wait until one is decided.", own)
	case pending >= state.MaxPendingRequests:
		return problemf(logintoken.ProblemInvalid, "This namespace has %d pending requests. Ask an approver to approve or deny some of them.", pending)
	case recent >= maxRequestsPerHour:
		return problemf(logintoken.ProblemInvalid, "You have made %d requests in this namespace in the last hour. Try again later.", recent)
	}
	return nil
}
