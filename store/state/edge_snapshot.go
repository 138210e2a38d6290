package state

import (
	"errors"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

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
