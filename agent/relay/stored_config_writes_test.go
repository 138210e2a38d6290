package relay

import (
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	statusv3 "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/protobuf/types/known/anypb"

	"github.com/ztmesh/ztmesh/internal/disk/files"
	"github.com/ztmesh/ztmesh/internal/util/broadcast"
	"github.com/ztmesh/ztmesh/internal/zttest/faultydisk"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
	"github.com/ztmesh/ztmesh/xds"
)

var update = flag.Bool("update", false, "write missing golden files")

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// noon is the current time in these tests.
var noon = time.Date(2026, 12, 23, 12, 0, 0, 0, time.UTC)

func openStore(system files.System, path string, now func() time.Time) *store {
	s := &store{
		path: path, system: system, log: slog.New(slog.DiscardHandler), now: now, changed: broadcast.New(),
		lifetime: func() time.Duration { return time.Hour },
	}
	s.open("i-1")
	return s
}

func resources(versions ...string) (out []*discoveryv3.Resource) {
	for _, v := range versions {
		name, version, _ := strings.Cut(v, "=")
		out = append(out, &discoveryv3.Resource{Name: name, Version: version, Resource: &anypb.Any{Value: []byte(v)}})
	}
	return out
}

// versions returns the store's contents, with each resource in the form "type name=version".
func (s *store) versions() []string {
	var out []string
	for typeURL, byName := range s.types {
		for name, e := range byName {
			out = append(out, fmt.Sprintf("%s %s=%s", typeURL[strings.LastIndexByte(typeURL, '.')+1:], name, e.Version))
		}
	}
	slices.Sort(out)
	return out
}

func wantVersions(t *testing.T, s *store, want ...string) {
	t.Helper()
	if got := s.versions(); !slices.Equal(got, want) {
		t.Errorf("the store has %q, want %q", got, want)
	}
}

// TestFaults injects power failures and sync errors while the store is changing. After a restart, the store
// must contain either everything that was accepted or nothing.
func TestFaults(t *testing.T) {
	t.Parallel()
	for _, seed := range trial.Seeds(t, 500, 2000) {
		r := rand.New(rand.NewPCG(seed, 1))
		disk := faultydisk.New(r)
		check(t, disk.MakeDir("d"))
		now := func() time.Time { return noon }
		s := openStore(disk, "d/accepted.xds", now)
		if seed%2 == 0 {
			at := disk.Ops() + 1 + r.IntN(60)
			disk.Arrange(func(d *faultydisk.Disk) { d.PowerCutAt = at })
		} else {
			disk.Arrange(func(d *faultydisk.Disk) { d.FailSync = 1 + r.IntN(20) })
		}
		accepted, next := s.versions(), []string(nil)
		for n := range 20 {
			m := &discoveryv3.DeltaDiscoveryResponse{TypeUrl: xds.ClusterType, Resources: resources(fmt.Sprintf("c%d=%d", r.IntN(4), n))}
			m.Resources[0].Resource.Value = make([]byte, r.IntN(5000))
			before := maps.Clone(s.types[xds.ClusterType])
			err := s.accept(1, m, false)
			if err != nil {
				s.apply(1, m)
				next = s.versions()
				s.types[xds.ClusterType] = before
				break
			}
			accepted = s.versions()
			if r.IntN(5) == 0 {
				s.writing.Lock()
				s.rewrite()
				s.writing.Unlock()
			}
		}
		again := openStore(disk.Cut(), "d/accepted.xds", now)
		if got := again.versions(); !slices.Equal(got, accepted) && !slices.Equal(got, next) && len(got) > 0 {
			t.Fatalf("seed %d: the store has %q after a restart; accepted were %q, and then %q", seed, got, accepted, next)
		}
	}
}

