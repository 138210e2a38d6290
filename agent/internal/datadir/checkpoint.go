package datadir

import (
	"context"
	"encoding/json"
	"os"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/internal/util/wait"
)

const (
	// A checkpoint pauses after each write, for at least minCheckpointPause and for checkpointPauseFactor times as long
	// as the write took. A large state therefore costs no more CPU time than a small one.
	minCheckpointPause    = 50 * time.Millisecond
	checkpointPauseFactor = 100
)

// A Checkpoint mirrors a part of the agent's memory in a file, for the agent that adopts Envoy after a crash. Envoy does
// not survive a reboot, so the file is overwritten in place and never synced. A nil Checkpoint stores nothing.
type Checkpoint struct {
	path    string
	state   func() any
	changed chan struct{}

	mu sync.Mutex // keeps an older state from overwriting a newer one
}

// NewCheckpoint returns a checkpoint of the state function's result, which is encoded as JSON.
func NewCheckpoint(path string, state func() any) *Checkpoint {
	return &Checkpoint{path: path, state: state, changed: make(chan struct{}, 1)}
}

// Load decodes the state that an earlier agent has saved, and reports whether there is a complete one.
func (c *Checkpoint) Load(into any) bool {
	if c == nil {
		return false
	}
	f, err := os.Open(c.path)
	if err != nil {
		return false
	}
	defer f.Close()
	return json.NewDecoder(f).Decode(into) == nil // the rest of a longer, older state may follow
}

// Changed makes Run save the state soon.
func (c *Checkpoint) Changed() {
	if c != nil {
		wait.Wake(c.changed)
	}
}

// Run saves the state after each call of Changed, until ctx is canceled.
func (c *Checkpoint) Run(ctx context.Context) error {
	for c != nil && wait.For(ctx, c.changed) == nil {
		began := time.Now()
		c.Save()
		_ = wait.Sleep(ctx, min(max(minCheckpointPause, checkpointPauseFactor*time.Since(began)), RetryInterval)) // the loop checks ctx
	}
	return nil
}

// Save writes the current state. If the disk does not accept it, Save removes the outdated file. The Disk reports such
// problems.
func (c *Checkpoint) Save() {
	if c == nil {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.write() != nil {
		_ = os.Remove(c.path) // the file may not exist, or the disk may be read-only
	}
}

func (c *Checkpoint) write() error {
	raw, err := json.Marshal(c.state())
	if err != nil {
		return err
	}
	f, err := os.OpenFile(c.path, os.O_WRONLY|os.O_CREATE, 0o600)
	if err != nil {
		return err
	}
	defer f.Close()
	if _, err := f.Write(raw); err != nil {
		return err
	}
	return f.Truncate(int64(len(raw)))
}
