// Package errinfo defines the reasons by which programs tell API errors with the same gRPC code apart. A reason travels
// in a google.rpc.ErrorInfo detail, so the error's message is only for people.
package errinfo

import (
	"errors"
	"fmt"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/internal/wire/pinnedtext"
)

const domain = "ztmesh.dev"

// A Reason identifies one cause of an API error.
type Reason struct {
	name   string // part of the API, so it must not change
	code   codes.Code
	phrase pinnedtext.Phrase // recognizes the error of a server that predates the reason; nil if no such server sends it
}

var (
	// TokenRejected means that a join token is unknown, used, expired, or meant for another purpose.
	TokenRejected = Reason{"TOKEN_REJECTED", codes.PermissionDenied, pinnedtext.TokenRejected}
	// EvidenceRejected means that attestation data or a login was rejected.
	EvidenceRejected = Reason{"EVIDENCE_REJECTED", codes.PermissionDenied, pinnedtext.EvidenceRejected}
	// LoginExpired means that an admin must log in again.
	LoginExpired = Reason{"LOGIN_EXPIRED", codes.PermissionDenied, pinnedtext.LoginExpired}
	// NoRole means that the caller's certificate belongs to no current admin.
	NoRole = Reason{"NO_ROLE", codes.PermissionDenied, pinnedtext.NoRole}
	// ProviderUnavailable means that the server lacks the keys of an identity provider.
	ProviderUnavailable = Reason{"PROVIDER_UNAVAILABLE", codes.Unavailable, pinnedtext.ProviderUnavailable}
	// DuplicateInstance means that another machine is running the caller's instance. Agents of every version retry
	// its code, so a machine that has really moved is admitted as soon as its previous connection times out.
	DuplicateInstance = Reason{"DUPLICATE_INSTANCE", codes.Aborted, pinnedtext.DuplicateInstance}
	// WrongKEK means that a joining server has key-encryption keys, but not that of the cluster.
	WrongKEK = Reason{"WRONG_KEK", codes.FailedPrecondition, pinnedtext.WrongKEK}
	// ServerRemoved means that the calling server has been removed from the cluster.
	ServerRemoved = Reason{"SERVER_REMOVED", codes.PermissionDenied, pinnedtext.ServerRemoved}
	// CSRRejected means that a certificate request has a bad signature, an unsupported key, or a foreign name.
	CSRRejected = Reason{"CSR_REJECTED", codes.InvalidArgument, pinnedtext.CSRRejected}
)

// Status returns a status with the reason, its code and a message.
func (r Reason) Status(message string) *status.Status {
	st := status.New(r.code, message)
	if with, err := st.WithDetails(&errdetails.ErrorInfo{Domain: domain, Reason: r.name}); err == nil {
		return with
	}
	return st
}

// Errorf returns an *Error with the reason. The caller of the API receives the whole message.
func (r Reason) Errorf(format string, args ...any) error {
	return &Error{reason: r, err: fmt.Errorf(format, args...)}
}

// Matches reports whether err is, or wraps, a status with the reason. The message matters only if the status has no reason.
func (r Reason) Matches(err error) bool {
	// status.FromError would add the text of the wrapping errors to the message.
	inner, ok := errors.AsType[interface {
		error
		GRPCStatus() *status.Status
	}](err)
	if !ok {
		return false
	}
	st := inner.GRPCStatus()
	for _, detail := range st.Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok && info.Domain == domain {
			return info.Reason == r.name
		}
	}
	return st.Code() == r.code && r.phrase != nil && r.phrase(st.Message())
}

// Error is an error with a reason.
type Error struct {
	reason Reason
	err    error
}

func (e *Error) Error() string { return e.err.Error() }

// Unwrap returns the error that was formatted from the message and its arguments.
func (e *Error) Unwrap() error { return e.err }

// GRPCStatus returns the status that is sent to the caller.
func (e *Error) GRPCStatus() *status.Status { return e.reason.Status(e.Error()) }
