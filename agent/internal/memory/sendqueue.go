package memory

import (
	"strings"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"

	"github.com/ztmesh/ztmesh/xds"
)

// These constants limit the data that waits in the kernel for a client's window to open. That data counts against a
// cgroup's limit, although it is not part of Envoy's heap. Data in flight is not limited, so distant clients keep their speed.
const (
	maxUnsentPublic = 128 << 10
	// maxUnsentLocal is Linux's default. A lower limit would leave more of a response in Envoy, which discards it if the
	// application has sent "Connection: close" and then pauses for a second.
	maxUnsentLocal = 4 << 20
)

// LimitSendQueues bounds the unsent data of the clients of a public or outbound listener, and reports whether it has changed
// the listener. The option also tells xds.TerminateStalled that a connection belongs to a client, and not to a proxy.
//
// Envoy rejects an update that changes a listener's socket options. The option must therefore come from the agent that
// has started the Envoy process, and not from servers whose version can change.
func LimitSendQueues(l *listenerv3.Listener) bool {
	const ipProtoTCP, tcpNotSentLowat = 6, 25
	limit := int64(maxUnsentLocal)
	if xds.IsPublicListener(l.Name) {
		limit = maxUnsentPublic
	} else if !strings.HasPrefix(l.Name, "out/") && l.Name != xds.PodOutboundListener {
		return false
	}
	if l.GetAddress().GetSocketAddress() == nil || !limitsUnsent() {
		return false
	}
	l.SocketOptions = append(l.SocketOptions, &corev3.SocketOption{
		Level: ipProtoTCP, Name: tcpNotSentLowat, Value: &corev3.SocketOption_IntValue{IntValue: limit},
	})
	return true
}
