package api

import (
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

func TestRequestLimits(t *testing.T) {
	at := time.Unix(2e9, 0)
	anna, bob := &logv1.Person{Provider: "corp", Subject: "anna"}, &logv1.Person{Provider: "corp", Subject: "bob"}
	for name, tt := range map[string]struct {
		by      *logv1.Person
		state   logv1.AccessState
		age     time.Duration
		count   int
		allowed bool
	}{
		"a few pending":         {anna, accessPending, 0, state.MaxPendingPerRequester - 1, true},
		"too many pending":      {anna, accessPending, 2 * time.Hour, state.MaxPendingPerRequester, false},
		"a full namespace":      {bob, accessPending, 0, state.MaxPendingRequests, false},
		"withdrawn in a loop":   {anna, accessRevoked, 0, maxRequestsPerHour, false},
		"withdrawn an hour ago": {anna, accessRevoked, time.Hour, maxRequestsPerHour, true},
		"withdrawn by another":  {bob, accessRevoked, 0, maxRequestsPerHour, true},
	} {
		r := &logv1.AccessRequest{Requester: tt.by, State: tt.state, Requested: timestamppb.New(at.Add(-tt.age)), Until: timestamppb.New(at.Add(time.Hour))}
		if err := checkRequestLimits(slices.Values(slices.Repeat([]*logv1.AccessRequest{r}, tt.count)), anna, at); (err == nil) != tt.allowed {
			t.Errorf("%s: the error is %v", name, err)
		}
	}
}
