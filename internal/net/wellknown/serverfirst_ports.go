// Package wellknown describes the protocols that conventionally use certain TCP ports.
package wellknown

import "slices"

// ServerFirstPorts returns the standard ports of the protocols in which the server sends data first, sorted. These are
// FTP, SSH, Telnet, SMTP, POP3, NNTP, IMAP, mail submission, MySQL, NATS and VNC.
func ServerFirstPorts() []uint32 {
	return []uint32{21, 22, 23, 25, 110, 119, 143, 587, 2525, 3306, 4222, 5900}
}

// ServerFirst reports whether port is one of ServerFirstPorts.
func ServerFirst(port uint32) bool { return slices.Contains(ServerFirstPorts(), port) }

// LateTLS reports whether the clients on a port usually do not start with a TLS handshake, even if they encrypt the
// connection. That is true of the server-first protocols, and of LDAP, SQL Server, RDP, XMPP and PostgreSQL.
func LateTLS(port uint32) bool {
	return ServerFirst(port) || slices.Contains([]uint32{389, 1433, 3389, 5222, 5432, 6432}, port)
}
