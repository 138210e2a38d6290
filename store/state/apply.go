package state

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// Apart from meshKind, these are the only document kinds that Apply treats specially. Each instance requires its Workload or EdgeGateway
// to exist, and each credential value requires its Credential. ACME records and access requests depend on their
// EdgeGateway and Grant.
const (
	workloadKind   = "Workload"
	gatewayKind    = "EdgeGateway"
	credentialKind = "Credential"
	grantKind      = "Grant"
)

func hasInstances(kind string) bool { return kind == workloadKind || kind == gatewayKind }

// Result is the result of applying an entry.
type Result struct {
	// Revision is the newest revision after the entry was applied. If the entry repeats an operation that has
	// already taken effect (see Replayed), Revision is instead the value that the original operation
	// returned.
	Revision uint64
	// Err explains why the entry was rejected. It wraps one of this package's errors. A rejected entry has no
	// effect.
	Err error
	// Replayed reports whether the entry was ignored because the same operation had already taken effect.
	Replayed bool
	// Changed describes the changes that the entry made.
	Changed Changes
	// The field named After holds the new state that Apply returned.
	After *State
	// Audit is the entry's audit record, which the caller must store. Rejected entries also have a record.
	// Audit is nil for entries that predate the audit chain.
	Audit *Audit
}

// Apply applies entry e at the given Raft index, and returns the new state and the result for the proposer.
// It never panics, whatever the entry contains. If the result is ErrUnknownEntry, Apply returns the old state
// and the caller must stop.
//
// The new state shares memory with e, so e must not be modified afterward.
func Apply(s *State, index uint64, e *logv1.Entry) (*State, Result) {
	if e.GetFormat() < 1 || e.GetFormat() > Format || e.GetOp() == nil {
		return s, Result{Revision: s.revision, Err: fmt.Errorf("%w: format %d, operation %T", ErrUnknownEntry, e.GetFormat(), e.GetOp())}
	}
	if index <= s.index {
		return s, Result{Revision: s.revision, Err: fmt.Errorf("%w: index %d is not greater than the last applied index %d", ErrUnknownEntry, index, s.index)}
	}
	next := new(State)
	*next = *s
	next.index = index
	if laterThan(e.GetWhen(), s.when) {
		next.when = e.GetWhen().AsTime()
	}
	r := next.applyOnce(e)
	if !r.Replayed || r.Revision == 0 {
		r.Revision = next.revision
	}
	r.After = next
	if s.recorded(e) {
		r.Audit = next.audit(s, e, r)
	}
	if r.Err == nil && !r.Replayed {
		next.expireEdge(&r.Changed) // The audit record omits these changes, because the entry's author did not cause them.
	}
	return next, r
}

// applyOnce applies an entry to s. The caller must pass a copy of the previous state as s, with the entry's
// index and time already set. applyOnce leaves s unchanged if the entry is rejected or has already taken
// effect.
func (s *State) applyOnce(e *logv1.Entry) Result {
	if o, ok := s.Outcome(e.GetIdempotencyKey()); ok {
		if !bytes.Equal(o.GetOperationHash(), e.GetOperationHash()) {
			return Result{Err: ErrKeyReused}
		}
		return Result{Revision: o.GetRevision(), Replayed: true}
	}
	needs := FormatOf(e)
	if e.GetFormat() < needs {
		return Result{Err: fmt.Errorf("%w: the entry declares format %d, but its fields require format %d", ErrInvalid, e.GetFormat(), needs)}
	}
	before := *s
	r := s.apply(e)
	if r.Err != nil {
		*s = before
		return Result{Err: r.Err}
	}
	if needs >= stickyFormat {
		s.needs = max(s.needs, needs)
	}
	if e.GetIdempotencyKey() != "" {
		s.remember(&logv1.Outcome{
			Key:           e.GetIdempotencyKey(),
			When:          timestamppb.New(s.when),
			Revision:      s.revision,
			OperationHash: e.GetOperationHash(),
		})
	}
	return r
}

