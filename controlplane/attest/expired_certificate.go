package attest

import (
	"bytes"
	"errors"
	"time"

	"github.com/ztmesh/ztmesh/identity"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// VerifyReturn verifies a request from an instance that needs to replace an expired node certificate, and
// returns the time at which that certificate expired. The instance must prove that it has the expired
// certificate's private key. It must also request the new certificate for the same key, so keyHash, the hash
// of the requested key, must match the expired certificate.
func VerifyReturn(st *state.State, workload string, r *ztv1.ReturnRequest, keyHash []byte, now time.Time) (ended time.Time, err error) {
	chain, err := parseChain(r.GetProof())
	if err != nil {
		return ended, err
	}
	roots, err := identity.ParseDER(st.Roots())
	if err != nil {
		return ended, err
	}
	instance, ended, err := identity.VerifyEndedNode(chain, st.TrustDomain(), roots)
	if err != nil {
		return ended, err
	}
	if pin := identity.PinOf(chain[0]); instance != r.GetInstance() || !bytes.Equal(pin[:], keyHash) {
		return ended, errors.New("the certificate does not match the instance or the key in the request")
	}
	claim := identity.KeyClaim{
		Purpose: "return", Cluster: st.TrustDomain(), Workload: workload, Instance: instance, NodeKey: keyHash,
		SignedAt: r.GetProof().GetSignedAt().AsTime(),
	}
	return ended, claim.Verify(chain[0], r.GetProof().GetSignature(), now)
}
