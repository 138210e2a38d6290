package memory

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"os"
	"sync/atomic"
	"time"

	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/heaplimit"
	"github.com/ztmesh/ztmesh/xds"
)

// A Guard resets the connections that have waited the longest for a slow reader when Envoy's heap nears its limit. It also
// keeps one peer from using up the heap or the connection limit with idle connections.
// It cannot reset one stream of a connection between proxies. Only Envoy does that, at heaplimit.ResetStreams, and it then
// resets most slow downloads together.
type Guard struct {
	Limit uint64     // of the heap, in bytes
	PID   func() int // of Envoy
	// Admin sends a GET request to Envoy's admin interface.
	Admin func(ctx context.Context, path string) ([]byte, error)
	// Reset sends a result of xds.TerminateStalled or xds.TerminateCrowded to Envoy, and returns how many connections it has reset.
	Reset          func(ctx context.Context, selection string) (int, error)
	MaxConnections uint64 // Envoy's limit
	Logger         *slog.Logger

	resets       atomic.Uint64
	crowdChecked time.Time
}

// Resets returns the number of connections that the guard has reset.
func (g *Guard) Resets() uint64 { return g.resets.Load() }

// Run watches the heap until ctx is canceled. It checks more often as the heap grows.
func (g *Guard) Run(ctx context.Context) error {
	threshold := uint64(float64(g.Limit) * heaplimit.ResetConnections)
	for {
		used := g.used(ctx, threshold)
		// The share assumes that stalled connections hold the whole heap.
		if used <= threshold || !g.shed(ctx, used, xds.TerminateStalled(float64(used-threshold)/float64(used)), "stalled connections") {
			g.thinCrowds(ctx, used)
		}
		if wait.Sleep(ctx, heaplimit.TimeToFill(max(threshold-min(used, threshold), g.Limit/8))) != nil {
			return nil
		}
	}
}

// The used method returns an upper bound of the heap's size, which is exact above the threshold. It asks the kernel
// first, so that an idle Envoy is not disturbed. The result is 0 while Envoy is not running.
func (g *Guard) used(ctx context.Context, threshold uint64) uint64 {
	if resident, err := anonymousMemory(g.PID()); err == nil && resident <= threshold {
		return resident
	}
	var memory struct {
		Allocated uint64 `json:"allocated,string"`
	}
	if body, err := g.Admin(ctx, "/memory"); err != nil || json.Unmarshal(body, &memory) != nil {
		return 0
	}
	return memory.Allocated
}

// shed resets a selection of connections, and reports whether there were any.
func (g *Guard) shed(ctx context.Context, used uint64, selection, description string) bool {
	n, err := g.Reset(ctx, selection)
	if err != nil && ctx.Err() == nil {
		g.Logger.Error("Envoy is near a limit, and its "+description+" cannot be reset", "error", err)
	}
	if n > 0 {
		g.resets.Add(uint64(n))
		g.Logger.Warn("Envoy is near its memory or connection limit, so "+description+" were reset", "connections", n, "heap_bytes", used, "limit_bytes", g.Limit,
			"fix", "raise the proxy's memory limit, or add instances")
	}
	return n > 0
}

// anonymousMemory returns the resident memory of a process that no file backs.
func anonymousMemory(pid int) (uint64, error) {
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/statm", pid))
	if err != nil {
		return 0, err
	}
	var size, resident, shared uint64
	_, err = fmt.Sscan(string(text), &size, &resident, &shared)
	return (resident - shared) * uint64(os.Getpagesize()), err
}
