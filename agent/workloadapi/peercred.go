package workloadapi

import (
	"context"
	"errors"
	"net"

	"google.golang.org/grpc/credentials"

	"github.com/ztmesh/ztmesh/agent/internal/handover"
)

// The user type identifies the process at the other end of a Unix socket.
type user struct {
	credentials.CommonAuthInfo
	uid uint32
	pid int32
}

// AuthType implements credentials.AuthInfo.
func (user) AuthType() string { return "peercred" }

// anyUser implements transport credentials for a handover.Listener that wraps a limitedListener. It accepts
// connections from every process and gives the handlers the connecting process's Unix user.
type anyUser struct{}

func (anyUser) ServerHandshake(conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	var c *userConn
	if accepted, ok := conn.(*handover.Conn); ok {
		c, _ = accepted.Conn.(*userConn)
	}
	if c == nil {
		return nil, nil, errors.New("the connection's Unix user is unknown")
	}
	return conn, user{credentials.CommonAuthInfo{SecurityLevel: credentials.PrivacyAndIntegrity}, c.uid, c.pid}, nil
}

func (anyUser) ClientHandshake(context.Context, string, net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, errors.New("peer credentials support only server handshakes")
}

func (anyUser) Info() credentials.ProtocolInfo {
	return credentials.ProtocolInfo{SecurityProtocol: "peercred"}
}
func (a anyUser) Clone() credentials.TransportCredentials { return a }
func (anyUser) OverrideServerName(string) error           { return nil }
