package attest

import (
	"bytes"
	"crypto/sha256"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/store/state"
)

// nameSize is the length of the part of an ID that does not depend on the signer.
const nameSize = sha256.Size / 2

// ID returns the identifier under which the Raft log records Holder (UsedEvidence).
//
// The first half covers the namespace and Holder, so one namespace cannot use up the attestation data of
// another. The second half covers the key that verified the machine's name. The halves are separate so that
// RecordID can still find a machine after its CA has changed keys.
func (p Proof) ID() []byte {
	if p.workload.Namespace == "" {
		return p.unscopedID()
	}
	name := sha256.Sum256([]byte("namespace " + p.workload.Namespace + "\n" + p.Holder))
	signer := sha256.Sum256([]byte(p.signer))
	return append(name[:nameSize], signer[nameSize:]...)
}

// SameHolder reports whether an ID that was recorded for a workload of the given namespace belongs to p's Holder, under any signer.
func (p Proof) SameHolder(id []byte, namespace string) bool {
	p.workload.Namespace = namespace
	return bytes.Equal(id, p.unscopedID()) || bytes.HasPrefix(id, p.ID()[:nameSize])
}

// unscopedID returns the identifier that servers without [state.ScopedEvidence] use for all namespaces.
func (p Proof) unscopedID() []byte {
	h := sha256.Sum256([]byte(p.Holder))
	return h[:]
}

// RecordID returns the identifier to put in the log entry that enrolls the machine. If the machine has already
// enrolled in the workload's namespace, the result identifies that record, so the state machine either
// recognizes a retry or rejects the entry.
//
// The scoped argument specifies whether all servers support [state.ScopedEvidence]. Until they do, RecordID
// prefers the unscoped identifier, because an older server would otherwise enroll the machine again.
func (p Proof) RecordID(st *state.State, now time.Time, scoped bool) []byte {
	id, unscoped := p.ID(), p.unscopedID()
	for used, by := range st.EvidenceInUse(id[:nameSize], now) {
		// Within one workload, the same name under another key is the same machine after a CA rotation.
		if by == nil || by.GetWorkload() == p.workload.String() || bytes.Equal(used.GetId(), id) {
			return used.GetId()
		}
	}
	for _, by := range st.EvidenceInUse(unscoped, now) {
		// An unscoped record whose instance is gone does not reveal its namespace. It applies to all namespaces
		// until it expires, because the attestation data could otherwise be replayed.
		if by == nil || strings.HasPrefix(by.GetWorkload(), p.workload.Namespace+"/") {
			return unscoped
		}
		scoped = true // another namespace has taken the unscoped identifier
	}
	if scoped {
		return id
	}
	return unscoped
}
