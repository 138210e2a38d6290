// Package nodeheader names the gRPC metadata that agents and servers exchange on the node port. Metadata is
// used instead of message fields because it also accompanies Envoy's xDS stream, which the agent only relays.
// Older agents and servers neither send nor read these keys.
package nodeheader

import (
	"strconv"
	"strings"
	"time"
)

const (
	// Session is a request header with a random ID that the agent generates when it starts. The ID is never
	// written to disk, so a copy of the data directory has a different session. See also WithTenure.
	Session = "zt-session"
	// Address is a request header with the address on which the agent's proxy listens. The agent omits the
	// header if the address is no longer assigned to its host.
	Address = "zt-listen-address"
	// Registered is a response header of NodeService.Confirm. It holds the instance's registered placement as
	// an encoded PlaceRequest, which is empty if the agent cannot change the placement.
	Registered = "zt-registered-bin"
	// InService is a response header of NodeService.Confirm. It is present if the caller runs at the instance's
	// registered addresses.
	InService = "zt-in-service"
	// AcceptsListening is a response header of NodeService.Confirm. It is present if the agent may send a ListeningReport.
	AcceptsListening = "zt-accepts-listening"
	// WorkloadRemoved is a trailer of NodeService.Confirm. It is present if the instance's workload has been removed.
	WorkloadRemoved = "zt-workload-removed"
	// LostLogs is a request header of the access log service. It holds the period of the proxy's log entries that may not
	// have reached a server. See FormatPeriod.
	LostLogs = "zt-lost-logs"
)

// FormatPeriod encodes a past period as the ages of its start and its end, so that the two clocks do not have to agree.
func FormatPeriod(from, until, now time.Time) string {
	return max(0, now.Sub(from)).Round(time.Millisecond).String() + "," + max(0, now.Sub(until)).Round(time.Millisecond).String()
}

// ParsePeriod is the inverse of FormatPeriod. It reports whether the text is valid.
func ParsePeriod(text string, now time.Time) (from, until time.Time, ok bool) {
	first, last, _ := strings.Cut(text, ",")
	older, err := time.ParseDuration(first)
	if err != nil {
		return from, until, false
	}
	newer, err := time.ParseDuration(last)
	return now.Add(-older), now.Add(-newer), err == nil && 0 <= newer && newer <= older
}

// WithTenure returns the Session header of an agent process that has been running its instance since the given
// time. The time is zero if the servers have not accepted the process as the registered machine.
func WithTenure(id string, since time.Time) string {
	if since.IsZero() {
		return id
	}
	return id + "@" + strconv.FormatInt(since.UnixMilli(), 10)
}

// SplitSession is the inverse of WithTenure.
func SplitSession(session string) (id string, since time.Time) {
	id, text, found := strings.Cut(session, "@")
	if !found {
		return id, time.Time{}
	}
	if millis, err := strconv.ParseInt(text, 10, 64); err == nil {
		since = time.UnixMilli(millis)
	}
	return id, since
}
