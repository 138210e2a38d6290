package trafficstats

import (
	"sync"
	"time"

	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

const (
	// forgetAfter is how long LongConnections remembers a connection without a log entry. A killed Envoy does not log
	// the end of its connections.
	forgetAfter = 5 * xds.BytesLogInterval
	// maxLongConnections limits the memory of LongConnections.
	maxLongConnections = 4 * xds.DefaultMaxConnections
)

// LongConnections converts the running totals in xds.BytesLog to samples. It is safe for concurrent use.
type LongConnections struct {
	mu   sync.Mutex // guards the fields below
	open map[connectionID]totals
	// The bytes of an unknown connection that opened before the horizon may have been counted already, by an earlier
	// run of the agent or before the connection was forgotten.
	horizon   time.Time
	lastSweep time.Time
}

type connectionID struct {
	id     string
	opened int64 // in Unix nanoseconds, because a restarted Envoy reuses IDs
}

type totals struct {
	request, response uint64
	logged            time.Time
}

// NewLongConnections returns a LongConnections for an agent that started at the given time.
func NewLongConnections(started time.Time) *LongConnections {
	return &LongConnections{open: map[connectionID]totals{}, horizon: started}
}

// Read reports whether an access log entry belongs to xds.BytesLog. If so, it returns the bytes that the connection has
// carried since its previous entry. The result has no samples if there are no such bytes.
func (l *LongConnections) Read(e *accesslogdatav3.TCPAccessLogEntry, now time.Time) (Flush, bool) {
	c, id, ok := xds.ReadBytesEntry(e)
	if !ok {
		return Flush{}, false
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	opened := e.GetCommonProperties().GetStartTime().AsTime()
	key := connectionID{id, opened.UnixNano()}
	current := totals{e.GetConnectionProperties().GetReceivedBytes(), e.GetConnectionProperties().GetSentBytes(), now}
	previous, known := l.open[key]
	if !known && opened.Before(l.horizon) {
		previous = current
	}
	current.request, current.response = max(current.request, previous.request), max(current.response, previous.response)
	switch {
	case xds.ConnectionEnded(e.GetCommonProperties()):
		delete(l.open, key)
	case known || len(l.open) < maxLongConnections:
		l.open[key] = current
	default: // a later entry counts these bytes
		previous = current
	}
	l.sweepLocked(now)

	s := connected(&c).Sample()
	if s.RequestBytes, s.ResponseBytes = current.request-previous.request, current.response-previous.response; s.RequestBytes|s.ResponseBytes == 0 {
		return Flush{}, true
	}
	return Flush{Time: now, Samples: []*ztv1.TrafficSample{s}}, true
}

func (l *LongConnections) sweepLocked(now time.Time) {
	if now.Sub(l.lastSweep) < xds.BytesLogInterval {
		return
	}
	l.lastSweep = now
	for key, t := range l.open {
		if now.Sub(t.logged) <= forgetAfter {
			continue
		}
		delete(l.open, key)
		if next := time.Unix(0, key.opened+1); next.After(l.horizon) {
			l.horizon = next
		}
	}
}

// SavedTotals is the state of a LongConnections, in a form that can be encoded as JSON.
type SavedTotals struct {
	Horizon time.Time    `json:"horizon"`
	Open    []savedTotal `json:"open"`
}

type savedTotal struct {
	ID       string `json:"id"`
	Opened   int64  `json:"opened"`
	Request  uint64 `json:"request"`
	Response uint64 `json:"response"`
}

// Save returns the bytes that have been counted for each open connection.
func (l *LongConnections) Save() SavedTotals {
	l.mu.Lock()
	defer l.mu.Unlock()
	out := SavedTotals{Horizon: l.horizon}
	for key, t := range l.open {
		out.Open = append(out.Open, savedTotal{key.id, key.opened, t.request, t.response})
	}
	return out
}

// Restore continues from the state that an earlier agent has saved. Call it before Read.
func (l *LongConnections) Restore(saved SavedTotals, now time.Time) {
	l.horizon = saved.Horizon
	for _, s := range saved.Open {
		l.open[connectionID{s.ID, s.Opened}] = totals{s.Request, s.Response, now}
	}
}
