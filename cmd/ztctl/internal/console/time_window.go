package console

import (
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
)

// The range and the default of a request's window.
const (
	minWindow     = 10 * time.Second
	defaultWindow = 5 * time.Minute
	maxWindow     = 24 * time.Hour
)

func windowOf(d *durationpb.Duration) (time.Duration, error) {
	if d == nil {
		return defaultWindow, nil
	}
	if window := d.AsDuration(); window < minWindow || window > maxWindow {
		return 0, invalid("choose a period between 10 seconds and 24 hours", "the window %s is out of range", window)
	}
	return d.AsDuration(), nil
}
