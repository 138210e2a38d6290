package state

import logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"

// Grows reports whether the store must reject an entry while the disk is full, because the entry increases
// the size of the state. Some entries must always be accepted, so Grows returns false for them regardless of
// their size: removals, Block documents, ended logins, certificate renewals, and the entries that servers need to
// keep running.
func Grows(e *logv1.Entry) bool {
	switch op := e.GetOp().(type) {
	case *logv1.Entry_Apply:
		for _, p := range op.Apply.GetPuts() {
			if p.GetKey().GetKind() != "Block" {
				return true
			}
		}
		return false
	case *logv1.Entry_Propose:
		return !op.Propose.GetEnd()
	case *logv1.Entry_PutCredential:
		return len(op.PutCredential.GetValue().GetSealed()) > 0
	case *logv1.Entry_PutAcmeAccount:
		return op.PutAcmeAccount.GetReplaces() == 0
	case *logv1.Entry_PutAcmeCertificate:
		return op.PutAcmeCertificate.GetReplaces() == 0
	case *logv1.Entry_RequestAccess, *logv1.Entry_PutToken, *logv1.Entry_Redeem, *logv1.Entry_PutAdmin, *logv1.Entry_Attest, *logv1.Entry_AddRefreshClient:
		return true
	}
	return false
}
