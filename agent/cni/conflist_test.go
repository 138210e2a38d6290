package cni_test

import (
	"context"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/agent/cni"
)

// files holds the contents of a directory by file name, without white space.
type files map[string]string

func (f files) write(t *testing.T, dir string) string {
	t.Helper()
	for name, content := range f {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(content), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	return dir
}

func (f files) with(more files) files {
	out := maps.Clone(f)
	maps.Copy(out, more)
	return out
}

// chain calls Chain until nothing changes, and compares the directory with the wanted files. CheckChain must fail
// exactly as long as Chain has work to do.
func chain(t *testing.T, dir string, wanted bool, want files) {
	t.Helper()
	for _, changes := range []bool{true, false} {
		problem := cni.CheckChain(dir, wanted)
		if changed, err := cni.Chain(dir, wanted); err != nil || (changed != "") != changes || (problem != nil) != changes {
			t.Fatalf("wanted %t: CheckChain returned %v, and Chain returned %q, %v; want a change: %t", wanted, problem, changed, err, changes)
		}
	}
	got := files{}
	entries, _ := os.ReadDir(dir)
	for _, e := range entries {
		raw, _ := os.ReadFile(filepath.Join(dir, e.Name()))
		got[e.Name()] = strings.Join(strings.Fields(string(raw)), "")
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("wanted %t (-want +got):\n%s", wanted, diff)
	}
}

const (
	capabilities = `"capabilities":{"io.kubernetes.cri.pod-annotations":true}`
	entry        = `{` + capabilities + `,"type":"ztmesh-cni"}`
	bridge       = `{"cniVersion":"0.4.0","mark":9007199254740993,"name":"pods","type":"bridge"}`
	thickMultus  = `{"cniVersion":"0.3.1","name":"multus-cni-network","type":"multus-shim"}`
	thinMultus   = `{"cniVersion":"0.3.1","delegates":[` + bridge + `],"name":"multus-cni-network","type":"multus"}`
)

func podsList(plugins ...string) string {
	return `{"cniVersion":"0.4.0","name":"pods","plugins":[` + strings.Join(plugins, ",") + `]}`
}

func multusList(plugins ...string) string {
	return `{"cniVersion":"0.3.1","name":"multus-cni-network","plugins":[` + strings.Join(plugins, ",") + `]}`
}

func TestChain(t *testing.T) {
	other := files{"00-notes.txt": "x", "99-broken.conf": "{"}
	for name, c := range map[string]struct{ before, after files }{
		"a list": {files{"10.conflist": podsList(bridge)}, files{"10.conflist": podsList(bridge, entry)}},
		"one plugin": {
			files{"10-net.conf": bridge},
			files{"10-net.conf": bridge, "10-net-ztmesh.conflist": podsList(bridge, entry)},
		},
		"thick Multus": {
			files{"00-multus.conf": thickMultus, "10-net.conf": bridge},
			files{"00-multus.conf": thickMultus, "10-net.conf": bridge, "00-multus-ztmesh.conflist": multusList(thickMultus, entry)},
		},
		"thin Multus": {
			files{"00-multus.conf": thinMultus, "10-net.conf": bridge},
			files{"00-multus.conflist": multusList(thinMultus, `{`+capabilities+`,"replaces":"00-multus.conf","type":"ztmesh-cni"}`), "10-net.conf": bridge},
		},
	} {
		t.Run(name, func(t *testing.T) {
			dir := c.before.with(other).write(t, t.TempDir())
			chain(t, dir, true, c.after.with(other))
			chain(t, dir, false, c.before.with(other))
		})
	}
}

// TestChainFollowsOwner restarts the thick variant of Multus, which deletes its file when it exits. On its next start,
// Multus delegates to the first file whose name does not start with "00-multus".
func TestChainFollowsOwner(t *testing.T) {
	network := files{"10-net.conf": bridge}
	multus := files{"00-multus.conf": thickMultus, "00-multus-ztmesh.conflist": multusList(thickMultus, entry)}
	dir := network.with(files{"00-multus.conf": thickMultus}).write(t, t.TempDir())
	chain(t, dir, true, network.with(multus))

	os.Remove(filepath.Join(dir, "00-multus.conf"))
	copied := network.with(files{"10-net-ztmesh.conflist": podsList(bridge, entry)})
	chain(t, dir, true, copied)

	files{"00-multus.conf": thickMultus}.write(t, dir)
	chain(t, dir, true, copied.with(multus))

	changed := strings.Replace(bridge, "bridge", "ptp", 1)
	files{"10-net.conf": changed}.write(t, dir)
	chain(t, dir, true, multus.with(files{"10-net.conf": changed, "10-net-ztmesh.conflist": podsList(changed, entry)}))
	chain(t, dir, false, files{"00-multus.conf": thickMultus, "10-net.conf": changed})
}

func TestChainErrors(t *testing.T) {
	for want, content := range map[string]files{
		"does not contain a network configuration yet": {},
		"05.conf: unexpected EOF":                      {"05.conf": "{"},
		"05.conflist names no plugin":                  {"05.conflist": podsList()},
		`05.conf has cniVersion "0.2.0"`:               {"05.conf": `{"cniVersion": "0.2.0", "type": "bridge"}`},
	} {
		dir := content.write(t, t.TempDir())
		_, err := cni.Chain(dir, true)
		for _, err := range []error{err, cni.CheckChain(dir, true)} {
			if err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("got %v, want %q", err, want)
			}
		}
	}
	if err := cni.CheckProgram(t.TempDir()); err == nil {
		t.Error("CheckProgram accepted an empty directory")
	}
}

// TestKeepChained imitates Cilium. With cni.exclusive, Cilium restores its file after each change. Otherwise, Cilium
// writes the file only when it starts.
func TestKeepChained(t *testing.T) {
	cilium := files{"05-cilium.conflist": `{"cniVersion":"0.3.1","name":"cilium","plugins":[{"type":"cilium-cni"}]}`}
	const hint = "cni.exclusive=false"
	for _, exclusive := range []bool{true, false} {
		synctest.Test(t, func(t *testing.T) {
			dir := cilium.write(t, t.TempDir())
			var log strings.Builder
			ctx, cancel := context.WithCancel(t.Context())
			go cni.KeepChained(ctx, dir, true, slog.New(slog.NewTextHandler(&log, nil)))
			for second := range 8 {
				time.Sleep(time.Second)
				synctest.Wait()
				if exclusive || second == 3 {
					cilium.write(t, dir)
				}
			}
			cancel()
			synctest.Wait()
			wantWarnings := 0
			if exclusive {
				wantWarnings = 1
			}
			if strings.Count(log.String(), "level=WARN") != wantWarnings || strings.Contains(log.String(), hint) != exclusive {
				t.Errorf("exclusive %t: unexpected log:\n%s", exclusive, &log)
			}
			if err := cni.CheckChain(dir, true); (err != nil) != exclusive || err != nil && !strings.Contains(err.Error(), hint) {
				t.Errorf("exclusive %t: CheckChain returned %v", exclusive, err)
			}
		})
	}
}
