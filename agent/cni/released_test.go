package cni_test

import (
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/agent/cni"
)

// TestReleasedChain checks that removing the plugin restores the Multus configuration that a release replaced.
func TestReleasedChain(t *testing.T) {
	for _, release := range []string{"624cc9fd", "c678d4a8"} {
		t.Run(release, func(t *testing.T) { testReleasedChain(t, release) })
	}
}

func testReleasedChain(t *testing.T, release string) {
	dir := t.TempDir()
	if err := os.CopyFS(dir, os.DirFS("testdata/"+release)); err != nil {
		t.Fatal(err)
	}
	if _, err := cni.Chain(dir, false); err != nil {
		t.Fatal(err)
	}
	var got map[string]string
	text, err := os.ReadFile(filepath.Join(dir, "00-multus.conf"))
	if err := errors.Join(err, json.Unmarshal(text, &got)); err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff(map[string]string{"cniVersion": "0.3.1", "name": "multus-cni-network", "type": "multus"}, got); diff != "" {
		t.Errorf("the configuration (-want +got):\n%s", diff)
	}
	if files, _ := os.ReadDir(dir); len(files) != 1 {
		t.Errorf("the directory has the files %v, want only the original file", files)
	}
}