// TestFullDisk checks that a full disk costs the stored configuration only if the configuration changes, and that
// the store writes the file again when there is room.
func TestFullDisk(t *testing.T) {
	t.Parallel()
	disk, now := faultydisk.New(rand.New(rand.NewPCG(1, 1))), noon
	check(t, disk.MakeDir("d"))
	open := func() *store { return openStore(disk, "d/accepted.xds", func() time.Time { return now }) }
	room := func(bytes int64) { disk.Arrange(func(d *faultydisk.Disk) { d.Room = bytes }) }
	s := open()
	check(t, s.accept(1, &discoveryv3.DeltaDiscoveryResponse{TypeUrl: xds.ClusterType, Resources: resources("a=1")}, false))
	check(t, s.confirm(0))
	room(0)
	for ; s.failure == nil; now = now.Add(time.Second) {
		check(t, s.confirm(0))
	}
	if until := s.usableUntil(); until.IsZero() || !until.Equal(open().usableUntil()) {
		t.Errorf("the store is usable until %v, and after a restart until %v", until, open().usableUntil())
	}
	wantVersions(t, open(), "Cluster a=1")

	change := resources("a=2")
	change[0].Resource.Value = make([]byte, 1<<14)
	check(t, s.accept(1, &discoveryv3.DeltaDiscoveryResponse{TypeUrl: xds.ClusterType, Resources: change}, false))
	wantVersions(t, s, "Cluster a=2")
	wantVersions(t, open())
	room(-1)
	check(t, s.retry())
	wantVersions(t, open(), "Cluster a=2")
}

// TestDamagedFile checks that a file with a corrupt record in the middle is not used, and that the store is
// writable afterward.
func TestDamagedFile(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "accepted.xds")
	now := func() time.Time { return noon }
	s := openStore(files.OS{}, path, now)
	for _, v := range []string{"a=1", "b=1", "c=1"} {
		check(t, s.accept(1, &discoveryv3.DeltaDiscoveryResponse{TypeUrl: xds.ClusterType, Resources: resources(v)}, false))
	}
	s.close()
	whole, err := os.ReadFile(path)
	check(t, err)
	for at := range whole {
		damaged := slices.Clone(whole)
		damaged[at] ^= 0x10
		check(t, os.WriteFile(path, damaged, 0o600))
		s := openStore(files.OS{}, path, now)
		if got := s.versions(); len(got) > 0 && !slices.Equal(got, []string{"Cluster a=1", "Cluster b=1"}) { // the last record looks incomplete
			t.Fatalf("with byte %d changed, the store has %q", at, got)
		}
		check(t, s.accept(1, &discoveryv3.DeltaDiscoveryResponse{TypeUrl: xds.ClusterType, Resources: resources("d=1")}, true))
		s.close()
		wantVersions(t, openStore(files.OS{}, path, now), "Cluster d=1")
	}
	for length := range whole {
		check(t, os.WriteFile(path, whole[:length], 0o600))
		openStore(files.OS{}, path, now).close()
	}
}

// TestRefusal checks when a stored configuration expires, and that neither a certificate renewal nor setting
// the clock back extends its life.
func TestRefusal(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "accepted.xds")
	now := noon
	s := openStore(files.OS{}, path, func() time.Time { return now })
	refused := func(want string) {
		t.Helper()
		for _, s := range []*store{s, openStore(files.OS{}, path, func() time.Time { return now })} {
			if err := s.checkUsable(); (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
				t.Errorf("at %v: got %v, want %q", now, err, want)
			}
		}
	}
	refused("no server has sent")
	check(t, s.confirm(time.Minute))
	refused("")
	now = noon.Add(59 * time.Minute)
	check(t, s.watchClock())
	s.lifetime = func() time.Duration { return 24 * time.Hour }
	refused("")
	now = noon.Add(time.Hour + time.Second)
	refused("last confirmed it at 2026-12-23T12:00:00Z")
	now = noon.Add(30 * time.Minute)
	refused("correct the clock")
	check(t, s.confirm(time.Minute))
	refused("")
}

