package accesscmd

import (
	"errors"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
)

func TestReadCode(t *testing.T) {
	long := strings.Repeat("a", 6000)
	if code, err := readCode(strings.NewReader("\r " + long + "x\x7f\r")); code != long || err != nil {
		t.Errorf("got %d bytes and %v, want the code without the erased character", len(code), err)
	}
	if _, err := readCode(strings.NewReader("abc\x03")); !errors.Is(err, app.ErrInterrupted) {
		t.Errorf("Ctrl-C gives %v", err)
	}
}
