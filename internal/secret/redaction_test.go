package secret_test

import (
	"fmt"
	"testing"

	"github.com/ztmesh/ztmesh/internal/secret"
)

func TestBytesAreACopy(t *testing.T) {
	in := []byte("secret")
	s := secret.New(in)
	in[0] = 'x'
	s.Reveal()[1] = 'x'
	if string(s.Reveal()) != "secret" {
		t.Errorf("changed to %q", s.Reveal())
	}
	if !(secret.Bytes{}).IsZero() || s.IsZero() {
		t.Error("IsZero")
	}
	if got := fmt.Sprint(s, secret.Bytes{}); got != "[redacted] [redacted]" {
		t.Errorf("prints %q", got)
	}
}