// TestStream checks how Envoy's requests change the store.
func TestStream(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "accepted.xds")
	s := openStore(files.OS{}, path, func() time.Time { return noon })
	connect := func(id uint64) (request func(m *discoveryv3.DeltaDiscoveryRequest) bool, send func(nonce, typeURL string, removed []string, sent ...string)) {
		st := &stream{id: id, store: s, processes: &processes{}, unanswered: map[string]*discoveryv3.DeltaDiscoveryResponse{}, complete: map[string]bool{}}
		return func(m *discoveryv3.DeltaDiscoveryRequest) bool {
				t.Helper()
				changed, err := st.handleRequest(m)
				check(t, err)
				return changed
			}, func(nonce, typeURL string, removed []string, sent ...string) {
				st.unanswered[nonce] = &discoveryv3.DeltaDiscoveryResponse{TypeUrl: typeURL, Nonce: nonce, Resources: resources(sent...), RemovedResources: removed}
			}
	}
	type request = discoveryv3.DeltaDiscoveryRequest

	ask, send := connect(1)
	ask(&request{TypeUrl: xds.ClusterType})
	send("1", xds.ClusterType, nil, "a=1", "b=1")
	wantVersions(t, s)
	ask(&request{TypeUrl: xds.ClusterType, ResponseNonce: "1"})
	wantVersions(t, s, "Cluster a=1", "Cluster b=1")
	send("2", xds.ClusterType, nil, "a=2")
	ask(&request{TypeUrl: xds.ClusterType, ResponseNonce: "2", ErrorDetail: &statusv3.Status{Message: "bad"}})
	wantVersions(t, s, "Cluster a=1", "Cluster b=1")
	send("3", xds.EndpointType, nil, "a=1", "b=1")
	ask(&request{TypeUrl: xds.EndpointType, ResponseNonce: "3"})
	send("4", xds.ClusterType, []string{"b"})
	ask(&request{TypeUrl: xds.ClusterType, ResponseNonce: "4"})
	ask(&request{TypeUrl: xds.EndpointType, ResourceNamesUnsubscribe: []string{"b"}})
	wantVersions(t, s, "Cluster a=1", "ClusterLoadAssignment a=1")
	if s.checkUsable() == nil {
		t.Error("the configuration counts as complete without an answer about listeners")
	}
	ask(&request{TypeUrl: xds.ListenerType})
	send("5", xds.ListenerType, nil)
	ask(&request{TypeUrl: xds.ListenerType, ResponseNonce: "5"})
	check(t, s.checkUsable())

	// Envoy reconnects with a newer version than the stored one.
	ask, _ = connect(2)
	m := &request{TypeUrl: xds.ClusterType, InitialResourceVersions: map[string]string{"a": "3", "c": "1"}}
	if !ask(m) || m.InitialResourceVersions["a"] != notStored || m.InitialResourceVersions["c"] != notStored {
		t.Errorf("the server would not send again what is not stored: %v", m)
	}
	m = &request{TypeUrl: xds.EndpointType, InitialResourceVersions: map[string]string{"a": "1"}}
	if ask(m) || m.InitialResourceVersions["a"] != "1" {
		t.Errorf("the request was changed to %v", m)
	}

	// A restarted proxy receives fewer resources than its predecessor.
	ask, send = connect(3)
	ask(&request{TypeUrl: xds.ClusterType})
	wantVersions(t, s, "Cluster a=1", "ClusterLoadAssignment a=1")
	send("1", xds.ClusterType, nil, "d=1")
	ask(&request{TypeUrl: xds.ClusterType, ResponseNonce: "1"})
	wantVersions(t, s, "Cluster d=1", "ClusterLoadAssignment a=1")
	check(t, s.clean(3))
	wantVersions(t, s, "Cluster d=1")
	s.close()
	wantVersions(t, openStore(files.OS{}, path, s.now), "Cluster d=1")
}

