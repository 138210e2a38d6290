package reviewcmd

import (
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/pinnedtext"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func TestHoldAfterFailedRead(t *testing.T) {
	d := &spec.Document{Document: &ztv1.Document{
		Metadata: &ztv1.Metadata{Labels: map[string]string{spec.TemporaryLabel: spec.TemporaryValue}},
		Spec:     &ztv1.Document_Exception{Exception: &ztv1.Exception{}},
	}}
	var s suggested
	s.before = &learn.Judge{}
	for _, c := range []struct {
		unread    string
		closeIdle []string
		held      bool
	}{
		{"the server cannot read apiservices", nil, true},
		{"the server cannot read apiservices", []string{allIdle}, false},
		{"the server may not read apiservices", nil, false},
	} {
		e := expectations{asked: true, unread: []string{c.unread}}
		e.failed = pinnedtext.RequestFailed(&ztv1.ListExpectedCallsResponse{Unread: e.unread})
		if got := s.hold(e, suggestOptions{closeIdle: c.closeIdle})(d); (got != "") != c.held {
			t.Errorf("%+v: got the reason %q", c, got)
		}
	}
}
