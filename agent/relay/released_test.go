package relay

import (
	"crypto/sha256"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"
	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/internal/disk/files"
	"github.com/ztmesh/ztmesh/internal/util/broadcast"
	"github.com/ztmesh/ztmesh/xds"
)

// stopped holds the time at which each release's agents stopped, so that their configuration has not expired.
var stopped = map[string]time.Time{
	"624cc9fd": time.Date(2026, 12, 29, 3, 4, 0, 0, time.UTC),
	"c678d4a8": time.Date(2027, 1, 4, 11, 36, 0, 0, time.UTC),
}

// TestReleasedGateway opens the store of each release's gateway, which includes public certificates and their keys.
// Never regenerate the files.
func TestReleasedGateway(t *testing.T) {
	for release, instance := range map[string]string{"624cc9fd": "1078ef40ac21bbf8156950691bc3f042", "c678d4a8": "6d13d51082db26c57c76ca0bd8efc8fe"} {
		t.Run(release, func(t *testing.T) {
			dir := "testdata/" + release
			checkPublicCertificates(t, openReleased(t, dir+"/accepted.xds", dir+"/resources.txt", instance, stopped[release]))
		})
	}
}

// TestReleasedDataDirectory reads the files in the data directory of an intercepting agent of release c678d4a8.
func TestReleasedDataDirectory(t *testing.T) {
	const dir = "../testdata/c678d4a8/"
	now := stopped["c678d4a8"]
	openReleased(t, dir+"accepted.xds", "testdata/c678d4a8/intercepting-resources.txt", "439326a40eedabf41cfd853ddcc3b14b", now)

	logs := newAccessLogs(nil, dir+undeliveredName, slog.New(slog.DiscardHandler), func() time.Time { return now })
	if want := (period{time.Date(2027, 1, 4, 11, 35, 49, 88785633, time.UTC), now}); logs.queued.lost != want {
		t.Errorf("the lost reports are from %v, want %v", logs.queued.lost, want)
	}
}

// openReleased opens a copy of a store, and compares its resources with those that the release's own code read.
func openReleased(t *testing.T, file, golden, instance string, now time.Time) *store {
	content, err := os.ReadFile(file)
	check(t, err)
	s := &store{
		path: filepath.Join(t.TempDir(), "accepted.xds"), system: files.OS{}, log: slog.New(slog.DiscardHandler), changed: broadcast.New(),
		now: func() time.Time { return now }, lifetime: func() time.Duration { return time.Hour },
	}
	check(t, os.WriteFile(s.path, content, 0o600))
	s.open(instance)
	t.Cleanup(func() { s.close() })
	check(t, s.checkUsable())

	var lines []string
	for typeURL := range s.types {
		for _, r := range s.all(typeURL) {
			lines = append(lines, fmt.Sprintf("%s %s %s %x\n", path.Base(typeURL), r.Name, r.Version, sha256.Sum256(r.GetResource().GetValue())))
		}
	}
	slices.Sort(lines)
	if _, err := os.Stat(golden); *update && errors.Is(err, os.ErrNotExist) {
		check(t, os.WriteFile(golden, []byte(strings.Join(lines, "")), 0o644))
	}
	want, err := os.ReadFile(golden)
	check(t, err)
	if diff := cmp.Diff(string(want), strings.Join(lines, "")); diff != "" {
		t.Errorf("the resources (-released +got):\n%s", diff)
	}
	return s
}

func checkPublicCertificates(t *testing.T, s *store) {
	var hosts []string
	for _, r := range s.all(xds.SecretType) {
		secret := &tlsv3.Secret{}
		check(t, r.GetResource().UnmarshalTo(secret))
		if c := secret.GetTlsCertificate(); c != nil {
			pair, err := tls.X509KeyPair(c.GetCertificateChain().GetInlineBytes(), c.GetPrivateKey().GetInlineBytes())
			check(t, err)
			hosts = append(hosts, pair.Leaf.DNSNames...)
		}
	}
	if slices.Sort(hosts); !slices.Equal(hosts, []string{"*.corp.example", "www.shop.example"}) {
		t.Errorf("the store has certificates for %q", hosts)
	}
}
