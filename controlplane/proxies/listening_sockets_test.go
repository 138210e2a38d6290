package proxies

import (
	"strings"
	"testing"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestSocketsOf checks that a response that omits the socket list is never interpreted as a host without
// sockets.
func TestSocketsOf(t *testing.T) {
	for want, got := range map[string]*ztv1.HostSockets{
		"its agent is too old to list sockets": socketsOf(&ztv1.ConfirmRequest{Digests: map[string]string{"a": "b"}}, nil),
		"its agent does not respond":           socketsOf(nil, errAgentSilent),
		"its agent's response is too large":    socketsOf(&ztv1.ConfirmRequest{Sockets: &ztv1.HostSockets{Network: strings.Repeat("x", maxSocketBytes)}}, nil),
		"":                                     socketsOf(&ztv1.ConfirmRequest{Sockets: &ztv1.HostSockets{}}, nil),
	} {
		if got.Error != want {
			t.Errorf("got %q, want %q", got.Error, want)
		}
	}
}
