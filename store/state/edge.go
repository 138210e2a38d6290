package state

import (
	"errors"
	"fmt"
	"iter"
	"net/url"
	"slices"
	"strings"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// maxDropped limits the number of expired records of one kind that an entry removes, so that no entry is slow.
const maxDropped = 1000

// IsEdge reports whether an entry's operation changes login keys, ended logins, refresh clients, ACME records or
// access requests, and nothing else.
func IsEdge(e *logv1.Entry) bool {
	switch e.GetOp().(type) {
	case *logv1.Entry_PutLoginKeys, *logv1.Entry_EndLogins, *logv1.Entry_PutAcmeAccount, *logv1.Entry_PutAcmeCertificate,
		*logv1.Entry_RequestAccess, *logv1.Entry_DecideAccess, *logv1.Entry_AddRefreshClient:
		return true
	}
	return false
}

// Who returns the name under which a person appears in Entry.Who and in audit records, such as
// "user:corp/4711 (anna@corp.example)". Users can influence their subject and name, so both are percent-encoded. The
// result therefore cannot be mistaken for an admin, a SPIFFE ID or another person.
func Who(p *logv1.Person) string {
	who := "user:" + url.PathEscape(p.GetProvider()) + "/" + url.PathEscape(p.GetSubject())
	if name := p.GetName(); name != "" && name != p.GetSubject() {
		who += " (" + url.PathEscape(name) + ")"
	}
	return who
}

// SamePerson reports whether two persons have the same provider and subject.
func SamePerson(a, b *logv1.Person) bool {
	return a.GetProvider() == b.GetProvider() && a.GetSubject() == b.GetSubject()
}

func validPerson(p *logv1.Person) bool { return p.GetProvider() != "" && p.GetSubject() != "" }

// applyEdge applies an entry for which IsEdge is true.
func (s *State) applyEdge(e *logv1.Entry) Result {
	if key := e.GetCredentialKey(); key != nil {
		if err := s.addCredentialKey(key.GetSealed(), key.GetKek()); err != nil {
			return Result{Err: err}
		}
	}
	switch op := e.GetOp().(type) {
	case *logv1.Entry_PutLoginKeys:
		return s.applyPutLoginKeys(op.PutLoginKeys)
	case *logv1.Entry_EndLogins:
		return s.applyEndLogins(op.EndLogins)
	case *logv1.Entry_AddRefreshClient:
		return s.applyAddRefreshClient(op.AddRefreshClient)
	case *logv1.Entry_PutAcmeAccount:
		return s.applyPutACMEAccount(op.PutAcmeAccount)
	case *logv1.Entry_PutAcmeCertificate:
		return s.applyPutACMECertificate(op.PutAcmeCertificate)
	case *logv1.Entry_RequestAccess:
		return s.applyRequestAccess(op.RequestAccess.GetRequest())
	case *logv1.Entry_DecideAccess:
		return s.applyDecideAccess(e.GetWho(), op.DecideAccess)
	}
	return Result{Err: ErrUnknownEntry}
}

// expireEdge removes the ended logins and access requests that the state's time has passed, and adds them to c. It
// runs after every entry that takes effect. A log without such records is unaffected.
func (s *State) expireEdge(c *Changes) {
	if gateways := s.dropEndedLogins(maxDropped); len(gateways) > 0 {
		c.EndedLogins = sortedSet(append(gateways, c.EndedLogins...))
	}
	if ids := s.expireRequests(); len(ids) > 0 {
		c.AccessRequests = sortedSet(append(ids, c.AccessRequests...))
	}
}

// checkSealed returns an error if the state could not decrypt a secret, because it has no credential key.
func (s *State) checkSealed(sealed []byte) error {
	if len(sealed) > 0 && len(s.credentialKey) == 0 {
		return fmt.Errorf("%w: a sealed key requires the cluster's credential key", ErrInvalid)
	}
	return nil
}

// refKey returns the key of the document of the given kind that is written as namespace/name.
func refKey(kind, ref string) Key {
	namespace, name, _ := strings.Cut(ref, "/")
	return Key{Kind: kind, Namespace: namespace, Name: name}
}

func validGateway(gateway string) bool { return refKey(gatewayKind, gateway).valid() }

// withPrefix returns the values whose keys were built by memberKey from the given owner, in the order of their keys.
func withPrefix[T any](t *tree[T], owner string) iter.Seq[T] {
	return func(yield func(T) bool) {
		it := t.Root().Iterator()
		it.SeekPrefix(memberKey(owner, ""))
		for _, r, ok := it.Next(); ok; _, r, ok = it.Next() {
			if !yield(r.value) {
				return
			}
		}
	}
}

// ownersOf replaces keys that memberKey built with their sorted, distinct owners.
func ownersOf(keys []string) []string {
	for i, k := range keys {
		keys[i], _, _ = strings.Cut(k, "\x00")
	}
	return sortedSet(keys)
}

// sortedSet sorts a list in place and removes its duplicates.
func sortedSet(list []string) []string {
	slices.Sort(list)
	return slices.Compact(list)
}

// isIdentifier reports whether s consists of 1 to 64 characters from the base64url alphabet. Such text is safe in
// file names, URLs and proxy configurations.
func isIdentifier(s string) bool {
	return s != "" && len(s) <= 64 && !strings.ContainsFunc(s, func(r rune) bool {
		return (r < 'a' || r > 'z') && (r < 'A' || r > 'Z') && (r < '0' || r > '9') && r != '-' && r != '_'
	})
}

// writeEdge writes the sections of a snapshot that belong to edge gateways.
func (s *State) writeEdge(w *snapshotWriter) {
	for l := range values(s.ended) {
		w.put(&logv1.Record{Record: &logv1.Record_EndedLogin{EndedLogin: l}})
	}
	for a := range values(s.acmeAccounts) {
		w.put(&logv1.Record{Record: &logv1.Record_AcmeAccount{AcmeAccount: a}})
	}
	for c := range values(s.acmeCertificates) {
		w.put(&logv1.Record{Record: &logv1.Record_AcmeCertificate{AcmeCertificate: c}})
	}
	for r := range values(s.requests) {
		w.put(&logv1.Record{Record: &logv1.Record_AccessRequest{AccessRequest: r}})
	}
	for c := range values(s.refreshClients) {
		w.put(&logv1.Record{Record: &logv1.Record_RefreshClient{RefreshClient: c}})
	}
}

// addEdge loads a record that writeEdge wrote. It returns an error for any other record.
func (l *loader) addEdge(rec *logv1.Record) error {
	switch r := rec.GetRecord().(type) {
	case *logv1.Record_EndedLogin:
		if !validEndedLogin(r.EndedLogin) {
			return errors.New("an ended login is incomplete")
		}
		l.ended.insert(r.EndedLogin)
		return l.ascend(39, endedKey(r.EndedLogin))
	case *logv1.Record_AcmeAccount:
		l.s.acmeAccounts, _, _ = l.s.acmeAccounts.Insert(accountKey(r.AcmeAccount), r.AcmeAccount)
		return l.ascend(40, accountKey(r.AcmeAccount))
	case *logv1.Record_AcmeCertificate:
		l.s.acmeCertificates, _, _ = l.s.acmeCertificates.Insert(certificateKey(r.AcmeCertificate), r.AcmeCertificate)
		return l.ascend(41, certificateKey(r.AcmeCertificate))
	case *logv1.Record_AccessRequest:
		if !validRequest(r.AccessRequest) {
			return errors.New("an access request is incomplete")
		}
		l.s.putRequest(r.AccessRequest)
		return l.ascend(42, []byte(r.AccessRequest.GetId()))
	case *logv1.Record_RefreshClient:
		if err := l.s.applyAddRefreshClient(r.RefreshClient).Err; err != nil {
			return err
		}
		return l.ascend(43, []byte(r.RefreshClient.GetId()))
	}
	return errors.New("unknown record type")
}
