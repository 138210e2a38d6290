package metrics

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/net/netutil"

	"github.com/ztmesh/ztmesh/agent/internal/parent"
	"github.com/ztmesh/ztmesh/xds"
)

// maxConnections limits the open connections, so that clients cannot use up the agent's file descriptors.
const maxConnections = 64

// CheckAddress returns an error unless Listen accepts the form of the address. Host names other than localhost are
// rejected, because the agent may start before the network and may itself be the host's resolver.
func CheckAddress(address string) error {
	host, text, err := net.SplitHostPort(address)
	port, portErr := strconv.ParseUint(text, 10, 16)
	if _, hostErr := netip.ParseAddr(host); err != nil || portErr != nil || hostErr != nil && host != "" && host != "localhost" {
		return fmt.Errorf("metrics address %q must have the form IP:PORT, such as 10.0.0.7:15020, or :PORT for all addresses", address)
	}
	if port == xds.EgressPort || port >= xds.PodOutboundPort && port <= xds.PodInboundPort {
		return fmt.Errorf("metrics address %q has a port that is reserved for Envoy; use another port, such as 15020", address)
	}
	return nil
}

// Listen opens the port for Serve. Its errors include the fix.
func Listen(address string) (net.Listener, error) {
	if port, ok := strings.CutPrefix(address, "localhost:"); ok {
		address = "127.0.0.1:" + port
	}
	l, err := net.Listen("tcp", address)
	switch {
	case errors.Is(err, syscall.EADDRINUSE):
		return nil, fmt.Errorf("%w; give each instance on this host its own port", err)
	case errors.Is(err, syscall.EADDRNOTAVAIL):
		return nil, fmt.Errorf("%w; use an IP address of this host, or :PORT for all addresses", err)
	case errors.Is(err, syscall.EACCES):
		return nil, fmt.Errorf("%w; use a port above 1023", err)
	}
	return l, err
}

// Serve serves the metrics on l until ctx is canceled, and then closes l.
func (h *Handler) Serve(ctx context.Context, l net.Listener) error {
	mux := http.NewServeMux()
	mux.Handle("GET "+Path, h)
	server := &http.Server{
		Handler: mux, ReadTimeout: 5 * time.Second, WriteTimeout: 2 * scrapeTimeout, IdleTimeout: 5 * time.Second, MaxHeaderBytes: 4 << 10,
	}
	return parent.ServeHTTP(ctx, server, netutil.LimitListener(l, maxConnections))
}
