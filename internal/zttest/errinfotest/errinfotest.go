// Package errinfotest checks the API errors that have a reason.
package errinfotest

import (
	"testing"

	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/internal/wire/errinfo"
)

// Check reports an error unless current clients recognize err regardless of its message, and released clients recognize
// it by its message.
func Check(t testing.TB, err error, want errinfo.Reason) {
	t.Helper()
	st := status.Convert(err)
	if !want.Matches(status.Error(st.Code(), st.Message())) {
		t.Errorf("%v: the message lacks the phrase that released clients match; see package pinnedtext", err)
	}
	reworded := st.Proto()
	if reworded != nil {
		reworded.Message = "reworded"
	}
	if !want.Matches(status.ErrorProto(reworded)) {
		t.Errorf("%v: got the details %v, want %v", err, st.Details(), want.Status("").Details())
	}
}
