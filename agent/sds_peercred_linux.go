package agent

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"

	"google.golang.org/grpc/credentials"

	"github.com/ztmesh/ztmesh/agent/workloadapi"
)

// sameUser implements transport credentials for a Unix socket. It accepts only root and this process's user,
// regardless of the socket's file mode.
type sameUser struct{}

func peerCredentials() credentials.TransportCredentials { return sameUser{} }

// ServerHandshake gets the peer's user from the kernel and rejects unauthorized users.
func (sameUser) ServerHandshake(conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	uid, _, err := workloadapi.Peer(conn)
	if err == nil {
		err = admit(uid, uint32(os.Geteuid()))
	}
	if err != nil {
		conn.Close()
		return nil, nil, err
	}
	return conn, peerInfo{credentials.CommonAuthInfo{SecurityLevel: credentials.PrivacyAndIntegrity}}, nil
}

// admit returns an error unless uid is root or equals own.
func admit(uid, own uint32) error {
	if uid != 0 && uid != own {
		return fmt.Errorf("user %d is not allowed to connect", uid)
	}
	return nil
}

func (sameUser) ClientHandshake(context.Context, string, net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, errors.New("peer credentials support only server handshakes")
}

func (sameUser) Info() credentials.ProtocolInfo {
	return credentials.ProtocolInfo{SecurityProtocol: "peercred"}
}

func (s sameUser) Clone() credentials.TransportCredentials { return s }

func (sameUser) OverrideServerName(string) error { return nil }

type peerInfo struct{ credentials.CommonAuthInfo }

func (peerInfo) AuthType() string { return "peercred" }
