package nodeclient_test

import (
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/agent/nodeclient"
)

// TestPendingInstance checks that a second enrollment attempt for a workload reuses the ID and key of the
// first attempt.
func TestPendingInstance(t *testing.T) {
	path := filepath.Join(t.TempDir(), "enrolling.json")
	open := func(workload string) nodeclient.Instance {
		t.Helper()
		e, err := nodeclient.PendingInstance(path, workload)
		if err != nil {
			t.Fatal(err)
		}
		return e
	}
	first := open("shop/web")
	if info, err := os.Stat(path); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("mode %v, %v", info.Mode(), err)
	}
	same := func(a, b nodeclient.Instance) bool { return reflect.DeepEqual(a.Key.Public(), b.Key.Public()) }
	if again := open("shop/web"); again.ID != first.ID || !same(again, first) {
		t.Error("the second attempt has another ID or key")
	}
	if other := open("shop/orders"); other.ID == first.ID || same(other, first) {
		t.Error("another workload has the same ID or key")
	}
	content, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(path, content[:len(content)-2], 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := nodeclient.PendingInstance(path, "shop/orders"); err == nil || !strings.Contains(err.Error(), path+" is corrupt; remove it") || strings.Contains(err.Error(), "PRIVATE") {
		t.Errorf("damaged file: %v", err)
	}
}
