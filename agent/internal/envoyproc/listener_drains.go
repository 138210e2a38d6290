package envoyproc

import (
	"context"
	"encoding/json"
	"errors"
	"slices"
	"time"
)

// A DrainCounter counts the listeners that Envoy keeps until their drain time has passed. It is not safe for concurrent use.
//
// Envoy has a gauge for the listeners that it has replaced or removed. It also keeps the previous version of a listener that it
// has updated in place, even if no filter chain drains, but it only counts those updates.
type DrainCounter struct {
	started time.Time     // when the process started
	updates []updateCount // oldest first; the first entry precedes the drain time, unless it is the process's start
}

// An updateCount is the number of in-place updates up to a time.
type updateCount struct {
	at    time.Time
	total uint64
}

// Read returns the drain time of the serving process, and the number of its draining listeners.
func (d *DrainCounter) Read(ctx context.Context, envoy *Admin, now time.Time) (drainTime time.Duration, listeners uint64, err error) {
	ctx, cancel := context.WithTimeout(ctx, AdminTimeout)
	defer cancel()
	body, err := envoy.Get(ctx, "/server_info")
	if err != nil {
		return 0, 0, err
	}
	var info struct {
		Uptime  string `json:"uptime_current_epoch"`
		Options struct {
			DrainTime string `json:"drain_time"`
		} `json:"command_line_options"`
	}
	parseErr := json.Unmarshal(body, &info)
	uptime, uptimeErr := time.ParseDuration(info.Uptime)
	drainTime, timeErr := time.ParseDuration(info.Options.DrainTime)
	replaced, replacedErr := envoy.sum(ctx, "Gauges", `^listener_manager\.total_listeners_draining$`)
	updated, updatedErr := envoy.SumCounters(ctx, `^listener_manager\.listener_in_place_updated$`)
	if err := errors.Join(parseErr, uptimeErr, timeErr, replacedErr, updatedErr); err != nil {
		return 0, 0, err
	}
	return drainTime, replaced + d.recentUpdates(now.Add(-uptime), updateCount{now, updated}, drainTime), nil
}

// recentUpdates records the count of a process, and returns how many of its updates are within the drain time. It dates the
// updates that precede its first reading to the start of the process.
func (d *DrainCounter) recentUpdates(started time.Time, now updateCount, drainTime time.Duration) uint64 {
	if last := len(d.updates) - 1; last < 0 || now.total < d.updates[last].total || started.Sub(d.started) > 2*AdminTimeout {
		d.started, d.updates = started, []updateCount{{}, {started, now.total}}
	} else if now.total > d.updates[last].total {
		d.updates = append(d.updates, now)
	}
	for len(d.updates) > 1 && now.at.Sub(d.updates[1].at) >= drainTime {
		d.updates = slices.Delete(d.updates, 0, 1)
	}
	return now.total - d.updates[0].total
}
