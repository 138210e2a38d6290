package intercept

import (
	"cmp"
	"errors"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/agent/internal/parent"
)

// zoneSuffix ends the names that the mesh owns.
const zoneSuffix = ".mesh"

const (
	// maxZonePrefix is the length up to which the rules recognize any name by zoneSuffix. Each length takes one
	// rule, because nftables can match bytes only at fixed offsets.
	maxZonePrefix = 48
	// maxGuardedNames limits the rules that each recognize one name.
	maxGuardedNames = 128
	// maxGuardedLength keeps a name within the 255 bytes of a packet that nftables can address.
	maxGuardedLength = 200
)

// guardedNames returns the names in d.Hosts that do not end in zoneSuffix, and that the rules must therefore list
// individually. Aliases come before short names, because an alias is more likely to have another address
// outside the mesh.
func (d *DNS) guardedNames() []string {
	var aliases, short []string
	for line := range strings.Lines(d.Hosts) {
		fields := strings.Fields(line)
		for _, name := range fields[min(1, len(fields)):] {
			start, inZone := strings.CutSuffix(name, zoneSuffix)
			switch {
			case inZone && len(start) <= maxZonePrefix, len(name) > maxGuardedLength:
			case strings.HasPrefix(fields[1], name+"."):
				short = append(short, name)
			default:
				aliases = append(aliases, name)
			}
		}
	}
	slices.SortStableFunc(short, func(a, b string) int { return cmp.Compare(strings.Count(b, "."), strings.Count(a, ".")) })
	all := append(aliases, short...)
	return all[:min(len(all), maxGuardedNames)]
}

const (
	// leaseTime is how long the redirect outlasts an agent that no longer responds. It is below 5 seconds, which
	// is when most clients repeat a query.
	leaseTime = 4 * time.Second
	// RenewInterval is how often the holder of a Lease must call Renew.
	RenewInterval = leaseTime / 8
)

// A Lease keeps the redirect of DNS queries active. It is a TCP connection from the agent to itself, which the
// rules observe. Data on the connection extends the redirect for a few seconds. When the agent exits or is
// killed, the kernel closes the connection, which ends the redirect at once. Between two agents, the parent process keeps
// the connection open, so that queries wait for the next agent until the few seconds have passed.
//
// Refreshing a set element through netlink would be simpler. However, it would not cover a killed agent, and
// every refresh would interrupt the other programs that read or change the host's firewall.
//
// The zero Lease connects on the first call to Renew. A Lease is not safe for concurrent use.
type Lease struct{ line *lifeline }

// LeasePorts identifies the connection of a Lease.
type LeasePorts struct{ Client, Server uint16 }

// Ports returns the ports of the lease's connection. They change if Renew has to replace the connection.
func (l *Lease) Ports() LeasePorts {
	if l.line == nil {
		return LeasePorts{}
	}
	return LeasePorts{uint16(l.line.client.LocalAddr().(*net.TCPAddr).Port), uint16(l.line.server.LocalAddr().(*net.TCPAddr).Port)}
}

// Renew extends the redirect.
func (l *Lease) Renew() (err error) {
	if l.line == nil {
		if l.line, err = leaseConnection(); err != nil {
			return err
		}
	}
	deadline, data := time.Now().Add(leaseTime), []byte{0}
	err = errors.Join(l.line.client.SetDeadline(deadline), l.line.server.SetDeadline(deadline))
	if err == nil {
		_, err = l.line.client.Write(data)
	}
	if err == nil {
		_, err = l.line.server.Read(data)
	}
	if err != nil {
		l.end()
	}
	return err
}

// leaseConnection returns the connection of the previous agent's lease, or a new connection.
func leaseConnection() (*lifeline, error) {
	name := parent.Brief("dns-lease")
	if clientFile, serverFile, ok := parent.Sockets(name); ok {
		defer clientFile.Close()
		defer serverFile.Close()
		if client, err := net.FileConn(clientFile); err == nil {
			if server, err := net.FileConn(serverFile); err == nil {
				return &lifeline{client, server}, nil
			}
			client.Close()
		}
	}
	line, err := newLifeline()
	if err == nil {
		parent.KeepSockets(name, line.client, line.server)
	}
	return line, err
}

// Close ends the redirect, unless the parent process is replacing the agent.
func (l *Lease) Close() {
	if parent.Detaching() {
		l.line.close()
		l.line = nil
	}
	l.end()
}

func (l *Lease) end() {
	if l.line != nil {
		_ = l.line.client.(*net.TCPConn).CloseWrite() // Close has no effect while the parent process has a copy
	}
	l.line.close()
	l.line = nil
}
