package trafficstats

import (
	"time"

	"github.com/ztmesh/ztmesh/xds"
)

// FlushInterval is how often Envoy sends its counts, to its agent or directly to a server.
const FlushInterval = xds.FlushInterval

// An agent sends its proxy's counts to a server every ReportInterval, unless the server asks for a longer interval
// of up to MaxReportInterval.
const (
	ReportInterval    = 10 * time.Second
	MaxReportInterval = 40 * time.Second
)

// ReportIntervalFor returns the report interval for a server with the given number of reporting agents. The cost of a
// report hardly depends on its size, so a server bounds its CPU use by accepting about 250 reports per second.
func ReportIntervalFor(agents int) time.Duration {
	const spacing = time.Second / 250
	return min(max(time.Duration(agents)*spacing, ReportInterval), MaxReportInterval)
}