// Try checks an entry without applying it. It returns nil if the state would accept the entry. Otherwise, it
// returns the reason for the rejection.
func (s *State) Try(e *logv1.Entry) error {
	next := *s
	if laterThan(e.GetWhen(), s.when) {
		next.when = e.GetWhen().AsTime()
	}
	return next.apply(e).Err
}

// apply applies the entry's operation to s, which must be a copy of the previous state. If the result has an
// error, the caller must discard the copy.
func (s *State) apply(e *logv1.Entry) Result {
	if op, ok := e.GetOp().(*logv1.Entry_Init); ok {
		return s.applyInit(op.Init)
	}
	if !s.Initialized() {
		return Result{Err: ErrNotInit}
	}
	if err := s.checkAuthorized(e.GetJudged()); err != nil {
		return Result{Err: err}
	}
	if IsEdge(e) {
		return s.applyEdge(e)
	}
	switch op := e.GetOp().(type) {
	case *logv1.Entry_Apply:
		return s.applyDocuments(e, op.Apply)
	case *logv1.Entry_PutToken:
		return s.applyPutToken(op.PutToken.GetToken())
	case *logv1.Entry_DeleteToken:
		return s.applyDeleteToken(op.DeleteToken.GetId())
	case *logv1.Entry_Redeem:
		return s.applyRedeem(op.Redeem)
	case *logv1.Entry_Endpoints:
		return s.applyEndpoints(op.Endpoints)
	case *logv1.Entry_Place:
		return s.applyPlace(op.Place)
	case *logv1.Entry_SetInstanceState:
		return s.applySetInstanceState(op.SetInstanceState)
	case *logv1.Entry_RenewKey:
		return s.applyRenewKey(op.RenewKey)
	case *logv1.Entry_Deregister:
		return s.applyDeregister(op.Deregister)
	case *logv1.Entry_PutAdmin:
		return s.applyPutAdmin(op.PutAdmin, FormatOf(e))
	case *logv1.Entry_DeleteAdmin:
		return s.applyDeleteAdmin(op.DeleteAdmin.GetName(), FormatOf(e))
	case *logv1.Entry_PutServer:
		return s.applyPutServer(op.PutServer.GetServer())
	case *logv1.Entry_DeleteServer:
		return s.applyDeleteServer(op.DeleteServer.GetId())
	case *logv1.Entry_Propose:
		return s.applyPropose(e.GetWho(), op.Propose)
	case *logv1.Entry_ReplaceRootKey:
		return s.applyReplaceRootKey(op.ReplaceRootKey)
	case *logv1.Entry_Restored:
		return s.applyRestored(op.Restored)
	case *logv1.Entry_AnchorJournal:
		return s.applyAnchorJournal(op.AnchorJournal)
	case *logv1.Entry_AcceptJournal:
		return s.applyAcceptJournal(op.AcceptJournal)
	case *logv1.Entry_ChangeRoots:
		return s.applyChangeRoots(op.ChangeRoots)
	case *logv1.Entry_PutBundle:
		return s.applyPutBundle(op.PutBundle)
	case *logv1.Entry_PutJwtKeys:
		return s.applyPutJWTKeys(op.PutJwtKeys)
	case *logv1.Entry_Attest:
		return s.applyAttest(op.Attest)
	case *logv1.Entry_KubernetesFacts:
		return s.applyKubernetesFacts(op.KubernetesFacts)
	case *logv1.Entry_PutCredential:
		return s.applyPutCredential(op.PutCredential)
	case *logv1.Entry_Access:
		return Result{}
	default:
		return Result{Err: ErrUnknownEntry}
	}
}

func (s *State) applyInit(op *logv1.Init) Result {
	if s.Initialized() {
		return Result{Err: ErrExists}
	}
	if op.GetTrustDomain() == "" || op.GetClusterId() == "" || op.GetAdmin().GetName() == "" || op.GetAdmin().GetRole() != adminRole {
		return Result{Err: fmt.Errorf("%w: initialization requires a trust domain, a cluster ID and an admin", ErrInvalid)}
	}
	s.trustDomain, s.clusterID, s.routing = op.GetTrustDomain(), op.GetClusterId(), op.GetDefaultRouting()
	s.roots = rootsOf(op.GetRoots(), op.GetSealedRootKey())
	s.admins, _, _ = s.admins.Insert([]byte(op.GetAdmin().GetName()), op.GetAdmin())
	return Result{Changed: Changes{Trust: true, Admins: true}}
}

