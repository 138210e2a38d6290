package spec_test

import (
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func TestTrimExcept(t *testing.T) {
	to := &ztv1.Target{Methods: []string{"GET", "PUT"}, Paths: []string{"/api/**"}}
	got := spec.TrimExcept([]*ztv1.Except{
		{Methods: []string{"DELETE", "PUT"}, Paths: []string{"/admin", "/API/x"}},
		{Methods: []string{"PUT"}, Paths: []string{"/admin"}},
		{Methods: []string{"DELETE"}},
	}, to)
	if want := (&ztv1.Except{Methods: []string{"PUT"}, Paths: []string{"/API/x"}}); len(got) != 1 || !proto.Equal(got[0], want) {
		t.Errorf("got %v, want %v", got, want)
	}
}
