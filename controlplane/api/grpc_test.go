package api

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/tokens"
	"github.com/ztmesh/ztmesh/internal/wire/errinfo"
	"github.com/ztmesh/ztmesh/internal/wire/pinnedtext"
	"github.com/ztmesh/ztmesh/internal/zttest/errinfotest"
	"github.com/ztmesh/ztmesh/store/state"
)

// TestCVE_2022_24687_PanicIsOneCallsError checks that a panic fails only the call that caused it, and that
// the caller does not see the panic message.
func TestCVE_2022_24687_PanicIsOneCallsError(t *testing.T) {
	t.Parallel()
	for name, f := range map[string]func() error{
		"a panic": func() error { panic("a private key") },
		"an index": func() error {
			var none []string
			_ = none[len(none):][0]
			return nil
		},
	} {
		err := guard(f)
		if err == nil || !strings.Contains(err.Error(), "goroutine") {
			t.Fatalf("%s: %v, want a stack for the log", name, err)
		}
		st, inside := apierr.Status(err)
		if st.Code() != codes.Internal || !inside || strings.Contains(st.Message(), "a private key") || strings.Contains(st.Message(), "goroutine") {
			t.Errorf("%s: the caller sees %v", name, st)
		}
	}
}

// TestErrorReasons checks that clients recognize each error by its reason alone, and that released clients, which ignore
// the reason, still recognize its message.
func TestErrorReasons(t *testing.T) {
	t.Parallel()
	admin, web := Principal{Role: RoleAdmin, Name: "al"}, spec.Ref{Namespace: "shop", Name: "web"}
	rejected := attestationError(t.Context(), web, errors.New("the token has expired"))
	for err, reason := range map[error]errinfo.Reason{
		state.ErrTokenInvalid:  errinfo.TokenRejected,
		state.ErrEvidenceUsed:  errinfo.EvidenceRejected,
		rejected:               errinfo.EvidenceRejected,
		errLoginExpired(admin): errinfo.LoginExpired,
		errNoRole(admin):       errinfo.NoRole,
		rejectKey(admin):       errinfo.NoRole,
		errRemoved:             errinfo.ServerRemoved,
		errRequest:             errinfo.CSRRejected,

		attestationError(t.Context(), web, tokens.ErrNoKeys): errinfo.ProviderUnavailable,
	} {
		st, hidden := apierr.Status(fmt.Errorf("a private detail: %w", err))
		if hidden || strings.Contains(st.Message(), "private") {
			t.Errorf("%v: got the message %q, want one without the text of the wrapping error", err, st.Message())
		}
		errinfotest.Check(t, st.Err(), reason)
	}
	if got, _ := pinnedtext.NamespaceInRefusal(rejected.Error()); got != web.Namespace {
		t.Errorf("got the namespace %q for the logged reason %q, want %q", got, rejected, web.Namespace)
	}
}
