package cni

import (
	"context"
	"log/slog"
	"slices"
	"time"
)

// If the installer changes the network configuration maxChanges times within changeWindow, another program is
// reverting the change. A network's installer that merely restarts causes one or two changes.
const (
	maxChanges   = 4
	changeWindow = time.Minute
)

// KeepChained calls Chain every second until ctx is canceled, and logs the changes and problems. It repeats the
// message about a lasting problem once a minute.
func KeepChained(ctx context.Context, dir string, wanted bool, log *slog.Logger) {
	var changes []time.Time
	var warning string
	var warned time.Time
	warn := func(message string, err string, attributes ...any) {
		if err != warning || time.Since(warned) >= changeWindow {
			warning, warned = err, time.Now()
			log.Warn(message, append([]any{"error", err}, attributes...)...)
		}
	}
	for tick := time.Tick(time.Second); ; {
		file, err := Chain(dir, wanted)
		changes = slices.DeleteFunc(changes, func(t time.Time) bool { return time.Since(t) > changeWindow })
		if file != "" {
			changes = append(changes, time.Now())
		}
		switch {
		case err != nil:
			warn("the network of pods is not changed yet", err.Error())
		case file == "":
		case len(changes) >= maxChanges && wanted:
			warn("new pods with a sidecar cannot start on this node", "another program keeps removing "+Name+" from "+file, "hint", revertHint(file))
		default:
			log.Info("changed the network of pods", "file", file, "plugin", wanted)
		}
		select {
		case <-tick:
		case <-ctx.Done():
			return
		}
	}
}
