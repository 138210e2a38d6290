package onboard

import (
	"encoding/binary"
	"encoding/hex"
	"errors"
	"io/fs"
	"net/netip"
	"os"
	"os/user"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
)

// Listeners returns the listening sockets of the caller's network namespace, from the Linux proc file system in dir.
// It can name the processes of other users only if the caller is root.
func Listeners(dir string) ([]Listener, error) {
	holders, isEphemeral := socketHolders(dir), ephemeralPorts(dir)
	var out []Listener
	for _, table := range []string{"tcp", "tcp6", "udp", "udp6"} {
		text, err := os.ReadFile(filepath.Join(dir, "net", table))
		if errors.Is(err, fs.ErrNotExist) && table != "tcp" {
			continue // IPv6 is disabled
		} else if err != nil {
			return nil, errorf("run the command on the Linux host of the application", "cannot list the host's ports: %v", err)
		}
		udp := strings.HasPrefix(table, "udp")
		for line := range strings.Lines(string(text)) {
			// The columns are the slot, local address, remote address, state, three counters, user ID, timeout and inode.
			// The state 0A is a listening TCP socket, and 07 is a UDP socket without a peer.
			f := strings.Fields(line)
			if len(f) < 10 || !udp && f[3] != "0A" || udp && f[3] != "07" {
				continue
			}
			address, ok := parseSocketAddress(f[1])
			if !ok {
				continue
			}
			h, ok := holders[f[9]]
			if !ok {
				h.uid = f[7]
			}
			l := Listener{Address: address, UDP: udp, User: h.uid, Process: h.process}
			l.Ephemeral, l.InArguments = isEphemeral(address.Port()), slices.Contains(words(h.arguments), strconv.Itoa(int(address.Port())))
			if u, err := user.LookupId(h.uid); err == nil {
				l.User = u.Username
			}
			out = append(out, l)
		}
	}
	slices.SortStableFunc(out, func(a, b Listener) int { return a.Address.Compare(b.Address) })
	return slices.Compact(out), nil
}

// parseSocketAddress parses an address such as 0100007F:1F90. The kernel prints the IP address as 32-bit words in the
// host's byte order.
func parseSocketAddress(s string) (netip.AddrPort, bool) {
	ip, portText, _ := strings.Cut(s, ":")
	raw, err := hex.DecodeString(ip)
	port, portErr := strconv.ParseUint(portText, 16, 16)
	if err != nil || portErr != nil || len(raw)%4 != 0 {
		return netip.AddrPort{}, false
	}
	for word := range slices.Chunk(raw, 4) {
		binary.NativeEndian.PutUint32(word, binary.BigEndian.Uint32(word))
	}
	a, ok := netip.AddrFromSlice(raw)
	return netip.AddrPortFrom(a.Unmap(), uint16(port)), ok
}

type holder struct{ process, uid, arguments string }

// socketHolders returns a process that holds each socket, by inode. It prefers a process that does not run as root,
// because servers such as nginx open their ports as root and serve them from workers. It skips the processes that it
// cannot read, which belong to other users or have exited.
func socketHolders(dir string) map[string]holder {
	out := map[string]holder{}
	processes, _ := os.ReadDir(dir)
	for _, p := range processes {
		if _, err := strconv.Atoi(p.Name()); err != nil {
			continue
		}
		status, _ := os.ReadFile(filepath.Join(dir, p.Name(), "status"))
		arguments, _ := os.ReadFile(filepath.Join(dir, p.Name(), "cmdline"))
		h := holder{arguments: string(arguments)}
		for line := range strings.Lines(string(status)) {
			if f := strings.Fields(line); len(f) > 1 && f[0] == "Name:" {
				h.process = f[1]
			} else if len(f) > 2 && f[0] == "Uid:" {
				h.uid = f[2] // the effective user ID
			}
		}
		files, _ := os.ReadDir(filepath.Join(dir, p.Name(), "fd"))
		for _, f := range files {
			link, _ := os.Readlink(filepath.Join(dir, p.Name(), "fd", f.Name()))
			if inode, ok := strings.CutPrefix(strings.TrimSuffix(link, "]"), "socket:["); ok && h.uid != "" {
				if have, ok := out[inode]; !ok || have.uid == "0" && (h.uid != "0" || have.process == "systemd") {
					out[inode] = h
				}
			}
		}
	}
	return out
}
