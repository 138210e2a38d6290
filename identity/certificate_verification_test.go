package identity

import (
	"errors"
	"testing"

	"github.com/ztmesh/ztmesh/internal/wire/pinnedtext"
)

func TestPeerErrorIsRecognized(t *testing.T) {
	if err := peerError(errors.New("the chain is too long")); !pinnedtext.BadCertificate(err.Error()) {
		t.Errorf("servers would not record a handshake that fails with %q; see package pinnedtext", err)
	}
}
