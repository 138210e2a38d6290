// Package noderelay defines how a network gateway relays a connection from its network to the node port of a server.
//
// Behind a NAT or a load balancer, a server cannot see which machine is calling. The gateway can, so it vouches for the
// address. It opens a TLS connection with its own node certificate and ServerName, and sends one line with the machine's
// address and port. The server responds with one line, which is empty unless it gives the reason for a refusal. The
// machine's own TLS connection then follows inside, so the gateway can neither read nor change any request.
package noderelay

import (
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"strings"
)

const (
	// ServerName is the TLS server name that marks a relayed connection.
	ServerName = "relay.ztmesh"
	// Port is the port on which a gateway accepts the connections of its network's agents.
	Port = 7401

	maxLine = 512
)

// RefusedError is a server's reason for refusing to accept a relayed connection.
type RefusedError struct{ Reason string }

func (e *RefusedError) Error() string { return e.Reason }

// Vouch is the gateway's side of the exchange.
func Vouch(server io.ReadWriter, machine netip.AddrPort) error {
	if _, err := io.WriteString(server, machine.String()+"\n"); err != nil {
		return err
	}
	reason, err := readLine(server)
	if err == nil && reason != "" {
		return &RefusedError{reason}
	}
	return err
}

// Accept is the server's side of the exchange. The check function decides whether the gateway may vouch for an address.
func Accept(gateway io.ReadWriter, check func(netip.Addr) error) (netip.AddrPort, error) {
	line, err := readLine(gateway)
	if err != nil {
		return netip.AddrPort{}, err
	}
	machine, err := netip.ParseAddrPort(line)
	if err == nil {
		machine = netip.AddrPortFrom(machine.Addr().Unmap(), machine.Port())
		err = check(machine.Addr())
	}
	reason := ""
	if err != nil {
		reason = strings.ReplaceAll(fmt.Sprintf("%.400s", err), "\n", " ")
	}
	_, writeErr := io.WriteString(gateway, reason+"\n")
	return machine, errors.Join(err, writeErr)
}

// readLine reads no further than the end of the line.
func readLine(r io.Reader) (string, error) {
	line := make([]byte, 0, maxLine)
	for len(line) < maxLine {
		var b [1]byte
		if _, err := io.ReadFull(r, b[:]); err != nil {
			return "", err
		}
		if b[0] == '\n' {
			return string(line), nil
		}
		line = append(line, b[0])
	}
	return "", errors.New("the line is too long")
}

// Addr is the remote address of a relayed connection. As a string, it is the address of the machine.
type Addr struct {
	*net.TCPAddr
	Gateway string    // the instance that vouches for the address
	Conn    io.Closer // the connection from the gateway
	Key     []byte    // the hash of the key with which that instance authenticated
}