// applyDocuments applies a document change atomically. It rejects the change if the documents have been
// modified since the change was computed and validated.
//
// Putting an identical document or deleting a missing document is a no-op. An entry that consists only of
// no-ops creates no revision. An entry can also list proposals to remove, and applyDocuments removes them
// even if no document changes.
func (s *State) applyDocuments(e *logv1.Entry, op *logv1.Apply) Result {
	if err := s.checkBases(op); err != nil {
		return Result{Err: err}
	}
	if judged := op.GetJudged(); judged != nil {
		if now, _ := s.Admin(judged.GetName()); !sameMessage(now, judged) {
			return Result{Err: fmt.Errorf("%w: the permissions of admin %s have changed", ErrRevalidate, judged.GetName())}
		}
	}
	keys, after, err := target(op)
	if err != nil {
		return Result{Err: err}
	}
	if err := s.assignAddresses(op.GetVirtualAddresses()); err != nil {
		return Result{Err: err}
	}
	if err := s.releaseAddresses(op.GetReleasedAddresses()); err != nil {
		return Result{Err: err}
	}
	for _, r := range slices.Concat(op.GetRetired(), op.GetSuspended()) {
		if !r.GetUntil().IsValid() {
			return Result{Err: fmt.Errorf("%w: the tombstone for workload %s has no expiration time", ErrInvalid, r.GetWorkload())}
		}
	}
	c := Changes{Proposals: s.endProposals(op.GetEndsProposals()), VirtualAddresses: len(op.GetVirtualAddresses())+len(op.GetReleasedAddresses()) > 0}
	changes, added, deleted := s.changeDocuments(keys, after)
	if c.Credentials, err = s.checkCredentials(e.GetWho(), op.GetCredentials()); err != nil {
		return Result{Err: err}
	}
	if c.AccessRequests, err = s.changeRequests(e.GetWho(), op.GetAccess(), changes); err != nil {
		return Result{Err: err}
	}
	if len(changes) == 0 {
		return Result{Changed: c}
	}
	c.ACME = s.forgetACME(changes)
	for _, change := range changes {
		c.Keys = append(c.Keys, keyOf(change.GetKey()))
	}
	s.revision = s.index
	if len(op.GetLineage()) > 0 {
		s.lineage = s.lineage.after(changes)
	} else {
		s.lineage = lineageOf(s.revision)
	}
	s.record(&logv1.Revision{
		Revision: s.revision, When: timestamppb.New(s.when), Who: e.GetWho(), Message: op.GetMessage(), Files: op.GetFiles(), Changes: changes,
	})
	s.forgetWorkloads(deleted, op.GetSuspended(), &c)
	s.retire(op.GetRetired(), deleted)
	s.resume(added, &c)
	s.forgetSuspended(&c)
	slices.Sort(c.InstanceIDs)
	c.InstanceIDs = slices.Compact(c.InstanceIDs)
	return Result{Changed: c}
}

// changeDocuments puts and deletes documents. It returns the changes, the added workloads and the deleted
// workloads.
func (s *State) changeDocuments(keys []Key, after map[Key][]byte) (changes []*logv1.Change, added []string, deleted map[string]bool) {
	deleted = make(map[string]bool)
	docs, namespaces := s.documents.Txn(), s.namespaces.Txn()
	for _, k := range keys {
		want := after[k]
		var before []byte
		old, had := docs.Get(k.radix())
		if had {
			before = old.Bytes
		}
		switch {
		case want == nil && !had, want != nil && had && bytes.Equal(want, before):
			continue
		case want == nil:
			docs.Delete(k.radix())
			if hasInstances(k.Kind) {
				deleted[k.Namespace+"/"+k.Name] = true
			}
		default:
			if !had && hasInstances(k.Kind) {
				added = append(added, k.Namespace+"/"+k.Name)
			}
			docs.Insert(k.radix(), &Document{Key: k, Bytes: want, Revision: s.index})
		}
		namespaces.Insert([]byte(k.Namespace), s.index)
		changes = append(changes, &logv1.Change{Key: k.proto(), Before: before, After: want})
	}
	before := *s
	if len(changes) > 0 {
		s.documents, s.namespaces = docs.Commit(), namespaces.Commit()
	}
	if slices.ContainsFunc(changes, func(c *logv1.Change) bool { return c.GetKey().GetKind() == meshKind }) {
		added = s.compareGateways(&before, added, deleted)
	}
	return changes, added, deleted
}

