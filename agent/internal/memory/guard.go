package memory

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"os"
	"sync/atomic"
	"time"

	"github.com/ztmesh/ztmesh/internal/heaplimit"
)

// A Guard resets the connections that have waited the longest for a slow reader when Envoy's heap nears its limit.
type Guard struct {
	Limit uint64     // of the heap, in bytes
	PID   func() int // of Envoy
	// Admin sends a GET request to Envoy's admin interface.
	Admin func(ctx context.Context, path string) ([]byte, error)
	// ResetStalled resets a share of the stalled connections, and returns how many it has reset.
	ResetStalled func(ctx context.Context, share float64) (int, error)
	Logger       *slog.Logger

	resets atomic.Uint64
}

// Resets returns the number of connections that the guard has reset.
func (g *Guard) Resets() uint64 { return g.resets.Load() }

// Run watches the heap until ctx is canceled. It checks more often as the heap grows.
func (g *Guard) Run(ctx context.Context) error {
	threshold := uint64(float64(g.Limit) * heaplimit.ResetConnections)
	for {
		used := g.used(ctx, threshold)
		if used > threshold {
			g.shed(ctx, used, float64(used-threshold)/float64(used)) // as if stalled connections held the whole heap
		}
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(heaplimit.TimeToFill(max(threshold-min(used, threshold), g.Limit/8))):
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

func (g *Guard) shed(ctx context.Context, used uint64, share float64) {
	n, err := g.ResetStalled(ctx, share)
	if err != nil && ctx.Err() == nil {
		g.Logger.Error("Envoy is near its memory limit, and its stalled connections cannot be reset", "error", err)
	}
	if n > 0 {
		g.resets.Add(uint64(n))
		g.Logger.Warn("Envoy is near its memory limit, so stalled connections were reset", "connections", n, "heap_bytes", used, "limit_bytes", g.Limit,
			"fix", "raise the proxy's memory limit, or add instances")
	}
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
