package state

import (
	"fmt"
	"iter"
	"math"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/internal/util/radix"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// These constants determine the result of applying an entry, so they must never change.
const (
	// AllLogins is the key of the ended login that applies to every token of a gateway.
	AllLogins = "*"
	// MaxEndedLogins limits the ended logins of one gateway. If a gateway exceeds the limit, one record with the key
	// AllLogins replaces its list. No ended token becomes valid again, but the gateway's other users must log in again.
	MaxEndedLogins = 100_000
	// longestLogin is the longest lifetime that an EdgeGateway can give a login token.
	longestLogin = 7 * 24 * time.Hour
	// endedGrace delays the removal of an expired record by one to two times its value. The delay covers verifiers whose
	// clocks are behind. It also groups the removals, because each one reconfigures the gateway's proxies.
	endedGrace = 5 * time.Minute
)

// endedList summarizes the ended logins of one gateway.
type endedList struct {
	count  int
	digest digest
}

// EndedLogin returns the record for one key at a gateway ("namespace/name"), or nil if there is none. To check a
// token, use EndedSequence, which also considers AllLogins.
func (s *State) EndedLogin(gateway, key string) *logv1.EndedLogin {
	l, _ := s.ended.Get(memberKey(gateway, key))
	return l
}

// EndedSequence returns the highest sequence number at which one of the keys, or AllLogins, has ended at a gateway. It
// returns 0 if none has ended. A token with these keys is valid only if its sequence number is higher than the result.
func (s *State) EndedSequence(gateway string, keys ...string) uint64 {
	sequence := s.EndedLogin(gateway, AllLogins).GetSequence()
	for _, key := range keys {
		sequence = max(sequence, s.EndedLogin(gateway, key).GetSequence())
	}
	return sequence
}

// EndedLogins returns the ended logins of a gateway, sorted by key, so AllLogins is first. The result includes
// expired records until a later entry removes them.
func (s *State) EndedLogins(gateway string) iter.Seq[*logv1.EndedLogin] {
	return withPrefix(s.ended, gateway)
}

// EndedLoginsSummary returns the number of a gateway's ended logins and their hash, without reading them. Equal lists
// have the same hash on every server, so the hash can serve as a cache key.
func (s *State) EndedLoginsSummary(gateway string) (count int, hash Hash) {
	list, _ := s.endedLists.Get([]byte(gateway))
	return list.count, Hash(list.digest.append(nil))
}

// diffEndedLogins returns the sorted gateways whose ended logins differ between two states.
func diffEndedLogins(old, s *State) (gateways []string) {
	if old.endedLists == s.endedLists {
		return nil
	}
	for _, pair := range [][2]*State{{old, s}, {s, old}} {
		it := pair[0].endedLists.Root().Iterator()
		for gateway, list, ok := it.Next(); ok; gateway, list, ok = it.Next() {
			if other, _ := pair[1].endedLists.Get(gateway); other != list {
				gateways = append(gateways, string(gateway))
			}
		}
	}
	return sortedSet(gateways)
}

func validEndedLogin(l *logv1.EndedLogin) bool {
	return validGateway(l.GetGateway()) && (l.GetKey() == AllLogins || isIdentifier(l.GetKey())) && l.GetSequence() > 0 && l.GetUntil() != nil
}

// applyEndLogins records ended logins. The gateway does not have to exist, because its tokens would be valid again if
// a later change added it back.
func (s *State) applyEndLogins(op *logv1.EndLogins) Result {
	if _, known := endCauses[op.GetCause()]; !known || len(op.GetEnds()) == 0 {
		return Result{Err: fmt.Errorf("%w: ending logins requires a cause and at least one login", ErrInvalid)}
	}
	var changed []string
	x := s.editEnded()
	for _, end := range op.GetEnds() {
		l := end.GetLogin()
		if !validEndedLogin(l) || !l.GetUntil().IsValid() {
			return Result{Err: fmt.Errorf("%w: an ended login requires a gateway, a key, a sequence number and an expiration time", ErrInvalid)}
		}
		if x.raise(l) {
			changed = append(changed, l.GetGateway())
		}
	}
	x.commit(s)
	overflows := func(gateway string) bool {
		count, _ := s.EndedLoginsSummary(gateway)
		return count > MaxEndedLogins
	}
	changed = sortedSet(changed)
	var dropped []string
	for _, gateway := range changed {
		if overflows(gateway) {
			dropped = append(dropped, s.dropEndedLogins(math.MaxInt)...)
		}
		if overflows(gateway) {
			s.endAllLogins(gateway)
		}
	}
	return Result{Changed: Changes{EndedLogins: sortedSet(append(changed, dropped...))}}
}

// endAllLogins replaces a gateway's list with one record that ends at least the same tokens. The record outlives every
// token that it ends. Otherwise, a token could become valid again after the servers have stopped checking its login.
func (s *State) endAllLogins(gateway string) {
	all := &logv1.EndedLogin{Gateway: gateway, Key: AllLogins, Until: timestamppb.New(s.when.Add(longestLogin))}
	x := s.editEnded()
	for l := range s.EndedLogins(gateway) {
		all.Sequence, all.Until = max(all.Sequence, l.GetSequence()), latest(all.Until, l.GetUntil())
		x.remove(l)
	}
	x.insert(all)
	x.commit(s)
}

// dropEndedLogins removes up to limit expired records, oldest first, and returns their gateways.
func (s *State) dropEndedLogins(limit int) (gateways []string) {
	if s.ended.Len() == 0 {
		return nil
	}
	var x *endedTxn
	cutoff := s.when.Truncate(endedGrace).Add(-endedGrace)
	it := s.endedEnd.Root().Iterator()
	for _, l, ok := it.Next(); ok && len(gateways) < limit && !l.GetUntil().AsTime().After(cutoff); _, l, ok = it.Next() {
		if x == nil {
			x = s.editEnded()
		}
		x.remove(l)
		gateways = append(gateways, l.GetGateway())
	}
	if x != nil {
		x.commit(s)
	}
	return gateways
}

func latest(a, b *timestamppb.Timestamp) *timestamppb.Timestamp {
	if b.AsTime().After(a.AsTime()) {
		return b
	}
	return a
}

// endedTxn changes the ended logins together with their indexes.
type endedTxn struct {
	records *txn[*logv1.EndedLogin]
	end     *radix.Txn[*logv1.EndedLogin]
	lists   *radix.Txn[endedList]
}

func (s *State) editEnded() *endedTxn {
	return &endedTxn{s.ended.Txn(), s.endedEnd.Txn(), s.endedLists.Txn()}
}

func (x *endedTxn) commit(s *State) {
	s.ended, s.endedEnd, s.endedLists = x.records.Commit(), x.end.Commit(), x.lists.Commit()
}

func endedKey(l *logv1.EndedLogin) []byte { return memberKey(l.GetGateway(), l.GetKey()) }

// raise merges l into the record with the same key, and reports whether that record changed.
func (x *endedTxn) raise(l *logv1.EndedLogin) bool {
	if old, had := x.records.Get(endedKey(l)); had {
		l = &logv1.EndedLogin{
			Gateway: l.GetGateway(), Key: l.GetKey(), Sequence: max(old.GetSequence(), l.GetSequence()), Until: latest(old.GetUntil(), l.GetUntil()),
		}
		if sameMessage(l, old) {
			return false
		}
		x.remove(old)
	}
	x.insert(l)
	return true
}

// insert adds a record whose key is not in use.
func (x *endedTxn) insert(l *logv1.EndedLogin) {
	key, before := endedKey(l), x.records.digest
	x.records.Insert(key, l)
	x.end.Insert(timeKey(l.GetUntil(), string(key)), l)
	x.summarize(l.GetGateway(), 1, before)
}

// remove deletes a stored record.
func (x *endedTxn) remove(l *logv1.EndedLogin) {
	key, before := endedKey(l), x.records.digest
	x.records.Delete(key)
	x.end.Delete(timeKey(l.GetUntil(), string(key)))
	x.summarize(l.GetGateway(), -1, before)
}

// summarize updates a gateway's summary after a change to one of its records. The change to the gateway's digest
// equals the change to the digest of all records.
func (x *endedTxn) summarize(gateway string, added int, before digest) {
	list, _ := x.lists.Get([]byte(gateway))
	list.digest.add(x.records.digest)
	list.digest.subtract(before)
	if list.count += added; list.count == 0 {
		x.lists.Delete([]byte(gateway))
	} else {
		x.lists.Insert([]byte(gateway), list)
	}
}

// MaxLoginKeys is the maximum length of the list of login keys.
const MaxLoginKeys = 32

// LoginKeys returns the keys that sign and verify login tokens, or nil if the cluster has none. Only a PutLoginKeys
// entry or a restore removes a key, so the list can include keys whose publication has ended.
func (s *State) LoginKeys() *logv1.LoginKeys { return s.loginKeys }

func (s *State) applyPutLoginKeys(op *logv1.PutLoginKeys) Result {
	if op.GetReplaces() != s.loginKeys.GetVersion() {
		return Result{Err: fmt.Errorf("%w: the login keys have changed", ErrRevalidate)}
	}
	if len(op.GetKeys()) > MaxLoginKeys {
		return Result{Err: fmt.Errorf("%w: a cluster has at most %d login keys", ErrInvalid, MaxLoginKeys)}
	}
	seen := map[string]bool{}
	for _, k := range op.GetKeys() {
		if !isIdentifier(k.GetId()) || seen[k.GetId()] || len(k.GetPublicKey()) == 0 || !k.GetSignsFrom().IsValid() {
			return Result{Err: fmt.Errorf("%w: a login key requires a unique ID, a public key and a start time", ErrInvalid)}
		}
		if err := s.checkSealed(k.GetSealedKey()); err != nil {
			return Result{Err: err}
		}
		seen[k.GetId()] = true
	}
	s.loginKeys = nil
	if len(op.GetKeys()) > 0 {
		s.loginKeys = &logv1.LoginKeys{Keys: op.GetKeys(), Version: s.index}
	}
	return Result{Changed: Changes{LoginKeys: true}}
}

// maxRefreshClients limits the records of OAuth clients. It determines the result of an entry, so it must never change.
const maxRefreshClients = 10_000

// HasRefreshClient reports whether the OAuth client with the given hash has ever received a refresh token.
func (s *State) HasRefreshClient(id string) bool {
	_, ok := s.refreshClients.Get([]byte(id))
	return ok
}

func (s *State) applyAddRefreshClient(c *logv1.RefreshClient) Result {
	switch {
	case !isIdentifier(c.GetId()):
		return Result{Err: fmt.Errorf("%w: a refresh client requires an ID", ErrInvalid)}
	case s.HasRefreshClient(c.GetId()):
	case s.refreshClients.Len() >= maxRefreshClients:
		return Result{Err: fmt.Errorf("%w: a cluster records at most %d refresh clients", ErrInvalid, maxRefreshClients)}
	default:
		s.refreshClients, _, _ = s.refreshClients.Insert([]byte(c.GetId()), c)
	}
	return Result{}
}
