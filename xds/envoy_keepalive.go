package xds

import (
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// peerPingInterval is the interval between the HTTP/2 pings that a proxy sends to a connected peer. It is
// also the ping timeout. Without pings, nothing would terminate requests to a dead host.
const peerPingInterval = 5 * time.Second

// Timing of the HTTP/2 pings that a proxy sends to its callers.
const (
	pingInterval = 2 * time.Second
	pingTimeout  = 5 * time.Second
)

// tcpKeepalive returns keepalive settings that detect a dead peer within a minute.
func tcpKeepalive() *corev3.TcpKeepalive {
	return &corev3.TcpKeepalive{
		KeepaliveTime: wrapperspb.UInt32(30), KeepaliveInterval: wrapperspb.UInt32(10), KeepaliveProbes: wrapperspb.UInt32(3),
	}
}
