package direct

import (
	"net/netip"
	"os"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/ztmesh/ztmesh/agent/intercept"
	"github.com/ztmesh/ztmesh/agent/internal/tcptable"
	"github.com/ztmesh/ztmesh/xds"
)

// TestScanSkipsEnvoysSockets covers the connections that Envoy accepted before interception was turned on.
func TestScanSkipsEnvoysSockets(t *testing.T) {
	fd, err := unix.Socket(unix.AF_INET, unix.SOCK_STREAM, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer unix.Close(fd)
	var stat unix.Stat_t
	if err := unix.Fstat(fd, &stat); err != nil {
		t.Fatal(err)
	}
	held, envoy := uint32(stat.Ino), []int{os.Getpid(), 0}
	for name, test := range map[string]struct {
		envoyUser, uid, inode uint32
		pids                  []int
		direct                bool
	}{
		"the application":         {100, 200, 1, envoy, true},
		"Envoy":                   {100, 100, 1, envoy, false},
		"Envoy as root":           {0, 0, held, envoy, false},
		"another program of root": {0, 0, 1, envoy, true},
		"an unknown process":      {0, 0, 1, nil, false},
	} {
		s := &scan{envoySockets: func() map[uint32]bool { return socketsOf(test.pids) }}
		s.Rules = intercept.Rules{Served: map[uint16]uint16{8080: 15080}, EnvoyUsers: []uint32{test.envoyUser}}
		local, peer := netip.MustParseAddrPort("10.0.0.3:8080"), netip.MustParseAddrPort("10.0.0.2:40000")
		if s.add(tcptable.Socket{Local: local, Peer: peer, Owned: true, UID: test.uid, Inode: test.inode}, origin{accepted: true}); (s.found != nil) != test.direct {
			t.Errorf("%s: found %v, want direct = %t", name, s.found, test.direct)
		}
	}
}

// TestScanSkipsMeshConnections covers an address that has both a passed connection and a newer one with mutual TLS.
func TestScanSkipsMeshConnections(t *testing.T) {
	to, passed, meshed := netip.MustParseAddrPort("10.0.0.5:5432"), netip.MustParseAddrPort("10.0.0.2:40000"), netip.MustParseAddrPort("10.0.0.2:40001")
	tracker := newFakeHost(t).start()
	tracker.NotePassed(passed, xds.Outgoing{Verdict: xds.VerdictPassed, Address: to.Addr(), Port: to.Port(), Protocol: xds.DialedTLS, Host: "db.example"})
	s := &scan{passed: tracker.passed.list()}
	for _, local := range []netip.AddrPort{passed, meshed} {
		s.addOutbound(intercept.Flow{Local: local, Peer: to}, origin{envoy: netip.MustParseAddrPort("127.0.0.1:15001")})
	}
	if len(s.found) != 1 || s.found[0].Local != passed || s.found[0].host != "db.example" || s.found[0].passedAs != xds.DialedTLS {
		t.Errorf("found %v, want only the passed connection", s.found)
	}
}