// TestNoKeys checks that validation contexts are the only secrets of a workload that are stored.
func TestNoKeys(t *testing.T) {
	t.Parallel()
	s := openStore(files.OS{}, filepath.Join(t.TempDir(), "accepted.xds"), time.Now)
	secrets := resources("key=1", "roots=1")
	for i, secret := range []*tlsv3.Secret{
		{Type: &tlsv3.Secret_TlsCertificate{TlsCertificate: &tlsv3.TlsCertificate{}}},
		{Type: &tlsv3.Secret_ValidationContext{ValidationContext: &tlsv3.CertificateValidationContext{}}},
	} {
		packed, err := anypb.New(secret)
		check(t, err)
		secrets[i].Resource = packed
	}
	check(t, s.accept(1, &discoveryv3.DeltaDiscoveryResponse{TypeUrl: xds.SecretType, Resources: secrets}, false))
	wantVersions(t, s, "Secret roots=1")
}

// TestPublicCertificates checks that the file has only the current key of a gateway's certificate.
func TestPublicCertificates(t *testing.T) {
	t.Parallel()
	path, name := filepath.Join(t.TempDir(), "accepted.xds"), xds.PublicSecretName("acme/shop.example")
	s := openStore(files.OS{}, path, time.Now)
	wantGone := func(version string) {
		t.Helper()
		content, err := os.ReadFile(path)
		if check(t, err); strings.Contains(string(content), version) {
			t.Errorf("the file still contains %s", version)
		}
	}
	for _, version := range []string{"first-key", "second-key"} {
		check(t, s.accept(1, &discoveryv3.DeltaDiscoveryResponse{TypeUrl: xds.SecretType, Resources: resources(name + "=" + version)}, false))
		wantVersions(t, openStore(files.OS{}, path, time.Now), "Secret "+name+"="+version)
	}
	wantGone("first-key")
	info, err := os.Stat(path)
	if check(t, err); info.Mode().Perm() != 0o600 {
		t.Errorf("the file has the mode %v", info.Mode())
	}
	check(t, s.accept(1, &discoveryv3.DeltaDiscoveryResponse{TypeUrl: xds.SecretType, RemovedResources: []string{name}}, false))
	wantGone("second-key")
}

// TestFormat opens a file in the first released format. Never regenerate the golden file.
func TestFormat(t *testing.T) {
	t.Parallel()
	const golden = "testdata/accepted-1.xds"
	now := func() time.Time { return noon }
	if _, err := os.Stat(golden); *update && errors.Is(err, fs.ErrNotExist) {
		s := openStore(files.OS{}, golden, now)
		check(t, s.accept(1, &discoveryv3.DeltaDiscoveryResponse{TypeUrl: xds.ClusterType, Resources: resources("a=1", "b=1")}, false))
		check(t, s.accept(1, &discoveryv3.DeltaDiscoveryResponse{TypeUrl: xds.ClusterType, RemovedResources: []string{"b"}}, false))
		check(t, s.accept(1, &discoveryv3.DeltaDiscoveryResponse{TypeUrl: xds.RuntimeType, Resources: resources("zt/gates=7")}, false))
		check(t, s.confirm(time.Minute))
		s.close()
	}
	b, err := os.ReadFile(golden)
	check(t, err)
	path := filepath.Join(t.TempDir(), "accepted.xds")
	check(t, os.WriteFile(path, b, 0o600))
	s := openStore(files.OS{}, path, now)
	wantVersions(t, s, "Cluster a=1", "Runtime zt/gates=7")
	check(t, s.checkUsable())
	if r := s.get(xds.RuntimeType, "zt/gates"); string(r.GetResource().GetValue()) != "zt/gates=7" {
		t.Errorf("got %v", r)
	}
	s = &store{path: path, system: files.OS{}, log: s.log, now: now, lifetime: s.lifetime, changed: s.changed}
	s.open("i-2")
	wantVersions(t, s)
}
