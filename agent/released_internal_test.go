package agent

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/testing/protocmp"

	"github.com/ztmesh/ztmesh/agent/internal/connections"
	"github.com/ztmesh/ztmesh/agent/internal/direct"
	"github.com/ztmesh/ztmesh/agent/internal/reporting"
	"github.com/ztmesh/ztmesh/agent/nodeclient"
	"github.com/ztmesh/ztmesh/agent/relay"
	"github.com/ztmesh/ztmesh/identity"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestReleasedFiles loads the files that agents of each release wrote. It encodes the loaded values again, and checks
// that they have every field of the files. Never regenerate these files.
func TestReleasedFiles(t *testing.T) {
	t.Parallel()
	for release, stopped := range map[string]time.Time{
		"624cc9fd": time.Date(2026, 12, 29, 3, 4, 0, 0, time.UTC),
		"c678d4a8": time.Date(2027, 1, 4, 11, 36, 0, 0, time.UTC),
	} {
		t.Run(release, func(t *testing.T) { testReleasedFiles(t, "testdata/"+release, stopped) })
	}
}

func testReleasedFiles(t *testing.T, fixtures string, stopped time.Time) {
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	dataDir, files := t.TempDir(), map[string][]byte{}
	entries, err := os.ReadDir(fixtures)
	check(err)
	for _, e := range entries {
		files[e.Name()], err = os.ReadFile(filepath.Join(fixtures, e.Name()))
		check(err)
		check(os.WriteFile(filepath.Join(dataDir, e.Name()), files[e.Name()], 0o600))
	}
	a, err := New(Config{DataDir: dataDir, Logger: slog.New(slog.DiscardHandler)})
	check(err)
	a.now = func() time.Time { return stopped }

	in, err := a.dir.Load()
	check(err)
	if id, _ := identity.URI(in.SVID.Leaf()); id != "spiffe://shop.example/ns/shop/sa/orders" || string(identity.EncodePEM(in.Roots)) != string(files["roots.pem"]) {
		t.Errorf("the instance has the identity %q and %d roots", id, len(in.Roots))
	}
	rules, err := InterceptionRules(dataDir)
	check(err)
	a.external.Restore()
	check(os.Remove(a.dir.ExternalAddressesFile()))
	canceled, cancel := context.WithCancel(t.Context())
	cancel()
	check(a.external.Run(canceled)) // saves the restored addresses
	sightings, err := os.ReadFile(a.dir.ExternalAddressesFile())
	check(err)
	a.instance.Store(in)
	applications, err := a.newWorkloadAPI(in)
	check(err)
	pending, err := nodeclient.PendingInstance(a.dir.EnrollingFile(), "shop/batch")
	check(err)
	key, err := pending.Key.PEM()
	check(err)
	trust, err := protojson.Marshal(applications.trust)
	check(err)

	for name, loaded := range map[string]any{
		"agent.json":              in.Record,
		"enrolling.json":          map[string]string{"instance": pending.ID, "workload": "shop/batch", "key": string(key.Reveal())},
		"external-addresses.json": json.RawMessage(sightings),
		"interception.json":       rules,
		"trust.json":              json.RawMessage(trust),
	} {
		compareJSON(t, name, files[name], loaded)
	}

	a.reporter = reporting.New(reporting.Config{Logger: a.log, Now: a.now})
	a.restoreReports()
	saved, err := a.reporter.Save()
	check(err)
	compareReports(t, "unreported.json", files["unreported.json"], saved)
}

// TestReleasedCheckpoints adopts the connections and the counts that a running agent of release c678d4a8 had saved, and
// checks that the new agent saves all of them again.
func TestReleasedCheckpoints(t *testing.T) {
	t.Parallel()
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	a, err := New(Config{DataDir: t.TempDir(), Logger: slog.New(slog.DiscardHandler)})
	check(err)
	a.now = func() time.Time { return time.Date(2027, 1, 4, 11, 36, 0, 0, time.UTC) }
	a.cfg.Envoy.Adopt, a.adopted = true, true
	a.relay = relay.New(relay.Config{Path: a.dir.AcceptedFile(), Lifetime: func() time.Duration { return time.Hour }, Logger: a.log, Now: a.now})
	a.monitor = connections.NewMonitor(connections.Options{Workload: "shop/orders", Logger: a.log, Now: a.now})
	a.direct = direct.NewTracker(direct.Options{Disk: a.dir, Logger: a.log, Now: a.now})
	a.prepareReports()
	resave := func(file string, restore func()) (released, saved []byte) {
		released, err := os.ReadFile(filepath.Join("testdata/c678d4a8", filepath.Base(file)))
		check(err)
		check(os.WriteFile(file, released, 0o600))
		restore()
		saved, err = os.ReadFile(file)
		check(err)
		return released, saved
	}

	released, saved := resave(a.dir.ConnectionsFile(), a.restoreConnections)
	var open []connections.SavedConnection
	check(json.Unmarshal(saved, &open))
	// The monitor lists the connections of one kind in a random order.
	slices.SortStableFunc(open, func(a, b connections.SavedConnection) int {
		if a.Port == "" || b.Port == "" {
			return 0
		}
		return a.Started.Compare(b.Started)
	})
	compareJSON(t, "connections.json", released, open)

	released, saved = resave(a.dir.CountsFile(), a.restoreReports)
	var want, got map[string]json.RawMessage
	check(json.Unmarshal(released, &want))
	check(json.Unmarshal(saved, &got))
	compareJSON(t, "the flushes in counts.json", want["flushes"], got["flushes"])
	compareJSON(t, "the totals in counts.json", want["totals"], got["totals"])
	compareReports(t, "the reports in counts.json", want["unreported"], got["unreported"])
}

// compareJSON checks that the encoding of a loaded value has every field of a released file.
func compareJSON(t *testing.T, name string, released []byte, loaded any) {
	t.Helper()
	decode := func(text []byte, err error) (value any) {
		d := json.NewDecoder(bytes.NewReader(text))
		d.UseNumber() // the files have 64-bit integers
		if err := errors.Join(err, d.Decode(&value)); err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		return value
	}
	isAdded := func(p cmp.Path) bool {
		_, inObject := p.Last().(cmp.MapIndex)
		want, _ := p.Last().Values()
		return inObject && !want.IsValid()
	}
	if diff := cmp.Diff(decode(released, nil), decode(json.Marshal(loaded)), cmp.FilterPath(isAdded, cmp.Ignore())); diff != "" {
		t.Errorf("%s (-released +loaded):\n%s", name, diff)
	}
}

// compareReports compares two lists of saved traffic reports.
func compareReports(t *testing.T, name string, released, saved []byte) {
	t.Helper()
	decode := func(text []byte) (values []any) {
		var reports []struct {
			Start, End time.Time
			Request    []byte
		}
		err := json.Unmarshal(text, &reports)
		for _, r := range reports {
			request := &ztv1.ReportTrafficRequest{}
			err = errors.Join(err, proto.Unmarshal(r.Request, request))
			values = append(values, r.Start, r.End, request)
		}
		if err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		return values
	}
	if diff := cmp.Diff(decode(released), decode(saved), protocmp.Transform(), protocmp.SortRepeatedFields(&ztv1.ReportTrafficRequest{}, "samples")); diff != "" {
		t.Errorf("%s (-released +loaded):\n%s", name, diff)
	}
}
