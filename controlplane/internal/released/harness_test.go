// Package released_test opens the data that the servers of releases have stored. The scenario in test/fixtures wrote the
// data. Never regenerate it.
package released_test

import (
	"archive/tar"
	"bufio"
	"bytes"
	"compress/gzip"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protodelim"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/controlplane/datadir"
	"github.com/ztmesh/ztmesh/identity"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store"
	"github.com/ztmesh/ztmesh/store/state"
)

const patience = time.Minute

// A release names a directory in testdata, and lists the values that differ between two runs of the scenario.
type release struct {
	commit                     string
	stateHash, nodeAddress     string // in cluster.tar.gz
	peer, unaware, joinKeyHash string // in markers
	hasPeople                  bool   // the server has records of people and session checks
}

var releases = []release{{
	commit: "624cc9fd", stateHash: "57570edfa242e54740940f42e19760a7bb3ef4430780c134f0f4de624e40eef2", nodeAddress: "127.0.0.1:40655",
	peer: "127.0.0.1:45299", unaware: "d09654b5668bac62bdc6ab0698abc325", joinKeyHash: "044958edf09a8e12477ef83c785103183ab46ab434bbfa3b0d33055b5eb6b0c7",
}, {
	commit: "c678d4a8", stateHash: "b6af5edab885d7dae24268dc6ca1150ff6d1bece988ef30f3e42f0051bc8a4ee", nodeAddress: "127.0.0.1:35279",
	peer: "127.0.0.1:36261", unaware: "dd898f6acb124914a566fe2dbcba2762", joinKeyHash: "05c4616f91e7ce57ab66a794a19fba2195cfa36d484740619ff64704da9ed771",
	hasPeople: true,
}}

func (r release) fixture(name string) string { return filepath.Join("testdata", r.commit, name) }

// eachRelease runs a test in parallel with the data of each release.
func eachRelease(t *testing.T, test func(*testing.T, release)) {
	t.Parallel()
	for _, r := range releases {
		t.Run(r.commit, func(t *testing.T) {
			t.Parallel()
			test(t, r)
		})
	}
}

var (
	update = flag.Bool("update", false, "write missing golden files")
	quiet  = slog.New(slog.DiscardHandler)
)

// TestMain disables DNS, because a server contacts the identity provider and the ACME server in the stored spec. The
// setting affects the whole process, which is why these tests have their own package.
func TestMain(m *testing.M) {
	net.DefaultResolver = &net.Resolver{PreferGo: true, Dial: func(context.Context, string, string) (net.Conn, error) {
		return nil, errors.New("these tests do not send DNS queries")
	}}
	m.Run()
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func must[T any](v T, err error) func(*testing.T) T {
	return func(t *testing.T) T {
		t.Helper()
		check(t, err)
		return v
	}
}

func equal[T any](t *testing.T, what string, got, want T) {
	t.Helper()
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("%s (-want +got):\n%s", what, diff)
	}
}

// A cluster is an extracted copy of cluster.tar.gz.
type cluster struct {
	release
	dir string
	now func() time.Time // starts at the time when the released server stopped, so that nothing has expired
}

func unpack(t *testing.T, r release) *cluster {
	c := &cluster{release: r, dir: t.TempDir()}
	archive := tar.NewReader(must(gzip.NewReader(bytes.NewReader(must(os.ReadFile(r.fixture("cluster.tar.gz")))(t))))(t))
	for h, err := archive.Next(); err != io.EOF; h, err = archive.Next() {
		if check(t, err); h.FileInfo().IsDir() {
			check(t, os.Mkdir(c.path(h.Name), 0o700))
		} else {
			check(t, os.WriteFile(c.path(h.Name), must(io.ReadAll(archive))(t), 0o600))
		}
	}
	stopped, began := must(time.Parse(time.RFC3339, strings.TrimSpace(c.read(t, "stopped"))))(t), time.Now()
	c.now = func() time.Time { return stopped.Add(time.Since(began)) }
	return c
}

func (c *cluster) path(name string) string { return filepath.Join(c.dir, name) }

func (c *cluster) read(t *testing.T, name string) string {
	return string(must(os.ReadFile(c.path(name)))(t))
}

func (c *cluster) kek() string { return "file:" + c.path("d.kek") }

