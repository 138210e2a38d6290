package envoyproc

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"net/url"
	"regexp"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/statsflush"
	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
	"github.com/ztmesh/ztmesh/xds"
)

// Activity counts the connections and requests that Envoy is serving.
type Activity struct {
	Requests    int // including upgraded requests, such as WebSockets
	Connections int // connections to TCP ports
	Open        int // connections to all ports
}

// Any reports whether a request or a TCP connection is active.
func (a Activity) Any() bool { return a.Requests+a.Connections > 0 }

func (a Activity) String() string {
	return phrase.Count(a.Requests, "request", "requests") + " and " + phrase.Count(a.Connections, "connection", "connections")
}

// Activity returns Envoy's current request and connection counts.
func (c *Admin) Activity(ctx context.Context) (Activity, error) {
	const filter = `^(http\.[^.]+\.downstream_(rq|cx)_active|listener\..+_[0-9]+\.downstream_cx_active)$`
	body, err := c.Get(ctx, "/stats?format=json&type=Gauges&filter="+url.QueryEscape(filter))
	if err != nil {
		return Activity{}, err
	}
	var response struct {
		Stats []struct {
			Name  string `json:"name"`
			Value int    `json:"value"`
		} `json:"stats"`
	}
	if err := json.Unmarshal(body, &response); err != nil {
		return Activity{}, fmt.Errorf("parse Envoy statistics: %w", err)
	}
	var now Activity
	for _, s := range response.Stats {
		switch {
		case strings.HasPrefix(s.Name, "http.admin."), strings.Contains(s.Name, ".worker_"): // per-worker values are already included in the listener's total
		case strings.HasPrefix(s.Name, "listener."):
			now.Open += s.Value
			now.Connections += s.Value
		case strings.HasSuffix(s.Name, "_rq_active"):
			now.Requests += s.Value
		default:
			now.Connections -= s.Value // exclude HTTP connections, which may be idle
		}
	}
	now.Connections = max(0, now.Connections) // the gauges are not read atomically
	return now, nil
}

// openConnections returns the number of connections that would be cut if Envoy exited.
func (c *Admin) openConnections(ctx context.Context) (uint64, error) {
	const listener = `listener\.[^/]+_[0-9]+\.downstream_(pre_)?cx_active`
	return c.sum(ctx, "Gauges", `^(`+listener+`|tcp\..+\.upstream_flush_active)$`)
}

// ApplicationCalls returns a number that stays the same only while Envoy passes no request or connection to the applications,
// and none of their requests is running. Open TCP connections do not count, because those of a pool never end.
func (c *Admin) ApplicationCalls(ctx context.Context) (uint64, error) {
	// The first gauge includes health checks, and the second includes TCP connections.
	received, err := c.sum(ctx, "Gauges", `^http\.in_[^.]+\.downstream_rq_active$`)
	if received > 0 {
		received, err = c.sum(ctx, "Gauges", `^cluster\.app/.*\.upstream_rq_active$`)
	}
	if received > 0 || err != nil {
		return uint64(time.Now().UnixNano()), err
	}
	return c.SumCounters(ctx, `^cluster\.app/.*\.upstream_(rq|cx)_total$`)
}

// SumCounters returns the sum of Envoy's counters whose names match a regular expression.
func (c *Admin) SumCounters(ctx context.Context, filter string) (uint64, error) {
	return c.sum(ctx, "Counters", filter)
}

func (c *Admin) sum(ctx context.Context, kind, filter string) (sum uint64, err error) {
	body, err := c.Get(ctx, "/stats?format=json&type="+kind+"&filter="+url.QueryEscape(filter))
	if err != nil {
		return 0, err
	}
	var response struct {
		Stats []struct {
			Name  string `json:"name"`
			Value uint64 `json:"value"`
		} `json:"stats"`
	}
	if err := json.Unmarshal(body, &response); err != nil {
		return 0, fmt.Errorf("parse Envoy statistics: %w", err)
	}
	for _, s := range response.Stats {
		if !strings.Contains(s.Name, ".worker_") || !strings.HasPrefix(s.Name, "listener.") { // the listener's total includes these
			sum += s.Value
		}
	}
	return sum, nil
}

// An Envoy that the agent runs has no flush timer. It sends its traffic counts whenever its statistics are read (see
// xds.BootstrapConfig.FlushOnAdmin). With a timer, the agent could not get the last counts before it stops Envoy,
// because the flush of an exiting Envoy omits the histograms that count requests.

const (
	// flushPoll is the interval between the requests that wait for a flush to finish.
	flushPoll = 10 * time.Millisecond
	// retryPoll is how often Flush checks for pending retries. Each check triggers another flush.
	retryPoll = 100 * time.Millisecond
)

// FlushPeriodically makes Envoy send its traffic counts at regular intervals, until ctx is canceled.
func (c *Admin) FlushPeriodically(ctx context.Context) error {
	for wait.Sleep(ctx, trafficstats.FlushInterval) == nil {
		ctx, cancel := context.WithTimeout(ctx, AdminTimeout)
		// Text readouts are the cheapest statistics to search. After a failure, the next flush includes the counts.
		_, _ = c.Get(ctx, "/stats?type=TextReadouts&filter="+url.QueryEscape("^$"))
		cancel()
	}
	return nil
}

// Flush returns when Envoy has sent all counts that it had at the time of the call. It also waits for Envoy to retry
// any flushes that failed while the agent was down.
func (c *Admin) Flush(ctx context.Context) error {
	if err := c.flushNew(ctx); err != nil {
		return err
	}
	gauge := "cluster." + xds.XDSCluster + "." + statsflush.RemainingGauge
	idle := fmt.Sprintf("%s: %d", gauge, statsflush.MaxPending)
	for {
		body, err := c.Get(ctx, "/stats?type=Gauges&filter="+url.QueryEscape("^"+regexp.QuoteMeta(gauge)+"$"))
		// An Envoy that does not count traffic has no such gauge.
		if line := string(bytes.TrimSpace(body)); err != nil || line == "" || line == idle {
			return err
		}
		if err := wait.Sleep(ctx, retryPoll); err != nil {
			return err
		}
	}
}

// flushNew returns when Envoy has made its first attempt to send the counts that it had at the time of the call.
//
// A flush is asynchronous, and Envoy skips a flush while another is running. If the number of skipped flushes is the
// same in three responses, then the second request has started a flush, which had finished before the third request.
func (c *Admin) flushNew(ctx context.Context) error {
	var last []byte
	for same := 0; ; {
		skipped, err := c.Get(ctx, "/stats?type=Counters&filter="+url.QueryEscape(`^server\.dropped_stat_flushes$`))
		if err != nil {
			return err
		}
		if !bytes.Equal(skipped, last) {
			last, same = skipped, 0
		}
		if same++; same == 3 {
			return nil
		}
		if err := wait.Sleep(ctx, flushPoll); err != nil {
			return err
		}
	}
}
