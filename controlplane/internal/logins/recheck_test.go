package logins

import (
	"errors"
	"testing"

	"github.com/ztmesh/ztmesh/internal/wire/pinnedtext"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
)

// TestSetProblem checks that the field of a problem agrees with its text, which older servers match.
func TestSetProblem(t *testing.T) {
	t.Parallel()
	e := entry{Session: &edgev1.Session{}}
	for _, tt := range []struct {
		err  error
		want edgev1.RecheckFailure
	}{
		{errNoRefreshToken, edgev1.RecheckFailure_RECHECK_FAILURE_NO_REFRESH_TOKEN},
		{errors.New("timeout"), edgev1.RecheckFailure_RECHECK_FAILURE_UNSPECIFIED},
		{errHolderDown, edgev1.RecheckFailure_RECHECK_FAILURE_HOLDER_UNREACHABLE},
		{nil, edgev1.RecheckFailure_RECHECK_FAILURE_UNSPECIFIED},
	} {
		e.setProblem(tt.err)
		if e.Failure != tt.want || pinnedtext.RecheckFailure(&edgev1.Session{Problem: e.Problem}) != tt.want || (e.Problem == "") != (tt.err == nil) {
			t.Errorf("%v: got %v, want %v", tt.err, e.Session, tt.want)
		}
	}
}
