package memory

import (
	"context"
	"fmt"
	"net/url"
	"os"
	"regexp"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/heaplimit"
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
	keep := min(g.Limit/heapPerKept, g.MaxConnections/10)
	if possible := min(float64(g.MaxConnections), g.processNumber("limits", "Max open files")); g.connectionShare(ctx, possible) >= heaplimit.ThinCrowds {
		keep = min(keep, uint64(possible)/10)
	} else if float64(used) <= heaplimit.ThinCrowds*float64(g.Limit) {
		return
	}
	g.shed(ctx, used, xds.TerminateCrowded(crowdShare, keep), "connections of the busiest addresses")
}

// connectionShare returns the share of the possible connections that is in use. It returns 0 without disturbing Envoy if the
// process has never had nearly that many files.
func (g *Guard) connectionShare(ctx context.Context, possible float64) float64 {
	if possible == 0 || g.processNumber("status", "FDSize:") < heaplimit.ThinCrowds*possible {
		return 0
	}
	line, err := g.Admin(ctx, "/stats?type=Gauges&filter="+url.QueryEscape("^"+regexp.QuoteMeta(xds.ConnectionPressure)+"$"))
	if err != nil {
		return 0
	}
	return numberAfter(line, xds.ConnectionPressure+":") / 100 * float64(g.MaxConnections) / possible
}

// processNumber returns a number from one of Envoy's files in /proc, or 0 while Envoy is not running.
func (g *Guard) processNumber(file, label string) float64 {
	text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/%s", g.PID(), file))
	return numberAfter(text, label)
}

// numberAfter returns the number that follows a label, or 0 if there is none.
func numberAfter(text []byte, label string) (n float64) {
	_, rest, _ := strings.Cut(string(text), label)
	_, _ = fmt.Sscan(rest, &n)
	return n
}
