// Package apierr defines the errors that the API returns to its callers. Each error has a gRPC code and a
// message written for the caller. Status maps all other errors to a gRPC status without exposing internal
// details.
package apierr

import (
	"context"
	"errors"
	"fmt"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/protoadapt"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/errinfo"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// Errors from the replicated log and from request validation. Package state defines additional errors.
var (
	// ErrNoLeader is returned when this server is not the leader or has lost leadership. Nothing was
	// proposed.
	ErrNoLeader = errors.New("no leader")
	// ErrUnknown is returned when a proposal may or may not take effect. The only way to find out is to retry
	// with the same idempotency key.
	ErrUnknown = errors.New("outcome unknown")
	// ErrNotRecorded is returned when a request could not be written to the audit log. Nothing was changed.
	ErrNotRecorded = errors.New("not recorded")
	// ErrFull is returned when the leader's disk is too full to accept changes that grow the state. Nothing
	// was proposed.
	ErrFull = errors.New("disk full")
	// ErrClock is returned while this server's clock differs too much from the other servers' clocks. Until
	// the clock is corrected, the server does not propose entries or sign certificates.
	ErrClock = errors.New("this server's clock is out of sync")
	// ErrTooLarge is returned when an entry exceeds the log's size limit. Nothing was proposed.
	ErrTooLarge = errors.New("too large")
	// ErrOtherKey is returned when a joining server does not have the required key-encryption key. Wrap it to
	// add details. The API client receives the full text of the wrapping error, including those details.
	ErrOtherKey = errors.New("key-encryption key")
	// ErrEvidence is returned when attestation data or a login is rejected. The caller receives only this
	// fixed text. Any details that a wrapping error adds are recorded only on the servers.
	ErrEvidence = errors.New("evidence refused")
)

// refusal is an error whose message is safe to send to the caller.
type refusal struct {
	code    codes.Code
	message string
	details []protoadapt.MessageV1
}

func (r *refusal) Error() string { return r.message }

// Errorf returns an error with a gRPC code and a formatted message that is sent to the caller.
func Errorf(code codes.Code, format string, args ...any) error {
	return &refusal{code: code, message: fmt.Sprintf(format, args...)}
}

// ErrRequest is returned for a rejected certificate request.
var ErrRequest = errinfo.CSRRejected.Errorf(
	"certificate request refused: it needs an ECDSA key on P-256 or P-384, a signature by that key, and no name but that of the certificate")

// WithDetail returns an error with a gRPC code, a message for the caller and a machine-readable detail.
func WithDetail(code codes.Code, message string, detail proto.Message) error {
	return &refusal{code: code, message: message, details: []protoadapt.MessageV1{protoadapt.MessageV1Of(detail)}}
}

// Invalid returns the error for an invalid spec. The error's detail lists all the problems.
func Invalid(problems spec.Problems) error {
	detail := &ztv1.Problems{Problems: Problems(problems)}
	n := "1 problem"
	if len(problems) != 1 {
		n = fmt.Sprintf("%d problems", len(problems))
	}
	return &refusal{
		code:    codes.InvalidArgument,
		message: n + "; nothing was applied",
		details: []protoadapt.MessageV1{protoadapt.MessageV1Of(detail)},
	}
}

// Problems converts spec problems to their API representation.
func Problems(problems spec.Problems) (out []*ztv1.Problem) {
	for _, p := range problems {
		out = append(out, &ztv1.Problem{
			Code: p.Code, File: p.File, Line: uint32(p.Line), Column: uint32(p.Column),
			Path: p.Path, Message: p.Message, Hint: p.Hint,
		})
	}
	return out
}

// UnknownOutcome wraps ErrUnknown and adds the idempotency key that a retry must use. The Key field is empty
// if the request had no idempotency key.
type UnknownOutcome struct {
	Key string
	Err error
}

func (u *UnknownOutcome) Error() string { return u.Err.Error() }

// Unwrap returns the cause.
func (u *UnknownOutcome) Unwrap() error { return u.Err }

// Status converts an error to the gRPC status that is sent to the caller. The second result is true if the
// status hides the error's text, in which case the server should log the error.
func Status(err error) (*status.Status, bool) {
	var r *refusal
	var reasoned *errinfo.Error
	var stale *state.StaleBaseError
	var format *state.FormatError
	switch {
	case errors.Is(err, ErrEvidence), errors.Is(err, state.ErrEvidenceUsed): // takes precedence over any wrapped cause
		return errinfo.EvidenceRejected.Status(ErrEvidence.Error()), false
	case errors.As(err, &reasoned):
		return reasoned.GRPCStatus(), false
	case errors.As(err, &r):
		st := status.New(r.code, r.message)
		if len(r.details) > 0 {
			if with, derr := st.WithDetails(r.details...); derr == nil {
				st = with
			}
		}
		return st, false
	case errors.As(err, &stale):
		return detailed(codes.Aborted, "stale base: "+stale.Error(), &ztv1.StaleBase{Current: stale.Current}), false
	case errors.Is(err, ErrUnknown): // takes precedence over any wrapped cause
		detail := &ztv1.OutcomeUnknown{}
		if u := (*UnknownOutcome)(nil); errors.As(err, &u) {
			detail.IdempotencyKey = u.Key
		}
		return detailed(codes.DeadlineExceeded, "outcome unknown: the change may or may not take effect; retry with the same idempotency key", detail), false
	case errors.Is(err, ErrNoLeader):
		// Keep the phrase "nothing was changed" in this message and the following messages, because tests of
		// consistency match it; see package ledger.
		return detailed(codes.Unavailable, "no leader: the cluster has no quorum or is electing a leader; nothing was changed", &ztv1.NothingChanged{}), false
	case errors.Is(err, ErrClock):
		return detailed(codes.Unavailable, err.Error()+"; nothing was changed", &ztv1.NothingChanged{}), false
	case errors.As(err, &format):
		return status.New(codes.FailedPrecondition, format.Error()+"; upgrade that server, or remove it with \"ztctl members remove\"; nothing was changed"), false
	case errors.Is(err, ErrNotRecorded):
		return detailed(codes.Unavailable, "the leader cannot write its audit log because its disk is full or failing; nothing was changed", &ztv1.NothingChanged{}), false
	case errors.Is(err, ErrFull):
		return status.New(codes.ResourceExhausted, "the leader's disk is nearly full and no other server can take over, so nothing was "+
			"changed. Free up space in the leader's data directory (\"ztctl members list\" shows which "+
			"server is the leader). Reads, removals, blocks and renewals still work"), false
	case errors.Is(err, ErrTooLarge):
		return status.New(codes.ResourceExhausted, "the change is too large for one revision; apply it in smaller parts"), false
	case errors.Is(err, ErrOtherKey):
		return status.New(codes.FailedPrecondition, err.Error()), false
	case errors.Is(err, state.ErrRootKeyReplaced):
		return status.New(codes.FailedPrecondition, "another key rotation finished first; run \"ztctl key status\" to see the current key"), false
	case errors.Is(err, state.ErrTokenInvalid):
		return errinfo.TokenRejected.Status("token refused"), false
	case errors.Is(err, state.ErrKeyReused):
		return status.New(codes.AlreadyExists, "this idempotency key was already used for a different request"), false
	case errors.Is(err, state.ErrLastAdmin):
		return status.New(codes.FailedPrecondition, "this is the last admin with the admin role; add another admin first"), false
	case errors.Is(err, state.ErrRequestChanged):
		return status.New(codes.FailedPrecondition, err.Error()+"; nothing was changed"), false
	case errors.Is(err, state.ErrTooManyRequests):
		return status.New(codes.ResourceExhausted, err.Error()), false
	case errors.Is(err, state.ErrNotFound):
		return status.New(codes.NotFound, "not found"), false
	case errors.Is(err, context.DeadlineExceeded):
		return status.New(codes.DeadlineExceeded, "deadline exceeded"), false
	case errors.Is(err, context.Canceled):
		return status.New(codes.Canceled, "cancelled"), false
	}
	if st, ok := status.FromError(err); ok && err != nil {
		return st, false // already a status, such as the leader's response to a forwarded call
	}
	return status.New(codes.Internal, "internal error; see the server's log for details"), true
}

// detailed returns a status with a machine-readable detail.
func detailed(code codes.Code, message string, detail proto.Message) *status.Status {
	st := status.New(code, message)
	if with, err := st.WithDetails(protoadapt.MessageV1Of(detail)); err == nil {
		return with
	}
	return st
}
