//go:build !linux

package admission

import "net"

// closedByPeer always returns false, because this platform cannot detect a closed connection without reading
// from it. The server notices the closure on a later read.
func closedByPeer(net.Conn) bool { return false }
