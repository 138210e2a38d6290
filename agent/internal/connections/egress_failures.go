package connections

import (
	"cmp"
	"maps"
	"net"
	"slices"
	"strconv"
	"sync"
	"time"

	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// Limits on the failures that the agent remembers.
const (
	maxServersPerService = 64 // a wildcard can match any number of hosts
	maxFailureAge        = time.Hour
	maxFailureDetail     = 1024
)

// connectFailures remembers the outcome of Envoy's latest attempts to connect to each server of the external
// services. The zero value is ready to use.
type connectFailures struct {
	mu        sync.Mutex
	byService map[string]map[xds.FailureQuery]attempts
}

// attempts describes the latest attempts to connect to one server.
type attempts struct {
	latest   xds.Attempt
	seen     time.Time
	failures uint64 // since the last success
}

// record reads an entry of Envoy's access log, and reports whether the entry belongs to xds.FailureLog.
func (f *connectFailures) record(e *accesslogdatav3.TCPAccessLogEntry, now time.Time) bool {
	a, ok := xds.ReadAttempt(e.GetCommonProperties())
	if a.Service == "" {
		return ok
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.byService == nil {
		f.byService = map[string]map[xds.FailureQuery]attempts{}
	}
	if f.byService[a.Service] == nil {
		f.byService[a.Service] = map[xds.FailureQuery]attempts{}
	}
	servers := f.byService[a.Service]
	before, known := servers[a.FailureQuery]
	if a.Started.Before(before.latest.Started) && now.Sub(before.seen) < maxFailureAge {
		return true // each Envoy thread has its own log stream, and slow calls are logged late
	}
	if !known && len(servers) >= maxServersPerService {
		delete(servers, slices.MinFunc(slices.Collect(maps.Keys(servers)), func(x, y xds.FailureQuery) int {
			return cmp.Or(cmp.Compare(min(servers[x].failures, 1), min(servers[y].failures, 1)), servers[x].seen.Compare(servers[y].seen))
		}))
	}
	after := attempts{latest: a, seen: now}
	if a.Failure != "" {
		after.latest.Failure, after.failures = phrase.Truncate(a.Failure, maxFailureDetail, "..."), before.failures+1
	}
	servers[a.FailureQuery] = after
	return true
}

// latest returns the most recent failure that a query selects, or nil.
func (f *connectFailures) latest(q xds.FailureQuery, now time.Time) *ztv1.ConnectFailure {
	f.mu.Lock()
	defer f.mu.Unlock()
	var found attempts
	for server, a := range f.byService[q.Service] {
		selected := server.Requests == q.Requests && cmp.Or(q.Host, server.Host) == server.Host && (q.Port == 0 || server.Port == 0 || q.Port == server.Port)
		if selected && a.failures > 0 && now.Sub(a.seen) < maxFailureAge && a.seen.After(found.seen) {
			found = a
		}
	}
	if found.failures == 0 {
		return nil
	}
	server := found.latest.Host
	if port := found.latest.Port; port != 0 {
		server = net.JoinHostPort(server, strconv.Itoa(int(port)))
	}
	return &ztv1.ConnectFailure{Server: server, Detail: found.latest.Failure, Last: timestamppb.New(found.seen), Count: found.failures}
}
