package reach

import (
	"fmt"
	"net"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Cluster is the port on which servers connect to each other. Use ExplainPeer to explain its errors.
var Cluster = Port{"cluster port", "7402", "--cluster-listen"}

// ExplainPeer is like Port.Explain, but for a server's call to the cluster port of another server.
func ExplainPeer(address string, err error) error {
	text := status.Convert(err).Message()
	switch host, _, _ := net.SplitHostPort(address); {
	case status.Code(err) == codes.Unimplemented:
		text = fmt.Sprintf("this is not a server's cluster port; use an address such as %s (set by ztd %s)", net.JoinHostPort(host, Cluster.number), Cluster.flag)
	case strings.Contains(text, "remote error: tls: "), strings.Contains(text, "signed by unknown authority"):
		text = fmt.Sprintf("this is not the cluster port of a server in this cluster (%s)", clean(text))
	default:
		return Cluster.Explain(address, err)
	}
	return &explained{address + ": " + text, err}
}
