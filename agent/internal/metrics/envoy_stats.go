package metrics

import (
	"context"
	"net/url"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/heaplimit"
)

const (
	// envoyTimeout limits how long a scrape waits for Envoy. An Envoy that takes longer counts as down.
	envoyTimeout = 3 * time.Second
	// envoyCacheTime is how long scrapes share one reading, so that clients cannot keep Envoy's main thread busy.
	envoyCacheTime = 2 * time.Second

	// usageFilter selects the statistics that are summed over both processes of an upgrade.
	usageFilter = `^(server\.(memory_allocated|memory_physical_size|total_connections)|cluster\.app/.*\.upstream_(rq|cx)_active)$`
	// statsFilter selects the statistics that envoyStats.add understands.
	statsFilter = usageFilter + `|^(cluster\.(svc|ext)/.*\.membership_(healthy|total)|` + heaplimit.ResetStreamsCounter + `)$`
)

// Admin sends a GET request to Envoy's admin interface. It returns an error unless the status is 200.
type Admin func(ctx context.Context, path string) ([]byte, error)

// envoyStats is a selection of Envoy's statistics. Each value is a sum over all clusters, because the names of the
// clusters would reveal which services the workload may call.
type envoyStats struct {
	up, ready                   bool
	allocated, physical         float64
	shedStreams                 float64
	endpoints, healthy          float64
	unavailable                 float64 // clusters without a healthy endpoint
	connections                 float64
	appRequests, appConnections float64
}

// An envoyReader reads and caches Envoy's statistics. It is safe for concurrent use.
type envoyReader struct {
	get, getOld Admin

	mu     sync.Mutex // guards the following fields, and serializes readings
	stats  envoyStats
	readAt time.Time
}

func (r *envoyReader) read() envoyStats {
	r.mu.Lock()
	defer r.mu.Unlock()
	if time.Since(r.readAt) < envoyCacheTime {
		return r.stats
	}
	ctx, cancel := context.WithTimeout(context.Background(), envoyTimeout)
	defer cancel()
	r.stats = envoyStats{}
	if body, err := r.get(ctx, "/stats?filter="+url.QueryEscape(statsFilter)); err == nil {
		r.stats.addAll(body)
		_, err = r.get(ctx, "/ready")
		r.stats.up, r.stats.ready = true, err == nil
	}
	if r.getOld != nil {
		body, _ := r.getOld(ctx, "/stats?filter="+url.QueryEscape(usageFilter)) // normally, there is no old process
		r.stats.addAll(body)
	}
	r.readAt = time.Now()
	return r.stats
}

func (s *envoyStats) addAll(body []byte) {
	for line := range strings.Lines(string(body)) {
		name, text, _ := strings.Cut(strings.TrimSpace(line), ": ")
		if value, err := strconv.ParseFloat(text, 64); err == nil {
			s.add(name, value)
		}
	}
}

func (s *envoyStats) add(name string, value float64) {
	switch name[strings.LastIndexByte(name, '.')+1:] {
	case "memory_allocated":
		s.allocated += value
	case "memory_physical_size":
		s.physical += value
	case "count":
		s.shedStreams = value
	case "total_connections":
		s.connections += value
	case "membership_total":
		s.endpoints += value
	case "membership_healthy":
		if s.healthy += value; value == 0 {
			s.unavailable++
		}
	case "upstream_rq_active":
		s.appRequests += value
	case "upstream_cx_active":
		s.appConnections += value
	}
}

func (s envoyStats) writeHealth(out output) {
	out.flag("envoy_up", "Whether Envoy responds to the agent.", s.up)
	out.flag("envoy_ready", "Whether Envoy has a configuration and is not shutting down.", s.ready)
	if !s.up {
		return
	}
	const endpoints = "Endpoints of the service ports that the proxy has loaded."
	out.gauge("envoy_memory_allocated_bytes", "Heap memory that Envoy is using.", s.allocated)
	out.gauge("envoy_memory_physical_bytes", "Physical memory that Envoy's heap occupies.", s.physical)
	out.counter("envoy_shed_streams_total", "HTTP streams that Envoy reset because it was near its memory limit.", uint64(s.shedStreams))
	out.gauge("envoy_upstream_endpoints", endpoints, s.healthy, "health", "healthy")
	out.gauge("envoy_upstream_endpoints", endpoints, max(0, s.endpoints-s.healthy), "health", "unhealthy")
	out.gauge("envoy_upstreams_unavailable", "Service ports that the proxy has loaded and that have no healthy endpoint.", s.unavailable)
}

func (s envoyStats) writeTraffic(out output) {
	if !s.up {
		return
	}
	out.gauge("envoy_active_connections", "Open connections that Envoy has accepted from callers and from the application.", s.connections)
	out.gauge("application_active_requests", "Requests that the application is handling.", s.appRequests)
	out.gauge("application_active_connections", "Open connections from Envoy to the application.", s.appConnections)
}
