package memory

import (
	"context"
	"fmt"
	"net/url"
	"os"
	"regexp"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/internal/heaplimit"
	"github.com/ztmesh/ztmesh/xds"
)

const (
	crowdInterval = time.Second
	crowdShare    = 0.25 // of all connections, reset at a time
	// heapPerKept determines how many connections every peer can keep. So few cannot be the reason for a full heap.
	heapPerKept = 256 << 10
)

// thinCrowds makes room for other peers when Envoy is about to reject all new connections. Envoy has no limit for each peer,
// and a fixed one would not suit a load balancer, which is a single peer.
func (g *Guard) thinCrowds(ctx context.Context, used uint64) {
	if time.Since(g.crowdChecked) < crowdInterval {
		return
	}
	g.crowdChecked = time.Now()
	if float64(used) > heaplimit.ThinCrowds*float64(g.Limit) || g.connectionShare(ctx) >= heaplimit.ThinCrowds {
		g.shed(ctx, used, xds.TerminateCrowded(crowdShare, min(g.Limit/heapPerKept, g.MaxConnections/10)), "connections of the busiest addresses")
	}
}

// connectionShare returns the share of the connection limit that is in use. It returns 0 without disturbing Envoy if the
// process has never had that many descriptors.
func (g *Guard) connectionShare(ctx context.Context) float64 {
	var slots, percent float64
	status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", g.PID())) // empty while Envoy is not running
	_, rest, _ := strings.Cut(string(status), "FDSize:")
	if _, err := fmt.Sscan(rest, &slots); err != nil || slots < heaplimit.ThinCrowds*float64(g.MaxConnections) {
		return 0
	}
	line, err := g.Admin(ctx, "/stats?type=Gauges&filter="+url.QueryEscape("^"+regexp.QuoteMeta(xds.ConnectionPressure)+"$"))
	if err != nil {
		return 0
	}
	_, _ = fmt.Sscanf(string(line), xds.ConnectionPressure+": %f", &percent) // an Envoy that is starting has no such gauge
	return percent / 100
}
