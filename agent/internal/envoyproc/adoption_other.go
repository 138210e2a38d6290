//go:build !linux

package envoyproc

// Find returns nothing, because Envoy outlives its agent only on Linux.
func Find(string) []*Process { return nil }

func (*Process) listensOn(string) bool { return false }

func listenerPID(string) int { return 0 }
