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

// TestReleasedGateway opens the store of a gateway of release 624cc9fd, which includes public certificates and their
// keys. Never regenerate the files.
func TestReleasedGateway(t *testing.T) {
	const golden = "testdata/624cc9fd/resources.txt"
	content, err := os.ReadFile("testdata/624cc9fd/accepted.xds")
	check(t, err)
	s := &store{
		path: filepath.Join(t.TempDir(), "accepted.xds"), system: files.OS{}, log: slog.New(slog.DiscardHandler), changed: broadcast.New(),
		now: func() time.Time { return time.Date(2026, 12, 29, 3, 4, 0, 0, time.UTC) }, lifetime: func() time.Duration { return time.Hour },
	}
	check(t, os.WriteFile(s.path, content, 0o600))
	s.open("1078ef40ac21bbf8156950691bc3f042")
	defer s.close()
	check(t, s.checkUsable())

	var lines, hosts []string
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
