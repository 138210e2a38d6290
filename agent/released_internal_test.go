package agent

import (
	"context"
	"encoding/json"
	"log/slog"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/testing/protocmp"

	"github.com/ztmesh/ztmesh/agent/internal/reporting"
	"github.com/ztmesh/ztmesh/agent/nodeclient"
	"github.com/ztmesh/ztmesh/identity"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestReleasedFiles loads the files that agents of release 624cc9fd wrote. It encodes the loaded values again, and checks
// that they have every field of the files. Never regenerate these files.
func TestReleasedFiles(t *testing.T) {
	t.Parallel()
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	const fixtures = "testdata/624cc9fd"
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
	a.now = func() time.Time { return time.Date(2026, 12, 29, 3, 4, 0, 0, time.UTC) }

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

	isAdded := func(p cmp.Path) bool {
		_, inObject := p.Last().(cmp.MapIndex)
		want, _ := p.Last().Values()
		return inObject && !want.IsValid()
	}
	for name, loaded := range map[string]any{
		"agent.json":              in.Record,
		"enrolling.json":          map[string]string{"instance": pending.ID, "workload": "shop/batch", "key": string(key.Reveal())},
		"external-addresses.json": json.RawMessage(sightings),
		"interception.json":       rules,
		"trust.json":              json.RawMessage(trust),
	} {
		var want, got any
		encoded, err := json.Marshal(loaded)
		check(err)
		check(json.Unmarshal(encoded, &got))
		check(json.Unmarshal(files[name], &want))
		if diff := cmp.Diff(want, got, cmp.FilterPath(isAdded, cmp.Ignore())); diff != "" {
			t.Errorf("%s (-released +loaded):\n%s", name, diff)
		}
	}

	a.reporter = reporting.New(reporting.Config{Logger: a.log, Now: a.now})
	a.restoreReports()
	saved, err := a.reporter.Save()
	check(err)
	decode := func(text []byte) (values []any) {
		var reports []struct {
			Start, End time.Time
			Request    []byte
		}
		check(json.Unmarshal(text, &reports))
		for _, r := range reports {
			request := &ztv1.ReportTrafficRequest{}
			check(proto.Unmarshal(r.Request, request))
			values = append(values, r.Start, r.End, request)
		}
		return values
	}
	if diff := cmp.Diff(decode(files["unreported.json"]), decode(saved), protocmp.Transform(), protocmp.SortRepeatedFields(&ztv1.ReportTrafficRequest{}, "samples")); diff != "" {
		t.Errorf("unreported.json (-released +loaded):\n%s", diff)
	}
}
