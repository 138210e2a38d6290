package logins

import (
	"cmp"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
)

// This file merges the copies of a session. Each group of fields has its own order, because a login on one server can
// coincide with a recheck on another. A copy changes only for a strictly later value, so the servers stop exchanging it.

// absorb merges another server's copy into an entry, and reports whether the result must be saved. The interval is that
// of the gateway's rechecks.
func (e *entry) absorb(from *edgev1.Session, interval time.Duration) (write bool) {
	old := e.Session
	from.Replicated = true // the issuer's copy gets the mark when the issuer pulls this one
	e.Session = merged(old, from)
	if e.GetSequence() > old.GetSequence() || e.GetRefreshToken() != old.GetRefreshToken() {
		e.endedAt, e.waitingSince, e.suspicion = time.Time{}, time.Time{}, suspicion{}
	}
	if e.GetChecked().AsTime().After(old.GetChecked().AsTime()) { // a new leader continues the schedule
		e.due, e.failures = e.GetChecked().AsTime().Add(jitter(interval)), 0
	}
	return old == nil || !proto.Equal(withoutRecheck(old), withoutRecheck(e.Session))
}

// withoutRecheck returns a session without the fields that every recheck can change.
func withoutRecheck(s *edgev1.Session) *edgev1.Session {
	s = proto.CloneOf(s)
	s.Checked, s.Problem, s.Failure, s.ProblemChanged = nil, "", 0, nil
	return s
}

// supersedes reports whether nothing in an older copy of a session applies anymore.
func supersedes(s, older *edgev1.Session) bool {
	return s.GetSequence() > older.GetSequence() && (older.GetSequence() <= s.GetEndedSequence() || s.GetBinding() != older.GetBinding())
}

// merged returns the combination of two copies of a session. The first one may be nil.
func merged(own, from *edgev1.Session) *edgev1.Session {
	switch {
	case own == nil || supersedes(from, own):
		return from
	case supersedes(own, from):
		return own
	}
	login := pick(own, from, cmp.Compare(from.GetSequence(), own.GetSequence()))
	e := entry{Session: proto.CloneOf(login)}
	e.Hosts, e.Held = slices.Clone(own.GetHosts()), slices.Clone(own.GetHeld())
	for _, host := range from.GetHosts() {
		if !slices.Contains(e.Hosts, host) {
			e.Hosts = append(e.Hosts, host)
		}
	}
	e.hold(from.GetHeld())
	e.Started = pick(own, from, compareTimes(own.GetStarted(), from.GetStarted())).GetStarted()
	e.Expires = latest(own.GetExpires(), from.GetExpires())
	e.EndedSequence = max(own.GetEndedSequence(), from.GetEndedSequence())

	rejection := pick(own, from, rejectedVersion(from).compare(rejectedVersion(own)))
	e.Rejected, e.RejectedRotations = rejection.GetRejected(), rejection.GetRejectedRotations()
	token := pick(own, from, versionOf(from).compare(versionOf(own)))
	e.RefreshToken, e.Redeemed, e.Rotations = token.GetRefreshToken(), token.GetRedeemed(), token.GetRotations()
	e.Replicated = token.GetReplicated() || from.GetReplicated() && versionOf(from).compare(versionOf(own)) == 0
	if e.Rejected != nil && e.Redeemed != nil && versionOf(token).compare(rejectedVersion(rejection)) <= 0 {
		e.RefreshToken, e.Redeemed, e.Rotations = "", nil, 0
		e.SharesRefreshToken = e.SharesRefreshToken || login.GetRefreshToken() != "" // see entry.reject
	} else if e.Rejected != nil && proto.Equal(e.Redeemed, e.Rejected) { // the provider has rejected only an earlier rotation
		e.SharesRefreshToken = token.GetSharesRefreshToken()
	}

	check := pick(own, from, compareTimes(from.GetChecked(), own.GetChecked()))
	e.Checked, e.Claims, e.NeedsUserInfo = check.GetChecked(), check.GetClaims(), check.GetNeedsUserInfo()
	problem := pick(own, from, compareTimes(latest(from.GetChecked(), from.GetProblemChanged()), latest(own.GetChecked(), own.GetProblemChanged())))
	e.Problem, e.Failure, e.ProblemChanged = problem.GetProblem(), problem.GetFailure(), problem.GetProblemChanged()
	return e.Session
}

// pick returns the second copy if the order is positive, and otherwise the first.
func pick(own, from *edgev1.Session, order int) *edgev1.Session {
	if order > 0 {
		return from
	}
	return own
}

func compareTimes(a, b *timestamppb.Timestamp) int { return a.AsTime().Compare(b.AsTime()) }

func latest(a, b *timestamppb.Timestamp) *timestamppb.Timestamp {
	if compareTimes(b, a) > 0 {
		return b
	}
	return a
}

// A tokenVersion orders refresh tokens.
type tokenVersion struct {
	redeemed  time.Time
	rotations uint64
}

func (v tokenVersion) compare(other tokenVersion) int {
	return cmp.Or(v.redeemed.Compare(other.redeemed), cmp.Compare(v.rotations, other.rotations))
}

func versionOf(s *edgev1.Session) tokenVersion {
	return tokenVersion{s.GetRedeemed().AsTime(), s.GetRotations()}
}

func rejectedVersion(s *edgev1.Session) tokenVersion {
	return tokenVersion{s.GetRejected().AsTime(), s.GetRejectedRotations()}
}

// lastVersion returns the version of the session's last refresh token, even if the provider has rejected it since.
func lastVersion(s *edgev1.Session) tokenVersion {
	return slices.MaxFunc([]tokenVersion{versionOf(s), rejectedVersion(s)}, tokenVersion.compare)
}

// reject discards the refresh token. Unless the session ends, another one has a newer token.
func (e *entry) reject() {
	if versionOf(e.Session).compare(rejectedVersion(e.Session)) > 0 {
		e.Rejected, e.RejectedRotations = e.Redeemed, e.Rotations
	}
	e.RefreshToken, e.Redeemed, e.Rotations, e.SharesRefreshToken = "", nil, 0, true
}

// distinct returns one copy of each session's logins, which is the one that was checked last.
func distinct(sessions []*edgev1.Session) []*edgev1.Session {
	type key struct {
		id       string
		sequence uint64
	}
	var out []*edgev1.Session
	index := map[key]int{}
	for _, s := range sessions {
		k := key{idOf(s), s.GetSequence()}
		if i, seen := index[k]; seen {
			out[i] = pick(out[i], s, compareTimes(s.GetChecked(), out[i].GetChecked()))
		} else {
			index[k], out = len(out), append(out, s)
		}
	}
	return out
}