// open reads a data directory without starting a server.
func (c *cluster) open(t *testing.T, dir string) (*datadir.Member, *state.State) {
	m := must(datadir.Open(datadir.Config{Dir: datadir.Dir(c.path(dir)), KEK: c.kek(), Now: c.now}))(t)
	st := must(store.ReadOffline(store.Config{ID: m.ID, Dir: m.Dir.Log(), Cipher: m.DataKeys, Logger: quiet, Now: c.now}))(t).State
	check(t, st.Check())
	return m, st
}

// serve runs a server until the test ends. It returns a client with the released admin credential.
func (c *cluster) serve(t *testing.T, dir string) *client.Client {
	check(t, os.RemoveAll(datadir.Dir(c.path(dir)).Addresses())) // another test may be about to use the saved ports
	cfg := controlplane.Default()
	cfg.DataDir, cfg.KEK, cfg.Now, cfg.Logger = c.path(dir), c.kek(), c.now, slog.New(slog.NewTextHandler(t.Output(), nil))
	cfg.AdminListen, cfg.NodeListen, cfg.ClusterListen, cfg.LocalListen = "127.0.0.1:0", "127.0.0.1:0", "127.0.0.1:0", "127.0.0.1:0"
	cfg.Timing = store.Timing{Heartbeat: 200 * time.Millisecond, Election: 200 * time.Millisecond, Lease: 100 * time.Millisecond}
	cfg.Resolution.Resolver = net.DefaultResolver
	server, ended := must(controlplane.New(cfg))(t), make(chan error, 1)
	go func() { ended <- server.Run(t.Context()) }()
	select {
	case <-server.Ready():
	case err := <-ended:
		t.Fatal(err)
	}
	t.Cleanup(func() { check(t, <-ended) })
	admin, _ := must(identity.LoadContexts(c.path("d.admin.yaml")))(t).Find("")
	admin.Servers = []string{server.Addresses().Admin}
	api := must(client.New(admin, client.Options{Now: c.now, Timeout: patience}))(t)
	t.Cleanup(func() { api.Close() })
	return api
}

// recordsOf returns the records of a state's snapshot, without the final checksum.
func recordsOf(t *testing.T, st *state.State) (records []*logv1.Record) {
	var snapshot bytes.Buffer
	must(st.WriteTo(&snapshot))(t)
	for in := bufio.NewReader(&snapshot); ; {
		r := &logv1.Record{}
		if check(t, protodelim.UnmarshalFrom(in, r)); r.GetEnd() != nil {
			return records
		}
		records = append(records, r)
	}
}

// receive returns the items in all responses of a stream.
func receive[Response, Item any](t *testing.T, stream grpc.ServerStreamingClient[Response], items func(*Response) []Item) (all []Item) {
	t.Helper()
	for resp, err := stream.Recv(); err != io.EOF; resp, err = stream.Recv() {
		check(t, err)
		all = append(all, items(resp)...)
	}
	return all
}

// golden compares messages with the messages that the release's own code read from the fixture. It ignores the fields
// that the golden file lacks, because later versions may add fields.
func golden[M proto.Message](t *testing.T, r release, name string, messages []M) {
	t.Helper()
	var text bytes.Buffer
	for _, m := range messages {
		check(t, json.Compact(&text, must(protojson.Marshal(m))(t)))
		text.WriteByte('\n')
	}
	file := r.fixture(name + ".jsonl")
	if _, err := os.Stat(file); *update && errors.Is(err, os.ErrNotExist) {
		check(t, os.WriteFile(file, text.Bytes(), 0o644))
	}
	decode := func(text []byte) (values []any) {
		for line := range bytes.Lines(text) {
			values = append(values, nil)
			check(t, json.Unmarshal(line, &values[len(values)-1]))
		}
		return values
	}
	isAdded := func(p cmp.Path) bool {
		_, inObject := p.Last().(cmp.MapIndex)
		want, _ := p.Last().Values()
		return inObject && !want.IsValid()
	}
	if diff := cmp.Diff(decode(must(os.ReadFile(file))(t)), decode(text.Bytes()), cmp.FilterPath(isAdded, cmp.Ignore()), cmpopts.EquateApprox(1e-9, 0)); diff != "" {
		t.Errorf("%s (-released +got):\n%s", file, diff)
	}
}
