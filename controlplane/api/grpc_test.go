package api

import (
	"strings"
	"testing"

	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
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
