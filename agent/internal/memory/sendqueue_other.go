//go:build !linux

package memory

func limitsUnsent() bool { return false }
