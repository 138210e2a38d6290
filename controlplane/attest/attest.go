// Package attest verifies the evidence by which an instance enrols without a join token: on which machine it runs,
// and for which Unix user.
//
// A Workload says whose evidence it accepts (Attest in spec.proto). What its machines prove:
//
//	x509   the key of a certificate that the machine has already
//	token  a token of an IdentityProvider, such as a cloud's or a CI system's
//	aws    the instance identity document of Amazon EC2
//	spire  the key of a certificate that SPIRE has issued for the workload
//
// A pod shows a token of its service account instead (VerifyPod).
//
// Errors say exactly what is wrong. They are for the servers' logs, and not for the caller.
package attest

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/tokens"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// Request is an instance that asks to be enrolled.
type Request struct {
	Workload spec.Ref
	Instance string
	KeyHash  []byte // SHA-256 of the public key of its node certificate
	Evidence *ztv1.Evidence
}

// Proof is what evidence proves.
type Proof struct {
	Holder string     // names the machine and the Unix user
	Until  time.Time  // when the same evidence proves nothing any more
	Method string     // "x509", "token", "aws", "spire" or "kubernetes"
	Pod    *logv1.Pod // nil unless it is one
}

// ID returns the id of Holder in the log (UsedEvidence).
func (p Proof) ID() []byte {
	h := sha256.Sum256([]byte(p.Holder))
	return h[:]
}

// Verifier verifies evidence.
type Verifier struct {
	Tokens   *tokens.Verifier
	Clusters Clusters
	Now      func() time.Time
}

// Verify returns what the evidence of a request proves, if the rules of its workload accept it. The state and the
// index have what verifies it.
func (v *Verifier) Verify(ctx context.Context, st *state.State, ix *policy.Index, rules *ztv1.Attest, r Request) (Proof, error) {
	if want, got := rules.GetUser(), r.Evidence.GetUser(); want != "" && want != got {
		return Proof{}, fmt.Errorf("for the Unix user %q, and attest.user of the workload is %q", got, want)
	}
	c := check{v.Now(), st, ix, rules, r}
	var p Proof
	var machine string
	var err error
	switch e := r.Evidence.GetProof().(type) {
	case *ztv1.Evidence_X509:
		p.Method = "x509"
		machine, p.Until, err = c.certificate(e.X509)
	case *ztv1.Evidence_Token:
		p.Method = "token"
		machine, p.Until, err = c.token(ctx, v.Tokens, e.Token)
	case *ztv1.Evidence_Aws:
		p.Method = "aws"
		machine, p.Until, err = c.document(e.Aws)
	case *ztv1.Evidence_Spire:
		p.Method = "spire"
		machine, p.Until, err = c.svid(e.Spire)
	default:
		return Proof{}, errors.New("there is no evidence that this version knows")
	}
	if err != nil {
		return Proof{}, fmt.Errorf("%s: %w", p.Method, err)
	}
	// The user of the rules, and not the one of the evidence: a machine may name any.
	p.Holder = fmt.Sprintf("%s %s, user %q", p.Method, machine, rules.GetUser())
	return p, nil
}

// check is what the evidence of one request is verified with.
type check struct {
	now   time.Time
	state *state.State
	index *policy.Index
	rules *ztv1.Attest
	Request
}
