package gatewayclient

import (
	"fmt"
	"net"
	"os"
)

// CheckUser returns an error unless a connection to a local port comes from this process's user, or from root, who can
// read the saved login anyway. It accepts every connection if ChecksUsers is false.
func CheckUser(c net.Conn) error {
	if !ChecksUsers {
		return nil
	}
	switch uid, err := socketOwner(c.RemoteAddr().(*net.TCPAddr).AddrPort(), c.LocalAddr().(*net.TCPAddr).AddrPort()); {
	case err != nil:
		return fmt.Errorf("rejected a connection whose user is unknown: %w; to turn this check off, add --allow-other-users", err)
	case uid != os.Geteuid() && uid != 0:
		return fmt.Errorf("rejected a connection from another user of this machine (UID %d); to share your access with all users, add --allow-other-users", uid)
	}
	return nil
}
