package errinfo

import (
	"errors"
	"fmt"
	"io"
	"testing"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// TestReleasedErrors pins each reason's name, and the code and the messages that released servers send in its place.
func TestReleasedErrors(t *testing.T) {
	released := []struct {
		reason  Reason
		name    string
		code    codes.Code
		message string
	}{
		{TokenRejected, "TOKEN_REJECTED", codes.PermissionDenied, "token refused"},
		{EvidenceRejected, "EVIDENCE_REJECTED", codes.PermissionDenied, "evidence refused"},
		{LoginExpired, "LOGIN_EXPIRED", codes.PermissionDenied, "the login of admin/al has ended"},
		{LoginExpired, "LOGIN_EXPIRED", codes.PermissionDenied, "the login of admin/al has expired"},
		{NoRole, "NO_ROLE", codes.PermissionDenied, "admin/al has no role here"},
		{NoRole, "NO_ROLE", codes.PermissionDenied, "admin/al has no role here with this certificate: its key is not one of those"},
		{ProviderUnavailable, "PROVIDER_UNAVAILABLE", codes.Unavailable, "the keys of the identity provider are not available now; nothing was changed"},
		{ProviderUnavailable, "PROVIDER_UNAVAILABLE", codes.Unavailable, "the identity provider's keys are temporarily unavailable; nothing was changed"},
		{DuplicateInstance, "DUPLICATE_INSTANCE", codes.Aborted, "conflict: instance 1 of shop/web is already running at 192.0.2.1"},
		{WrongKEK, "WRONG_KEK", codes.FailedPrecondition, "key-encryption key: the cluster uses key-encryption key a, but the joining server has b"},
		{ServerRemoved, "SERVER_REMOVED", codes.PermissionDenied, "this server is not of the cluster any more; join again with a new token and a new data directory"},
		{CSRRejected, "CSR_REJECTED", codes.InvalidArgument, "certificate request refused: it needs an ECDSA key on P-256 or P-384, " +
			"a signature by that key, and no name but that of the certificate"},
	}
	for _, tt := range released {
		if tt.reason.name != tt.name || tt.reason.code != tt.code {
			t.Errorf("got the reason %s with the code %v, want %s with %v", tt.reason.name, tt.reason.code, tt.name, tt.code)
		}
		for _, other := range released {
			if got, want := other.reason.Matches(status.Error(tt.code, tt.message)), other.name == tt.name; got != want {
				t.Errorf("%s.Matches(%q) = %t, want %t", other.name, tt.message, got, want)
			}
		}
	}
}

func TestMatches(t *testing.T) {
	foreign, err := status.New(codes.PermissionDenied, "no").WithDetails(&errdetails.ErrorInfo{Domain: "example.com", Reason: TokenRejected.name})
	if err != nil {
		t.Fatal(err)
	}
	for name, tt := range map[string]struct {
		err  error
		want bool
	}{
		"a reworded message":             {TokenRejected.Status("no").Err(), true},
		"a wrapped error":                {fmt.Errorf("enroll: %w", TokenRejected.Errorf("no")), true},
		"an old server's wrapped error":  {fmt.Errorf("enroll: %w", status.Error(codes.PermissionDenied, "token refused")), true},
		"the phrase with another reason": {NoRole.Status("token refused").Err(), false},
		"the phrase with another code":   {status.Error(codes.Unavailable, "token refused"), false},
		"the phrase without a status":    {errors.New("token refused"), false},
		"a reason of another domain":     {foreign.Err(), false},
		"no error":                       {nil, false},
	} {
		if got := TokenRejected.Matches(tt.err); got != tt.want {
			t.Errorf("%s: got %t, want %t", name, got, tt.want)
		}
	}
	if err := WrongKEK.Errorf("reading: %w", io.EOF); !errors.Is(err, io.EOF) || status.Convert(err).Message() != "reading: EOF" {
		t.Errorf("got %v, want an error that wraps its cause and sends its whole message", err)
	}
}
