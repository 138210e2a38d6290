//go:build !linux

package secret

// KeepOutOfDumps does nothing on this operating system.
func KeepOutOfDumps() error { return nil }
