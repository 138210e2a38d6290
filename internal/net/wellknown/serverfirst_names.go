package wellknown

import (
	"slices"
	"strings"
)

// ServerFirstName reports whether a port name or an appProtocol value, such as "mysql" or "tcp-nats", names a protocol
// in which the server sends data first. A name that also mentions HTTP or metrics, such as "mysql-metrics", does not.
func ServerFirstName(name string) bool {
	words := strings.FieldsFunc(strings.ToLower(name), func(r rune) bool { return strings.ContainsRune("-_./", r) })
	has := func(list ...string) bool {
		return slices.ContainsFunc(words, func(w string) bool { return slices.Contains(list, w) })
	}
	return has("ftp", "ssh", "sftp", "telnet", "smtp", "lmtp", "submission", "pop3", "nntp", "imap", "mysql", "mariadb", "galera", "nats", "vnc") &&
		!has("http", "https", "http2", "grpc", "metrics", "exporter", "monitor", "monitoring", "web", "ui")
}

// LikelyServerFirst reports whether the number or one of the names of a port suggests a protocol in which the server
// sends data first. Tools that write Workloads use it to set serverFirst. In addition to ServerFirstPorts, it covers
// ports that are less standard: mail catchers, SSH in containers, MySQL clusters and proxies, and NATS clusters.
func LikelyServerFirst(port uint32, names ...string) bool {
	return ServerFirst(port) || slices.Contains([]uint32{1025, 2222, 3307, 6033, 6222, 6446, 6447, 7222, 7422}, port) ||
		slices.ContainsFunc(names, ServerFirstName)
}
