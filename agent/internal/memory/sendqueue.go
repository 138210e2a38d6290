package memory

import (
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
)

// maxUnsent limits the data that waits in the kernel for a client's window to open. Data in flight does not count, so
// the limit does not slow down distant clients.
const maxUnsent = 128 << 10

// LimitSendQueues bounds the unsent data of a TCP listener's connections, and reports whether it has changed the listener.
// Linux would otherwise queue up to 4 MiB for each stalled client, which counts against a cgroup's limit, although
// Envoy's overload manager cannot see it.
//
// Envoy rejects an update that changes a listener's socket options. The option must therefore come from the agent that
// has started the Envoy process, and not from servers whose version can change.
func LimitSendQueues(l *listenerv3.Listener) bool {
	const ipProtoTCP, tcpNotSentLowat = 6, 25
	if !limitsUnsent() {
		return false
	}
	l.SocketOptions = append(l.SocketOptions, &corev3.SocketOption{
		Level: ipProtoTCP, Name: tcpNotSentLowat, Value: &corev3.SocketOption_IntValue{IntValue: maxUnsent},
	})
	return true
}
