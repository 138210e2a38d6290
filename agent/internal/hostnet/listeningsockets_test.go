package hostnet

import (
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/poll"
)

func TestListener(t *testing.T) {
	for line, want := range map[string]string{
		"   0: 0500000A:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000  2003 0 1 1":                   "10.0.0.5:8080",
		"   1: 00000000000000000000000000000000:1538 00000000000000000000000000000000:0000 0A 00000000:00000000 00": "[::]:5432",
		"   2: 0000000000000000FFFF00000100007F:1F90 00000000000000000000000000000000:0000 0A 00000000:00000000 00": "127.0.0.1:8080",
		"   3: 0500000A:1F90 0600000A:1F91 01 00000000:00000000":                                                    "",
		"  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode":          "",
	} {
		got, ok := listener(line)
		if ok != (want != "") || ok && got.String() != want {
			t.Errorf("%q: %s, %v; want %q", line, got, ok, want)
		}
	}
}

func TestAcceptingSockets(t *testing.T) {
	var all []Socket
	for range 200 { // more than one datagram from the kernel holds
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { l.Close() })
		all = append(all, Socket{Address: netip.MustParseAddrPort(l.Addr().String()), UID: uint32(os.Getuid())})
	}
	// The kernel may skip a socket if another program closes one between two datagrams.
	poll.Wait(t, time.Minute, "all sockets to be listed", func() error {
		got, err := acceptingSockets()
		if err != nil {
			return poll.Abort(err)
		}
		if missing := slices.DeleteFunc(slices.Clone(all), func(s Socket) bool { return slices.Contains(got, s) }); len(missing) > 0 {
			return fmt.Errorf("no %v in %v", missing, got)
		}
		return nil
	})
}
