package hostnet

import (
	"bufio"
	"encoding/hex"
	"errors"
	"io/fs"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"strings"
)

// Socket is a listening TCP socket.
type Socket struct {
	Address netip.AddrPort
	UID     uint32 // the Unix user that opened the socket
}

// ListeningSockets returns the listening TCP sockets in this network namespace. It works only on Linux.
func ListeningSockets() ([]Socket, error) {
	v4, err := readSockets("/proc/net/tcp")
	v6, err6 := readSockets("/proc/net/tcp6")
	if errors.Is(err6, fs.ErrNotExist) { // no IPv6
		err6 = nil
	}
	return append(v4, v6...), errors.Join(err, err6)
}

func readSockets(file string) (out []Socket, err error) {
	f, err := os.Open(file)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	lines := bufio.NewScanner(f)
	for lines.Scan(); lines.Scan(); { // skip the header line
		at, ok := listener(lines.Text())
		if !ok {
			break // listening sockets come first, and 100,000 other sockets may follow
		}
		const uidColumn = 7
		s := Socket{Address: at}
		if fields := strings.Fields(lines.Text()); len(fields) > uidColumn {
			uid, _ := strconv.ParseUint(fields[uidColumn], 10, 32) // the kernel always writes a valid number
			s.UID = uint32(uid)
		}
		out = append(out, s)
	}
	return out, lines.Err()
}

// The listener function parses the address of a listening socket from a line of /proc/net/tcp:
//
//	0: 0500000A:1F90 00000000:0000 0A ...
//
// The address consists of four-byte words, each in host byte order.
func listener(line string) (netip.AddrPort, bool) {
	const listening = "0A"
	fields := strings.Fields(line)
	if len(fields) < 4 || fields[3] != listening {
		return netip.AddrPort{}, false
	}
	address, port, _ := strings.Cut(fields[1], ":")
	raw, err := hex.DecodeString(address)
	number, err2 := hex.DecodeString(port)
	if err != nil || err2 != nil || len(number) != 2 {
		return netip.AddrPort{}, false
	}
	for word := range slices.Chunk(raw, 4) { // all processors that Envoy supports are little-endian
		slices.Reverse(word)
	}
	a, ok := netip.AddrFromSlice(raw)
	return netip.AddrPortFrom(a.Unmap(), uint16(number[0])<<8|uint16(number[1])), ok
}
