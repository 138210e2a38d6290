//go:build !linux

package agent

import (
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
)

// peerCredentials returns credentials that accept every peer. On systems other than Linux, only the socket's
// file mode restricts access.
func peerCredentials() credentials.TransportCredentials { return insecure.NewCredentials() }