// checkBases returns an error if the documents have changed since op was computed and validated.
func (s *State) checkBases(op *logv1.Apply) error {
	stale := false
	for ns, base := range op.GetBases() {
		stale = stale || s.NamespaceRevision(ns) != base
	}
	if stale {
		current := make(map[string]uint64, len(op.GetBases()))
		for ns := range op.GetBases() {
			current[ns] = s.NamespaceRevision(ns)
		}
		return &StaleBaseError{Current: current}
	}
	if len(op.GetLineage()) > 0 {
		if !bytes.Equal(op.GetLineage(), s.lineage[:]) {
			return fmt.Errorf("%w: the change was validated at lineage %x, but the current lineage is %x", ErrRevalidate, op.GetLineage(), s.lineage)
		}
		return nil
	}
	if op.GetValidatedAt() != s.revision {
		return fmt.Errorf("%w: the change was validated at revision %d, but the current revision is %d", ErrRevalidate, op.GetValidatedAt(), s.revision)
	}
	return nil
}

// The target function returns the sorted keys of the documents that an operation affects. It also returns the
// new document for each key, which is nil for a deletion.
func target(op *logv1.Apply) (keys []Key, after map[Key][]byte, err error) {
	after = make(map[Key][]byte, len(op.GetDeletes())+len(op.GetPuts()))
	for _, d := range op.GetDeletes() {
		after[keyOf(d)] = nil
	}
	for _, p := range op.GetPuts() {
		if len(p.GetDocument()) == 0 {
			return nil, nil, fmt.Errorf("%w: the document for %s is empty", ErrInvalid, keyOf(p.GetKey()))
		}
		after[keyOf(p.GetKey())] = p.GetDocument()
	}
	keys = slices.SortedFunc(maps.Keys(after), Key.Compare)
	for _, k := range keys {
		if !k.valid() {
			return nil, nil, fmt.Errorf("%w: invalid document key %q", ErrInvalid, k.String())
		}
	}
	return keys, after, nil
}

// forgetWorkloads suspends or removes the instances of deleted workloads, and removes their
// join tokens.
func (s *State) forgetWorkloads(gone map[string]bool, suspended []*logv1.Retired, c *Changes) {
	until := make(map[string]*timestamppb.Timestamp, len(suspended))
	for _, r := range suspended {
		until[r.GetWorkload()] = r.GetUntil()
	}
	for w := range gone {
		for in := range s.InstancesOf(w) {
			c.InstanceIDs = append(c.InstanceIDs, in.GetId())
			if laterThan(until[w], s.when) {
				s.suspend(in, until[w])
			} else {
				s.removeInstance(in.GetId())
			}
		}
	}
	if len(gone) == 0 {
		return
	}
	tokens := s.tokens.Txn()
	for t := range values(s.tokens) {
		if gone[t.GetWorkload()] {
			tokens.Delete([]byte(t.GetId()))
			c.Tokens = true
		}
	}
	s.tokens = tokens.Commit()
}

// timeKey returns a key that sorts by time, and then by name.
func timeKey(at *timestamppb.Timestamp, name string) []byte {
	t := at.AsTime()
	b := binary.BigEndian.AppendUint64(nil, uint64(t.Unix())^1<<63) // Flip the sign bit so that times before 1970 sort correctly.
	b = binary.BigEndian.AppendUint32(b, uint32(t.Nanosecond()))
	return append(b, name...)
}

// laterThan reports whether a timestamp is set, valid and after t.
func laterThan(ts *timestamppb.Timestamp, t time.Time) bool {
	return ts.IsValid() && ts.AsTime().After(t)
}
