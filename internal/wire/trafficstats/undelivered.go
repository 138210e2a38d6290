package trafficstats

import (
	"github.com/ztmesh/ztmesh/internal/wire/recentcalls"
	"github.com/ztmesh/ztmesh/xds"
)

// Undelivered describes allowed calls to a served port that did not get through to the application. The caller's proxy
// counts most of them, because it may retry them, but only the callee's proxy knows the cause.
type Undelivered struct {
	Peer, Port string
	Cause      string // as in RecentCalls.cause
}

// noteUndelivered adds calls to Flush.Undelivered if they belong there.
func (r *reader) noteUndelivered(c *xds.Counted, n uint64) {
	u := Undelivered{Peer: c.Peer, Port: c.Port}
	switch {
	case c.Side != xds.SideCallee, len(r.Undelivered) >= MaxSamples:
		return
	case c.Details == xds.DetailsUnused:
		u.Cause = recentcalls.Silent
	case c.HasFlag("UO"):
		u.Cause = recentcalls.Overflow
	case c.HasFlag("UF", "UH"):
		u.Cause = recentcalls.Refused
	case c.HasFlag("UC", "UR", "UPE") && (c.Status == "502" || c.Status == "503" || c.Uncounted != ""):
		u.Cause = recentcalls.Reset
	default:
		return
	}
	r.addUndelivered(u, n)
}

func (f *Flush) addUndelivered(u Undelivered, n uint64) {
	if f.Undelivered == nil {
		f.Undelivered = map[Undelivered]uint64{}
	}
	f.Undelivered[u] = sum(f.Undelivered[u], n)
}
