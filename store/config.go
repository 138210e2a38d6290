package store

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/ztmesh/ztmesh/internal/disk/files"
	"github.com/ztmesh/ztmesh/store/disk"
	"github.com/ztmesh/ztmesh/store/state"
)

// MaxEntry is the maximum size of a log entry, in bytes.
const MaxEntry = disk.MaxEntry

// Files is the file system that a store uses. File is an open file in that file system. Tests substitute a
// file system that simulates faults: power loss, a full disk, I/O errors, and syncs that falsely report
// success.
type (
	Files = files.System
	File  = files.File
)

// Cipher encrypts the data that a store writes to disk.
type Cipher = disk.Cipher

// Config configures a store. ID, Dir, Cipher, Address, Listener, Logger and Now are required, and so is either
// Dial or Locator.
type Config struct {
	// ID identifies this server. It must never change.
	ID string
	// Dir is the directory for the log and the snapshots. Open creates it with mode 0700 if it does not
	// exist.
	Dir string
	// Cipher encrypts the data that the store writes to Dir.
	Cipher Cipher
	// Bootstrap tells Open to create a new single-server cluster if Dir is empty. The field is ignored if Dir
	// is not empty.
	Bootstrap bool
	// Address is the host:port at which other servers can reach Listener.
	Address string
	// Listener accepts connections from other servers. The listener is responsible for authenticating these
	// connections. The store closes the listener.
	Listener net.Listener
	// Dial connects to another server. The Dial function is responsible for authenticating that server.
	Dial func(ctx context.Context, address string) (net.Conn, error)
	// Locator, if set, replaces Dial. It lets the group work while its members' recorded addresses are out of
	// date.
	Locator Locator
	// Logger receives the events that may require an operator's attention.
	Logger *slog.Logger
	// Now returns the current time, which the store uses to timestamp entries.
	Now func() time.Time
	// Metrics registers the store's metrics. It may be nil.
	Metrics prometheus.Registerer
	// Timing and Audit are optional.
	Timing Timing
	Audit  Audit
	// Format is the newest entry format that this server can read. It defaults to state.Format. Only tests
	// set it, to simulate an older version.
	Format uint32
	// Files is the file system that contains Dir. It defaults to the operating system's file system.
	Files Files
	// Reserve is the number of bytes to set aside for use when the disk fills up. While the disk has fewer
	// free bytes than Reserve, the store rejects entries that would increase the size of the state. If
	// Reserve is 0, the store rejects entries only after a write has failed for lack of space.
	Reserve uint64

	segmentBytes int64 // the size of a log segment; see disk.OpenLog
}

// Audit configures the retention of the audit log. Zero values select the defaults.
type Audit struct {
	MaxBytes int64         // the oldest segments are removed above this total size; default 1 GiB
	MaxAge   time.Duration // a segment is removed once its newest record is this old; default: no limit
}

// withDefaults returns a copy of c with defaults for the unset fields.
func (c Config) withDefaults() Config {
	if c.Format == 0 {
		c.Format = state.Format
	}
	if c.Files == nil {
		c.Files = files.OS{}
	}
	if c.Locator != nil {
		c.Dial = dialTarget(c.Locator)
	}
	return c
}

func (c Config) validate() error {
	var errs []error
	require := func(ok bool, name string) {
		if !ok {
			errs = append(errs, fmt.Errorf("%s is required", name))
		}
	}
	require(c.ID != "", "ID")
	require(c.Dir != "", "Dir")
	require(c.Cipher != nil, "Cipher")
	require(c.Address != "", "Address")
	require(c.Listener != nil, "Listener")
	require(c.Dial != nil || c.Locator != nil, "Dial")
	require(c.Logger != nil, "Logger")
	require(c.Now != nil, "Now")
	return errors.Join(append(errs, c.Timing.Validate())...)
}
