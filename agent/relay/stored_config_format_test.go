package relay

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"

	"github.com/ztmesh/ztmesh/internal/disk/files"
	"github.com/ztmesh/ztmesh/xds"
)

const manyClusters = perRecord + minCompressed

func clusterBody(name string) string { return name + strings.Repeat(" setting", 200) }

func acceptManyClusters(t *testing.T, s *store) {
	t.Helper()
	m := &discoveryv3.DeltaDiscoveryResponse{TypeUrl: xds.ClusterType}
	for i := range manyClusters {
		r := resources(fmt.Sprint("c", i, "=1"))[0]
		r.Resource.Value = []byte(clusterBody(r.Name))
		m.Resources = append(m.Resources, r)
	}
	check(t, s.accept(1, m, false))
}

// openCopy opens a copy of a store's file, and also returns the file's content.
func openCopy(t *testing.T, path string) (*store, []byte) {
	t.Helper()
	content, err := os.ReadFile(path)
	check(t, err)
	path = filepath.Join(t.TempDir(), "accepted.xds")
	check(t, os.WriteFile(path, content, 0o600))
	s := openStore(files.OS{}, path, func() time.Time { return noon })
	t.Cleanup(s.close)
	return s, content
}

func wantManyClusters(t *testing.T, path, magic string) {
	t.Helper()
	s, content := openCopy(t, path)
	check(t, s.checkUsable())
	if small := len(content) < 100*manyClusters; !bytes.HasPrefix(content, []byte(magic)) || small != (magic == fileMagic) {
		t.Errorf("the file has %d bytes in the format %q, want the format %q", len(content), content[:len(magic)], magic)
	}
	for i := range manyClusters {
		name := fmt.Sprint("c", i)
		if r := s.get(xds.ClusterType, name); string(r.GetResource().GetValue()) != clusterBody(name) {
			t.Fatalf("%s: got %v", name, r)
		}
	}
}

// TestFormat2 opens a file with compressed records. Never regenerate the golden file.
func TestFormat2(t *testing.T) {
	const golden = "testdata/accepted-2.xds"
	if _, err := os.Stat(golden); *update && errors.Is(err, fs.ErrNotExist) {
		s := openStore(files.OS{}, golden, func() time.Time { return noon })
		acceptManyClusters(t, s)
		check(t, s.confirm(time.Minute))
		s.close()
	}
	wantManyClusters(t, golden, fileMagic)
}

// TestMigration checks that a file keeps format 1 until it is rewritten, and loses nothing then.
func TestMigration(t *testing.T) {
	s, _ := openCopy(t, "testdata/accepted-1.xds")
	acceptManyClusters(t, s)
	wantManyClusters(t, s.path, firstMagic)
	s.rewrite()
	wantManyClusters(t, s.path, fileMagic)
	if s, _ = openCopy(t, s.path); s.get(xds.RuntimeType, "zt/gates").GetVersion() != "7" {
		t.Error("the rewritten file lacks a resource of the original file")
	}
}
